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

import psutil
import pytest

from tests.cli.support import restore_signals
from tests.cli.test_coordination import RAFTKV
from tests.client.support import WAIT_SECONDS, break_lock, lock_tokens, until

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@pytest.mark.parametrize("cause", ["loss", "exit", "SIGTERM", "SIGHUP", "SIGINT", "SIGKILL"])
def test_program_of_a_script_ends_before_the_release(node, cause):
    # The program takes a while to stop. After a loss, it does not stop at all.
    trap = "" if cause == "loss" else "sleep 0.3; exit"
    program = f"trap '{trap}' TERM HUP; echo $$; while :; do sleep 0.1; done"
    script = f"sh -c {shlex.quote(program)} & read line"
    # A loss is noticed at the next renewal, after a third of the TTL.
    ttl = "9s" if cause == "loss" else "1h"
    command = [*RAFTKV, "lock", "jobs", "--ttl", ttl, "--", "sh", "-c", script]
    was_running = []

    def on_request(request):
        if request.method == "DELETE":
            was_running.append(is_running(pid))

    with subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        preexec_fn=restore_signals,  # noqa: PLW1509
    ) as process:
        pid = int(process.stdout.readline())
        try:
            # The script, and the guard that kills its group if raftkv is killed.
            until(lambda: len(psutil.Process(process.pid).children()) == 2)
            node.relay.faults = on_request
            if cause == "loss":
                break_lock(node, "jobs")
            elif cause == "exit":
                process.stdin.close()
            else:
                process.send_signal(signal.Signals[cause])
            process.wait(WAIT_SECONDS)
            until(lambda: not is_running(pid))
        finally:
            process.kill()
            if is_running(pid):
                os.kill(pid, signal.SIGKILL)
    if cause == "SIGKILL":
        assert (was_running, len(lock_tokens(node))) == ([], 1)
    else:
        until(lambda: was_running)
        assert (set(was_running), lock_tokens(node)) == ({False}, {})
    if cause == "loss":
        assert any(request.path.endswith("/keepalive") for request in node.relay.requests)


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
def test_interactive_command_can_read_be_suspended_and_be_interrupted(node, pipe):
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
    assert not lock_tokens(node)
