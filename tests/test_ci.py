"""The gate, the release check and publishing, with stubs for the commands that they run."""

import importlib
import os
import pkgutil
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from raftkv import __version__
from tests.e2e import scenarios
from tests.releases import LATEST

ROOT = Path(__file__).parents[1]
# Records its call, and fails if that starts with $FAIL.
STUB = """#!/bin/sh
call="$(basename "$0") $*"
echo "${LOGNAME:+$LOGNAME: }$call" >> "$CALLS"
case "$call" in "${FAIL:-none}"*) echo "it broke" >&2; exit 7;; esac
case "$call" in
  "id -u") echo "$CALLER_ID";;
  getent*) echo "$2:x:1000:1000::${CALLS%/*}/home:/bin/sh";;
  setpriv*) while [ "$1" != env ]; do shift; done; exec "$@";;
  setsid*) shift 4; exec "$@";;
  git*" clone "*) for clone; do :; done; mkdir -p "$clone"; cp -R . "$clone";;
  "git rev-parse"*) echo 1234abcd;;
  "make test"|"make test "*) env > "$CALLS.env";;
esac
"""
MAKEFILE = (ROOT / "Makefile").read_text()
# These only select tests that other targets run too: `make test`, and the groups of `make e2e`.
SHORTCUTS = {"test-quick", "e2e-long"}
needs_linux = pytest.mark.skipif(
    sys.platform != "linux", reason="the scripts are written for Debian"
)


def run_with_stubs(directory, command, names, fail="", user_id=0):
    (directory / "bin").mkdir()
    for path in (directory / name if "/" in name else directory / "bin" / name for name in names):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(STUB)
        path.chmod(0o755)
    calls, path = directory / "calls", f"{directory / 'bin'}:{os.environ['PATH']}"
    calls.touch()
    variables = {"PATH": path, "CALLS": str(calls), "FAIL": fail, "CALLER_ID": str(user_id)}
    variables |= {"HOME": f"{directory}/root", "GOPATH": f"{directory}/root/go", "PIP_CERT": "ca"}
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    return done, calls.read_text()


def run_ci(directory, script, *arguments, fail="", user_id=0):
    shutil.copytree(ROOT / ".ci", directory / "clone/.ci")
    for name in ("Dockerfile", "pyproject.toml", ".python-version"):
        shutil.copy(ROOT / name, directory / "clone")
    names = ("make", "go", "git", "python3", "micromamba", "apt-get", "shared/lab/lab")
    names += ("kind", "id", "getent", "setpriv", "chown", "setsid")
    command = [directory / "clone/.ci" / script, *arguments]
    return run_with_stubs(directory, command, names, fail, user_id)


def targets_in(calls, user="(?:raftkv-ci: )?"):
    """Return the targets of lines such as "raftkv-ci: make test lint-macos PYTHON=python"."""
    return set("".join(re.findall(rf"(?m)^{user}make((?: [a-z0-9-]+)+)", calls)).split())


def variables_of_make_test(directory):
    return dict(line.split("=", 1) for line in (directory / "calls.env").read_text().splitlines())


@pytest.fixture(scope="module")
def all_calls(tmp_path_factory):
    """The commands of the gate and of the whole release check."""
    runs = [run_ci(tmp_path_factory.mktemp(script), script) for script in ("run", "release")]
    for done, _ in runs:
        assert done.returncode == 0, done.stdout + done.stderr
    return "".join(calls for _, calls in runs)


@needs_linux
@pytest.mark.parametrize("user_id", [0, 1000])
def test_every_step_of_the_gate_runs_and_has_a_duration(tmp_path, user_id):
    done, calls = run_ci(tmp_path, "run", user_id=user_id)
    assert done.returncode == 0, done.stdout + done.stderr
    for target in ("test", "docs", "test-previous", "test-data", "e2e", "simulate"):
        assert target in targets_in(calls)
        assert re.search(rf"\d s  make (\S+ )?{target}[\s,]", done.stdout)
    assert ("lab down\n" in calls) == (user_id == 0)


@needs_linux
def test_the_gate_keeps_root_only_for_kubernetes(tmp_path):
    _, calls = run_ci(tmp_path, "run")
    assert targets_in(calls, user="") == {"test-chart", "e2e"}
    variables = variables_of_make_test(tmp_path)
    assert (variables["HOME"], variables["USER"]) == (f"{tmp_path}/home", "raftkv-ci")
    assert Path(variables["PWD"]).samefile(tmp_path / "home/raftkv")
    assert "GOPATH" not in variables  # it is in root's home
    assert variables["PIP_CERT"] == "ca"
    assert variables["PYTEST_ARGS"] == "--exitfirst"


@needs_linux
@pytest.mark.parametrize("target", ["tools", "docs", "test", "test-data", "test-chart", "simulate"])
def test_a_failure_ends_the_gate_and_is_shown(tmp_path, target):
    done, calls = run_ci(tmp_path, "run", fail=f"make {target}")
    assert done.returncode == 7
    assert "it broke" in done.stdout + done.stderr
    assert "FAILED" in done.stdout
    assert ("lab up" in calls) == ("lab down" in calls) == (target in ("test-chart", "simulate"))


@needs_linux
@pytest.mark.parametrize(("command", "factor"), [(["run"], "5"), (["release", "versions"], "1")])
def test_only_the_release_check_bounds_real_time(tmp_path, command, factor):
    run_ci(tmp_path, *command)
    assert variables_of_make_test(tmp_path)["TIME_FACTOR"] == factor


@needs_linux
def test_a_failure_ends_only_its_part_of_the_release_check(tmp_path):
    done, calls = run_ci(tmp_path, "release", "limits", "*-crashes-*", fail="make test-disk")
    assert done.returncode == 1
    assert targets_in(calls) == {"test-long", "test-disk", "e2e"}
    assert re.findall(r"(?m)^1234abcd  (\w+) +\d+ s  (\S+)$", done.stdout) == [
        ("FAILED", "limits"),
        ("passed", "kubernetes-crashes-1"),
        ("passed", "kubernetes-crashes-2"),
    ]


@needs_linux
@pytest.mark.parametrize(
    ("parts", "error"), [(["fuzz", "chaso"], "chaso is not one of"), (["chaos"], "needs root")]
)
def test_a_part_that_cannot_run_is_an_error(tmp_path, parts, error):
    done, calls = run_ci(tmp_path, "release", *parts, user_id=1000)
    assert done.returncode != 0
    assert error in done.stderr
    assert not targets_in(calls)


@needs_linux
def test_every_test_target_is_in_the_gate_or_the_release_check(all_calls):
    targets = {
        target
        for section in re.split("(?m)^##@ ", MAKEFILE)
        for target in re.findall(r"(?m)^([a-z0-9-]+):.*## ", section)
        if target.startswith("test") or section.startswith(("Other", "Simulation", "Benchmarks"))
    }
    assert {"test", "e2e", "chaos", "bench"} <= targets
    assert targets - targets_in(all_calls) == SHORTCUTS | {"lint"}  # `make test` calls that


@needs_linux
def test_every_scenario_is_in_the_gate_or_the_release_check(all_calls):
    groups = re.findall(r"E2E_GROUP=(\S+)", all_calls)
    assert sorted(groups) == sorted(scenarios.GROUPS)
    defined = {
        each.name
        for module in pkgutil.iter_modules(scenarios.__path__, f"{scenarios.__name__}.")
        for value in vars(importlib.import_module(module.name)).values()
        if isinstance(value, tuple)
        for each in value
        if isinstance(each, scenarios.Scenario)
    }
    # The gate does not bound time and rates, so the release check repeats its scenarios.
    groups.remove("gate")
    assert sorted(each.name for name in groups for each in scenarios.GROUPS[name]) == sorted(
        defined
    )


def test_the_gate_has_nine_scenarios_and_upgrades_from_the_latest_release():
    gate = {each.name: each for each in scenarios.GROUPS["gate"]}
    assert len(gate) == 9
    assert gate["upgrade"].run.keywords == {"release": LATEST}


@needs_linux
def test_every_long_test_is_in_the_release_check(all_calls):
    most, rest = re.findall(r"(?m)^raftkv-ci: make test-long LONG_ARGS=(.*) PYTHON=", all_calls)
    assert most.split() == [*(f"--ignore={path}" for path in rest.split()), "tests"]
    (as_root,) = re.findall(r"(?m)^make test-long LONG_ARGS=(.*) PYTHON=", all_calls)
    assert set(as_root.split()) == {
        str(file.relative_to(ROOT))
        for file in (ROOT / "tests/process").rglob("test_*.py")
        if "memory_group" in file.read_text()
    }


@pytest.mark.parametrize(
    ("marker", "selection"),
    [("own_target", '-m own_target|-m ""'), ("browser", "-m browser"), ("e2e", "CHART_ARGS")],
)
def test_a_target_names_every_file_that_needs_its_own(marker, selection):
    recipes = " ".join(re.findall(rf"(?:{selection}).*", MAKEFILE))
    named = [ROOT / path for path in re.findall(r"tests/\S+", recipes)]
    files = [each for each in ROOT.glob("tests/**/*.py") if f"mark.{marker}" in each.read_text()]
    assert files
    assert [file for file in files if not any(map(file.is_relative_to, named))] == []


@needs_linux
def test_the_workflow_and_the_guide_name_every_part(tmp_path):
    parts = run_ci(tmp_path, "release", "--list")[0].stdout.split()
    workflow = yaml.safe_load((ROOT / ".github/workflows/release-check.yaml").read_text())
    assert workflow["jobs"]["part"]["strategy"]["matrix"]["part"] == parts
    guide = (ROOT / "CONTRIBUTING.md").read_text()
    assert [part for part in parts if f"`{part}`" not in guide] == []


@pytest.mark.parametrize("name", ["test", "release", "release-check"])
def test_a_workflow_names_its_runners_and_installs_its_tools(name):
    text = (ROOT / f".github/workflows/{name}.yaml").read_text()
    assert "-latest" not in text
    steps = [str(job.get("steps")) for job in yaml.safe_load(text)["jobs"].values()]
    needy = [each for each in steps if ".ci/" in each or "make dist" in each]
    assert needy
    assert all("./.github/actions/tools" in each for each in needy)


@pytest.mark.parametrize("is_repeated", [False, True])
def test_publishing_creates_the_release_once(tmp_path, is_repeated):
    command = ["make", "-C", ROOT, "publish", f"TAG=v{__version__}", "REGISTRY=example.invalid/a"]
    names = ("docker", "cosign", "jq", "helm", "gh")
    done, calls = run_with_stubs(tmp_path, command, names, "" if is_repeated else "gh release view")
    assert done.returncode == 0, done.stderr
    assert ("gh release create" in calls) != is_repeated


def test_each_package_has_its_own_environment_for_pypi():
    job = yaml.safe_load((ROOT / ".github/workflows/release.yaml").read_text())["jobs"]["pypi"]
    assert job["strategy"]["matrix"]["package"] == ["raftkv", "raftkv-client"]
    assert "${{ matrix.package }}" in job["environment"]


@pytest.mark.parametrize(("pattern", "is_hidden"), [("data/", True), ("/data/", False)])
def test_lint_fails_if_a_tracked_file_is_ignored(tmp_path, pattern, is_hidden):
    (tmp_path / "cli/data").mkdir(parents=True)
    (tmp_path / "cli/data/backup.py").touch()
    (tmp_path / ".gitignore").write_text(pattern)
    for name in ("Makefile", "pyproject.toml"):
        shutil.copy(ROOT / name, tmp_path)
    script = "git init --quiet && git add --force . && make lint-ignored"
    variables = {"PATH": os.environ["PATH"]}  # in a git hook, others would select our own index
    done = subprocess.run(
        script, shell=True, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False
    )
    assert (done.returncode != 0, "cli/data/backup.py" in done.stdout) == (is_hidden, is_hidden)


def test_every_test_that_the_makefile_names_exists():
    paths = re.findall(r"\btests/[\w/.]+", MAKEFILE)
    assert [path for path in paths if not (ROOT / path).exists()] == []
