"""The structure of `.ci/run` and of a release, with stubs for the commands that they run."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from raftkv import __version__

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
  git*" clone "*) for clone; do :; done; mkdir -p "$clone"; cp -R . "$clone";;
  "make test") env > "$CALLS.env";;
esac
"""
NEED_ROOT = ("endurance", "test-network", "e2e")
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason=".ci/run is written for Debian")


def run_with_stubs(directory, command, names, fail="", user_id=0):
    (directory / "bin").mkdir()
    for path in (directory / name if "/" in name else directory / "bin" / name for name in names):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(STUB)
        path.chmod(0o755)
    calls, path = directory / "calls", f"{directory / 'bin'}:{os.environ['PATH']}"
    variables = {"PATH": path, "CALLS": str(calls), "FAIL": fail, "CALLER_ID": str(user_id)}
    variables |= {"HOME": f"{directory}/root", "GOPATH": f"{directory}/root/go", "PIP_CERT": "ca"}
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    return done, calls.read_text()


def run_ci(directory, fail="", user_id=0):
    shutil.copytree(ROOT / ".ci", directory / "clone/.ci")
    for name in ("Dockerfile", "pyproject.toml"):
        shutil.copy(ROOT / name, directory / "clone")
    (directory / "shared/peers").mkdir(parents=True)
    names = ("make", "go", "git", "python3", "micromamba", "apt-get", "shared/lab/lab")
    names += ("clone/.venv/bin/python", "id", "getent", "setpriv", "chown", "tc", "unshare")
    return run_with_stubs(directory, [directory / "clone/.ci/run"], names, fail, user_id)


@needs_linux
@pytest.mark.parametrize("user_id", [0, 1000])
def test_every_step_runs_and_has_a_duration(tmp_path, user_id):
    done, calls = run_ci(tmp_path, user_id=user_id)
    assert done.returncode == 0, done.stdout + done.stderr
    as_root = NEED_ROOT if user_id == 0 else ()
    for target in ("test", "test-lowest", "test-previous", "test-long", *as_root):
        assert re.search(rf"^(raftkv-ci: )?make {target}( |$)", calls, re.MULTILINE)
        assert re.search(rf"\d s  make {target}\n", done.stdout)
    assert "docs: done after" in done.stdout
    assert calls.endswith("lab down\n") == bool(as_root)


@needs_linux
def test_only_the_steps_that_need_root_have_it(tmp_path):
    _, calls = run_ci(tmp_path)
    as_root = re.findall(r"^(?:make|go|micromamba) (\S+)", calls, re.MULTILINE)
    assert tuple(as_root) == ("test-long", *NEED_ROOT)
    (with_cgroups,) = re.findall(r"^make test-long .*LONG_ARGS=(.*)", calls, re.MULTILINE)
    assert set(with_cgroups.split()) == {
        str(file.relative_to(ROOT))
        for file in (ROOT / "tests/process").rglob("test_*.py")
        if "memory_group" in file.read_text()
    }
    lines = (tmp_path / "calls.env").read_text().splitlines()
    variables = dict(line.split("=", 1) for line in lines)
    assert (variables["HOME"], variables["USER"]) == (f"{tmp_path}/home", "raftkv-ci")
    assert Path(variables["PWD"]).samefile(tmp_path / "home/raftkv")
    assert "GOPATH" not in variables  # it is in root's home
    assert variables["PIP_CERT"] == "ca"


@needs_linux
@pytest.mark.parametrize(
    "fail", ["go install", "make docs", "make .venv-lowest", "make test-lowest"]
)
def test_a_failure_ends_the_run_and_is_shown(tmp_path, fail):
    done, calls = run_ci(tmp_path, fail)
    assert done.returncode == 7
    assert "it broke" in done.stdout + done.stderr
    assert "FAILED" in done.stdout
    assert "make test-long" not in calls


@needs_linux
def test_the_long_tests_that_are_left_out_run_later_and_can_fail_the_run(tmp_path):
    python = tmp_path / "home/raftkv/build/python/bin/python"
    done, _ = run_ci(tmp_path, f"make test-long PYTHON={python} VENV=.venv-image PIP= WORKERS")
    assert done.returncode == 7
    # Background jobs start in no fixed order, and a failure may end one before it has started.
    _, calls = run_ci(tmp_path / "passing")
    arguments = " ".join(re.findall("(?m)^raftkv-ci: make test-long .*", calls))
    left_out = re.findall(r"--ignore=(tests/\S+)", arguments)
    assert sorted(left_out) == sorted(re.findall(r" (tests/\S+)", arguments)) != []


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
    paths = re.findall(r"\btests/[\w/.]+", (ROOT / "Makefile").read_text())
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_every_test_target_runs_in_ci_or_in_a_workflow():
    sections = re.split("^##@ ", (ROOT / "Makefile").read_text(), flags=re.MULTILINE)
    targets = {
        target
        for section in sections
        for target in re.findall(r"^([a-z0-9-]+):.*## ", section, re.MULTILINE)
        if target.startswith("test") or section.startswith(("Simulation", "Benchmarks"))
    }
    run = set(re.findall(r'step "make ([a-z0-9-]+)', (ROOT / ".ci/run").read_text()))
    for file in (ROOT / ".github/workflows").iterdir():
        for job in yaml.safe_load(file.read_text())["jobs"].values():
            matrix = job.get("strategy", {}).get("matrix", {})
            run.update(
                matrix.get("target", ()), (row["target"] for row in matrix.get("include", ()))
            )
    assert {"test", "chaos", "bench"} <= targets
    assert targets - run == set()
