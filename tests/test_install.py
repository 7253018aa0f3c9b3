"""The commands in docs/standalone.md install exactly the release that they are given."""

import os
import re
import subprocess
import sys
import sysconfig

import pytest

from tests.releases import LATEST, ROOT, extract

pytestmark = [pytest.mark.own_target, pytest.mark.timeout(600)]


def modules(directory):
    return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*.py")}


def test_a_rollback_leaves_no_file_of_the_later_release(tmp_path):
    released = extract(LATEST, tmp_path / "released", "node/raftkv") / "node/raftkv"
    page = (ROOT / "docs/standalone.md").read_text()
    scripts = re.findall(r"^    python3 -m venv .*\n.*pip install .*", page, re.MULTILINE)
    subprocess.run(["git", "clone", "-q", ROOT, tmp_path / "raftkv"], check=True)
    head = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=ROOT, text=True).strip()
    # Take setuptools from this environment, and skip the dependencies. pip inverts the last value.
    offline = {"PIP_NO_INDEX": "1", "PIP_NO_DEPS": "1", "PIP_NO_BUILD_ISOLATION": "0"}
    offline |= {"PYTHONPATH": sysconfig.get_path("purelib"), "PIP_IGNORE_INSTALLED": "1"}
    for script, release in zip(scripts, (head, LATEST.commit), strict=True):
        local = script.replace("/opt/raftkv", str(tmp_path / "venv"))
        command = ["sh", "-ec", local.replace("python3 -m", f"{sys.executable} -m")]
        variables = os.environ | offline | {"RELEASE": release}
        subprocess.run(command, cwd=tmp_path, env=variables, check=True)
    (installed,) = tmp_path.glob("venv/lib/*/site-packages/raftkv")
    assert modules(installed) == modules(released)
