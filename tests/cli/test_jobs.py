"""`raftkv lock` ends its command's whole process group, and shares the terminal with it."""

import os
import pty
import shlex
import signal
import subprocess
import sys
from contextlib import contextmanager
from multiprocessing.connection import wait
from pathlib import Path

import pytest

from tests.cli.test_coordination import RAFTKV, wait_until

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@pytest.mark.parametrize("cause", ["loss", "exit", "SIGTERM", "SIGHUP", "SIGINT", "SIGKILL"])
def test_program_of_a_script_ends_before_the_release(server, cause):
    # The program takes a while to stop. After a loss, it does not stop at all.
    trap = "" if cause == "loss" else "sleep 0.3; exit"
    program = f"trap '{trap}' TERM HUP; echo $$; while :; do sleep 0.1; done"
    script = f"sh -c {shlex.quote(program)} & read line"
    command = [*RAFTKV, "lock", "jobs", "--ttl", "3s", "--", "sh", "-c", script]
    was_running = []

    def on_request(request):
        if request.method == "DELETE":
            was_running.append(is_running(pid))

    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        pid = int(process.stdout.readline())
        try:
            wait_until(lambda: any("keepalive" in path for _, path in server.executed))
            server.faults = on_request
            if cause == "loss":
                server.locks.clear()
            elif cause == "exit":
                process.stdin.close()
            else:
                process.send_signal(signal.Signals[cause])
            process.wait(30)
            wait_until(lambda: not is_running(pid))
        finally:
            process.kill()
            if is_running(pid):
                os.kill(pid, signal.SIGKILL)
    assert was_running == ([] if cause == "SIGKILL" else [False])


@contextmanager
def shell():
    """Yield a function that types into an interactive shell, and waits for some output."""
    ours, theirs = pty.openpty()
    start = "import os; os.login_tty(0); os.execvp('bash', ['bash', '--norc', '--noediting', '-i'])"
    environment = os.environ | {"PS1": "ready> ", "HISTFILE": ""}

    def converse(typed, expected):
        os.write(ours, typed.encode())
        output = ""
        while expected not in output:
            assert wait([ours], 60), output
            output += os.read(ours, 4096).decode()

    with subprocess.Popen([sys.executable, "-c", start], stdin=theirs, env=environment):
        os.close(theirs)
        try:
            converse("", "ready> ")
            yield converse
        finally:
            os.close(ours)


@pytest.mark.parametrize("pipe", ["", "| cat"], ids=["alone", "in a pipeline"])
def test_interactive_command_can_read_be_suspended_and_be_interrupted(server, pipe):
    script = 'echo "a""sking"; while read line; do echo "got-$line"; done'
    command = shlex.join([*RAFTKV, "lock", "jobs", "--ttl", "10m", "--", "sh", "-c", script])
    with shell() as converse:
        converse(f"{command} {pipe}\n", "asking")
        converse("one\n", "got-one")
        converse("\x1a", "Stopped")
        converse("fg\n", "lock jobs")
        converse("two\n", "got-two")
        converse("\x03", "ready> ")
        converse("echo status-$?\n", "status-0" if pipe else "status-130")  # of the last command
    assert not server.locks
