"""Pairs a release's client with our server. So these tests import only what both releases have."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import raftkv.client
from raftkv.testing.launcher import launcher
from tests.examples.support import RELEASE, ROOT


def imported_by_a_new_process(module):
    program = f"import {module}; print({module}.__file__, end='')"
    return Path(subprocess.check_output([sys.executable, "-c", program], text=True))


@pytest.fixture(scope="session", autouse=RELEASE is not None)
def _client_from_the_path_and_nodes_from_this_checkout():
    """Check both by their location, because a release's version number may also be ours."""
    client = Path(os.environ["PYTHONPATH"], "raftkv/client/__init__.py")
    assert Path(raftkv.client.__file__) == imported_by_a_new_process("raftkv.client") == client
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(ROOT / "node"))
        assert imported_by_a_new_process("raftkv.server").is_relative_to(ROOT / "node")
        launcher()  # the fixtures fork all their nodes from this process
