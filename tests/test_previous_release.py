"""The examples of the latest release, and the samples in its manual, work with our server."""

import os
import subprocess
import sys

import pytest

from tests.releases import LATEST, ROOT, extract

pytestmark = [pytest.mark.own_target, pytest.mark.timeout(900)]

# One web server for each example is enough, and keeps the gate short.
QUICK = "not (scheduler and not preload) and not gevent and not gthread"
# The shop's tests and the shell examples start their nodes from the package of their client.
TESTS = {
    "released": ("-k", f"{QUICK} and not shop", "tests/examples"),
    "current": ("-k", QUICK, "tests/examples", "tests/process/api/test_pages.py"),
}


@pytest.mark.parametrize("client", TESTS)
def test_the_programs_of_the_latest_release_work(tmp_path, client):
    release = extract(LATEST, tmp_path / "release", "README.md", "docs", "examples", "node/raftkv")
    package = (release if client == "released" else ROOT) / "node"
    variables = os.environ | {"EXTRACTED_RELEASE": str(release), "PYTHONPATH": str(package)}
    command = [sys.executable, "-m", "pytest", f"--basetemp={tmp_path / 'tests'}", *TESTS[client]]
    assert subprocess.run(command, cwd=ROOT, env=variables, check=False).returncode == 0
