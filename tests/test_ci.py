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
echo "$call" >> "$CALLS"
case "$call" in "${FAIL:-none}"*) echo "it broke" >&2; exit 7;; esac
"""
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason=".ci/run is written for Debian")


def run_with_stubs(directory, command, names, fail=""):
    (directory / "bin").mkdir()
    for path in (directory / name if "/" in name else directory / "bin" / name for name in names):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(STUB)
        path.chmod(0o755)
    calls, path = directory / "calls", f"{directory / 'bin'}:{os.environ['PATH']}"
    variables = {"PATH": path, "CALLS": str(calls), "FAIL": fail, "HOME": str(directory)}
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    return done, calls.read_text()


def run_ci(directory, fail=""):
    shutil.copytree(ROOT / ".ci", directory / "clone/.ci")
    for name in ("Dockerfile", "pyproject.toml"):
        shutil.copy(ROOT / name, directory / "clone")
    (directory / "shared/peers").mkdir(parents=True)
    names = ("make", "go", "git", "python3", "micromamba", "apt-get", "shared/lab/lab")
    names += ("clone/.venv/bin/python",)
    return run_with_stubs(directory, [directory / "clone/.ci/run"], names, fail)


@needs_linux
def test_every_step_runs_and_has_a_duration(tmp_path):
    done, calls = run_ci(tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    as_root = ("endurance", "e2e") if os.geteuid() == 0 else ()
    for target in ("test", "test-lowest", "test-long", *as_root):
        assert re.search(rf"^make {target}( |$)", calls, re.MULTILINE)
        assert re.search(rf"\d s  make {target}\n", done.stdout)
    assert "docs: done after" in done.stdout
    assert calls.endswith("lab down\n") == bool(as_root)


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
    python = tmp_path.resolve() / "clone/build/python/bin/python"
    done, calls = run_ci(tmp_path, f"make test-long PYTHON={python} VENV=.venv-image PIP= WORKERS")
    assert done.returncode == 7
    first, later = (re.findall(r"tests/\S+", call) for call in re.findall("test-long .*", calls))
    assert first == later != []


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


def test_every_test_that_the_makefile_names_exists():
    paths = re.findall(r"\btests/[\w/.]+", (ROOT / "Makefile").read_text())
    assert [path for path in paths if not (ROOT / path).exists()] == []
