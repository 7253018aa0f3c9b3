"""Runs the previous release's tests of the client and the command line against today's code.

Those tests are programs that were written against that release, so they must keep passing.
`differences.toml` lists the exceptions. Arguments are passed to pytest.
"""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from tests.previous_release.imports import redirect_imports
from tests.releases import LATEST, ROOT, extract

TESTS = (
    *("tests/cli", "tests/client", "tests/examples", "tests/testing"),
    *("tests/process/api/test_client.py", "tests/process/lifecycle/test_local.py"),
)
# Today's versions of these files apply `TIME_FACTOR` to the release's tests.
WAITING = ("tests/conftest.py", "tests/support/timing.py", "tests/support/waiting.py")
# The release's version of this file needs an old `openssl`.
CERTIFICATES = "tests/support/certificates.py"


def main(arguments):
    # A shell's background jobs ignore SIGINT, and the tests of Ctrl-C must not inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    directory = ROOT / "build" / "previous-release"
    shutil.rmtree(directory, ignore_errors=True)
    extract(LATEST, directory)
    redirect_imports(directory)
    for name in (*WAITING, CERTIFICATES):
        shutil.copy(ROOT / name, directory / name)
    here = Path(__file__).parent
    shutil.copy(here / "differences.py", directory / "expected_differences.py")
    shutil.copy(here / "differences.toml", directory / "expected_differences.toml")
    options = ("-p", "expected_differences", "-m", "not (own_target or e2e or browser)")
    command = [sys.executable, "-m", "pytest", *options, *arguments, *TESTS]
    environment = os.environ | {"PYTHONPATH": str(directory)}
    return subprocess.run(command, cwd=directory, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
