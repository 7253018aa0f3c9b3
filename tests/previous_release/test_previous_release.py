"""The check of the previous release fails for a broken promise, and for nothing else."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.previous_release import differences
from tests.previous_release.imports import redirect_imports
from tests.releases import ROOT

# A release that had an internal module `client.gone`, and exported `Gone` and `SyncClient`.
RELEASE = {
    "node/raftkv/__init__.py": "",
    "node/raftkv/client/__init__.py": "from raftkv.client.gone import Gone\nSyncClient = None",
    "node/raftkv/client/gone.py": "Gone = 'released'",
    "node/raftkv/client/errors.py": "OutcomeUnknownError = Gone = 'released'",
    "node/raftkv/kv/__init__.py": "",
    "node/raftkv/kv/commands.py": "from raftkv.client import Gone as Put",
}


def write(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def run(directory, *arguments):
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)


def run_program(directory, source):
    write(directory, RELEASE | {"tests/program.py": source})
    redirect_imports(directory)
    return run(directory, "-m", "tests.program")


def test_only_the_node_and_removed_internals_come_from_the_release(tmp_path):
    source = """
from raftkv.client import SyncClient, gone
from raftkv.client.errors import (
    Gone,
    OutcomeUnknownError,
)
from raftkv.kv.commands import Put
print(SyncClient.__name__, OutcomeUnknownError.__name__, gone.Gone, Gone, Put)
"""
    done = run_program(tmp_path, source)
    assert done.stdout == "SyncClient OutcomeUnknownError released released released\n", done.stderr


def test_a_patch_of_the_node_reaches_the_release(tmp_path):
    source = """
from pytest import MonkeyPatch
from raftkv.kv import commands
MonkeyPatch().setattr("raftkv.kv.commands.Put", "patched")
print(commands.Put)
"""
    done = run_program(tmp_path, source)
    assert done.stdout == "patched\n", done.stderr


def test_a_removed_export_is_not_replaced(tmp_path):
    done = run_program(tmp_path, "from raftkv.client import Gone")
    assert "cannot import name 'Gone' from 'raftkv.client'" in done.stderr


@pytest.mark.long
@pytest.mark.parametrize(
    ("table", "entry", "factor", "code"),
    [
        ("changed", "test_old.py::test_fails", 1, pytest.ExitCode.OK),
        ("internal", "test_old.py::test_fails", 1, pytest.ExitCode.OK),
        ("internal", "test_old.py::test_fails_not", 1, pytest.ExitCode.TESTS_FAILED),
        ("changed", "test_old.py", 1, pytest.ExitCode.TESTS_FAILED),  # one of them still passes
        ("changed", "test_old.py::test_fail", 1, pytest.ExitCode.USAGE_ERROR),
        ("timed", "test_old.py::test_fails", 1, pytest.ExitCode.TESTS_FAILED),
        ("timed", "test_old.py::test_fails", 5, pytest.ExitCode.OK),
    ],
)
def test_exactly_the_listed_differences_are_accepted(
    tmp_path, monkeypatch, *, table, entry, factor, code
):
    tests = "def test_fails(): assert 0\ndef test_fails_not(): pass"
    write(tmp_path, {"test_old.py": tests, "differences.toml": f'[{table}]\n"{entry}" = "why"'})
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("TIME_FACTOR", str(factor))
    shutil.copy(Path(differences.__file__), tmp_path)
    done = run(tmp_path, "-m", "pytest", "-p", "differences")
    assert done.returncode == code, done.stdout + done.stderr
