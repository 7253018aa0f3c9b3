"""`raftkv lock` runs a job as flock(1) does, but ends its processes before the release."""

import os
import pty
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from multiprocessing.connection import wait
from pathlib import Path

import psutil
import pytest

from tests.cli.support import RAFTKV, restore_signals
from tests.client.support import WAIT_SECONDS, break_lock, hold_lock, lock_tokens
from tests.support.waiting import until_sync

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]


needs_flock = pytest.mark.skipif(not shutil.which("flock"), reason="needs flock(1)")
# The same command, with a fraction of a second instead of ten for the remaining processes.
HURRIED = (
    sys.executable,
    "-c",
    "from raftkv.__main__ import main; from raftkv.cli.coordination import jobs;"
    "finish = jobs._Job._let_finish\n"
    "async def hurried(job):\n"
    "    jobs._LINGER_SECONDS = 0.2; await finish(job); jobs._LINGER_SECONDS = 10\n"
    "jobs._Job._let_finish = hurried; main()",
)
# The same command, which gives the job the terminal only once the file "typed" exists.
LATE = (
    sys.executable,
    "-c",
    "import os, time; from raftkv.__main__ import main;"
    "from raftkv.cli.coordination.jobs import Terminal;"
    "offer = Terminal.offer\n"
    "def late(terminal, group):\n"
    "    while not os.path.exists('typed'): time.sleep(0.01)\n"
    "    offer(terminal, group)\n"
    "Terminal.offer = late; main()",
)


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@pytest.mark.parametrize("wrapper", ["", "timeout 600"], ids=["in the group", "under timeout"])
@pytest.mark.parametrize("cause", ["loss", "exit", "SIGTERM", "SIGHUP", "SIGINT", "SIGKILL"])
def test_program_of_a_script_ends_before_the_release(node, cause, wrapper):
    # The program takes a while to stop. After a loss, it does not stop at all.
    trap = "" if cause == "loss" else "sleep 0.3; exit"
    program = f"trap '{trap}' TERM HUP; echo $$; while :; do sleep 0.1; done"
    script = f"{wrapper} sh -c {shlex.quote(program)} & read line"
    # A loss is noticed at the next renewal, after a third of the TTL.
    ttl = "9s" if cause == "loss" else "1h"
    command = [*HURRIED, "lock", "jobs", "--ttl", ttl, "--", "sh", "-c", script]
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
            until_sync(lambda: len(psutil.Process(process.pid).children()) == 2)
            node.relay.faults = on_request
            if cause == "loss":
                break_lock(node, "jobs")
            elif cause == "exit":
                process.stdin.close()
            else:
                process.send_signal(signal.Signals[cause])
            process.wait(WAIT_SECONDS)
            until_sync(lambda: not is_running(pid))
        finally:
            process.kill()
            if is_running(pid):
                os.kill(pid, signal.SIGKILL)
    if cause == "SIGKILL":
        assert (was_running, len(lock_tokens(node))) == ([], 1)
    else:
        until_sync(lambda: was_running)
        assert (set(was_running), lock_tokens(node)) == ({False}, {})
    if cause == "loss":
        assert any(request.path.endswith("/keepalive") for request in node.relay.requests)


# Each is a line of bash, in which "$@" is the locking command. `out` is shown after it has ended.
JOBS = [
    '"$@" sh -c "echo out; echo err >&2; exit 7"',
    '"$@" sh -c "kill -TERM \\$\\$"',
    '"$@" sh -c "kill -INT \\$\\$"; echo went on with $?',
    'printf "a\\0b" | "$@" od -c',
    '"$@" printf "[%s]" "" "a b" --ttl -h "$(printf "\\377")"',
    '"$@" cat <(echo substituted)',
    'echo third > in; "$@" sh -c "cat <&3; echo fourth >&4" 3<in 4>out',
    '"$@" ls /proc/self/fd 7</dev/null',
    '"$@" yes | head -n 1; echo "${PIPESTATUS[*]}"',
    '"$@" bash -c "seq 100000 > >(sleep 0.3; sort -n | gzip | cksum > out)"',
    '"$@" bash -c "exec > >(timeout 60 sh -c \'sleep 0.3; cat\' > out); echo failed; exit 3"',
    '"$@" sh -c "(sleep 0.3; echo late > out) &"',
    '"$@" echo logged > >(cat > out)',
    'echo "echo no interpreter \\$1" > job; chmod +x job; "$@" ./job line',
    'unset LANG LC_ALL LC_CTYPE; "$@" env | grep -v "^RAFTKV_\\|^_=" | sort',
    'umask 027; trap "" HUP; "$@" sh -c "umask; kill -HUP \\$\\$; echo alive"',
]


@needs_flock
def test_jobs_give_the_same_result_as_under_flock(node, tmp_path):
    def outcome(number, name, wrapper):
        folder = tmp_path / f"{name}{number}"
        folder.mkdir()
        # Reading to the end also waits for the processes that flock leaves behind.
        done = subprocess.run(
            ["bash", "-c", JOBS[number], "bash", *wrapper],
            cwd=folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            preexec_fn=restore_signals,
            timeout=WAIT_SECONDS,
            check=False,
        )
        written = (folder / "out").read_bytes() if (folder / "out").exists() else None
        return done.returncode, done.stdout.replace(os.fsencode(folder), b""), done.stderr, written

    for number, job in enumerate(JOBS):
        expected = outcome(number, "flock", ["flock", "--close", "lockfile"])
        locked = [*RAFTKV, "lock", "jobs", "--ttl", "1h", "--"]
        assert (job, *outcome(number, "raftkv", locked)) == (job, *expected)


def test_processes_that_do_not_finish_are_named_and_a_daemon_stays(node):
    started = "echo $!; until grep -q '^sleep' /proc/$!/comm; do :; done"
    script = f"exec 2>&-; setsid sleep 600 >&- & {started}; sleep 600 & {started}"
    command = [*HURRIED, "lock", "jobs", "--ttl", "1h", "--", "sh", "-c", script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_SECONDS, check=True)
    daemon, stuck = map(int, done.stdout.split())
    try:
        assert (is_running(daemon), is_running(stuck)) == (True, False)
    finally:
        os.kill(daemon, signal.SIGKILL)
    assert done.stderr.endswith(f"so that the lock can be released: sleep ({stuck})\n")


@pytest.mark.parametrize("has_proc", [True, False], ids=["Linux", "elsewhere"])
def test_lost_lock_stops_a_daemon_or_says_that_it_cannot(node, has_proc):
    without_proc = (
        "import contextlib; from raftkv.__main__ import main;"
        "from raftkv.cli.coordination import jobs;"
        "jobs.list_processes = list;"
        "jobs.descendants.adopting_orphans = lambda: contextlib.nullcontext(False); main()"
    )
    raftkv = RAFTKV if has_proc else (sys.executable, "-c", without_proc)
    script = "(setsid sh -c 'echo $$; exec sleep 600 >&- 2>&-' &); sleep 600"
    command = [*raftkv, "lock", "jobs", "--ttl", "6s", "--", "sh", "-c", script]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        daemon = int(process.stdout.readline())
        try:
            break_lock(node, "jobs")
            _, errors = process.communicate(timeout=WAIT_SECONDS)
            assert is_running(daemon) != has_proc
        finally:
            with suppress(ProcessLookupError):
                os.kill(daemon, signal.SIGKILL)
    caveat = ", but this may still be running: any process that has left its process group"
    assert errors.decode().endswith(f"the command was stopped{'' if has_proc else caveat}\n")


def test_fence_of_a_job_is_refused_after_an_empty_restart(node):
    script = f"echo; read line; {shlex.join(RAFTKV)} put k v --timeout 60s; echo $?"
    command = [*RAFTKV, "lock", "jobs", "--ttl", "1h", "--", "sh", "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        tokens = lock_tokens(node)
        node.restart_empty()
        hold_lock(node, "jobs")
        assert process.communicate(b"\n", WAIT_SECONDS)[0] == b"4\n"
    assert (process.returncode, lock_tokens(node), node.get("k")) == (1, tokens, None)


@needs_flock
@pytest.mark.parametrize(
    ("shell_name", "job", "redirection"),
    [
        ("bash", ":", ""),
        ("sh", ":", ""),
        ("bash", ":", "> /dev/null"),
        ("bash", "trap 'exit 1' INT", ""),
        ("bash", "trap 'exit 0' INT", "> /dev/null"),
    ],
)
def test_ctrl_c_stops_the_calling_script(node, tmp_path, shell_name, job, redirection):
    job += "; : > running; while :; do sleep 0.1; done"
    script = f'"$@" sh -c {shlex.quote(job)} {redirection}\n: > continued'
    start = "import os, sys; os.login_tty(0); os.execvp(sys.argv[1], sys.argv[1:])"

    def outcome(name, *wrapper):
        (folder := tmp_path / name).mkdir()
        ours, theirs = pty.openpty()
        command = [sys.executable, "-c", start, shell_name, "-c", script, shell_name, *wrapper]
        with subprocess.Popen(
            command,
            cwd=folder,
            stdin=theirs,
            preexec_fn=restore_signals,  # noqa: PLW1509
        ) as process:
            try:
                until_sync((folder / "running").exists)
                os.write(ours, b"\x03")
                assert os.read(ours, 2) == b"^C"  # the echo follows the signal
                (folder / "typed").touch()
                return process.wait(WAIT_SECONDS), (folder / "continued").exists()
            finally:
                os.close(theirs)
                os.close(ours)

    assert outcome("flock", "flock", "lockfile") == (-signal.SIGINT, False)
    for name, raftkv in (("raftkv", RAFTKV), ("late", LATE)):
        wrapper = (*raftkv, "lock", "jobs", "--ttl", "1h", "--")
        assert outcome(name, *wrapper) == (-signal.SIGINT, False), name
        until_sync(lambda: not lock_tokens(node))


def test_ctrl_c_while_waiting_for_the_lock_ends_by_that_signal(node):
    hold_lock(node, "jobs")
    command = [*RAFTKV, "lock", "jobs", "--", "true"]
    with subprocess.Popen(command, preexec_fn=restore_signals) as process:  # noqa: PLW1509
        until_sync(lambda: node.json("GET", "/v1/locks/jobs").get("waiters"))
        process.send_signal(signal.SIGINT)
        assert process.wait(WAIT_SECONDS) == -signal.SIGINT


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

    command = [sys.executable, "-c", start]
    with subprocess.Popen(command, stdin=theirs, env=environment, preexec_fn=restore_signals):  # noqa: PLW1509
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
        converse("echo status-$?\n", "status-130")
    assert not lock_tokens(node)


@pytest.mark.parametrize("name", ["SIGTTIN", "SIGTTOU"])
def test_command_may_use_the_terminal_while_the_listener_starts(node, tmp_path, name):
    # The kernel sends such a signal to the job's whole group, which the listener has just joined.
    (program := tmp_path / "raftkv_at_that_moment.py").write_text(
        "import os, signal, subprocess\n"
        "from raftkv.__main__ import main\n"
        "start = subprocess.Popen.__init__\n"
        "def signaled(*arguments, **options):\n"
        "    if options.get('process_group'):\n"
        f"        options['preexec_fn'] = lambda: os.killpg(0, signal.{name})\n"
        "    start(*arguments, **options)\n"
        "subprocess.Popen.__init__ = signaled\n"
        "main()"
    )
    job = ["sh", "-c", 'read line; echo "got-$line"']
    command = shlex.join([sys.executable, str(program), "lock", "jobs", "--ttl", "10m", "--", *job])
    with shell() as converse:
        converse(f"{command}\none\n", "got-one")
        converse("echo status-$?\n", "status-0")
    assert not lock_tokens(node)
