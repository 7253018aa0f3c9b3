"""Runs the command of `raftkv lock` as a shell runs a job: in a process group of its own.

Signals then reach the programs that a script has started, not only the script. The price is job
control: only one group at a time can read the terminal, and Ctrl-Z stops only that group.
"""

import asyncio
import os
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from raftkv.cli.common import CommandError

# The time between SIGTERM and SIGKILL: after a loss, and for processes that outlive the command.
_ABORT_SECONDS: Final = 1.0
_LINGER_SECONDS: Final = 10.0
_POLL_SECONDS: Final = 0.05
_FORWARDED: Final = (
    *(signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGQUIT),
    *(signal.SIGUSR1, signal.SIGUSR2, signal.SIGTSTP, signal.SIGWINCH),
)
_NEEDS_TERMINAL: Final = (signal.SIGTTIN, signal.SIGTTOU)


async def run_job(
    command: Sequence[str], environment: Mapping[str, str], abort: asyncio.Event
) -> int | None:
    """Run ``command`` until its whole group has ended. Return its exit code, or None if aborted."""
    loop = asyncio.get_running_loop()
    with ExitStack() as stack:
        terminal = None
        with suppress(OSError):
            terminal = os.open("/dev/tty", os.O_RDWR)
            stack.callback(os.close, terminal)
        job = _Job(terminal, abort)
        # Handlers run in the loop, and so only after the command has started.
        loop.add_signal_handler(signal.SIGCHLD, job.changed.set)
        for number in _FORWARDED:
            if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
                loop.add_signal_handler(number, job.forward, number)
        job.start(command, environment)
        stack.callback(job.take_terminal)
        stack.enter_context(_killed_with_this_process(job.group))
        return await job.finish()


class _Job:
    def __init__(self, terminal: int | None, abort: asyncio.Event) -> None:
        self._terminal = terminal
        self._abort = abort
        self._process: subprocess.Popen[bytes] | None = None
        self._was_told_to_end = False
        self.changed = asyncio.Event()
        self.group = 0  # 0 unless the group exists

    def start(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        try:
            self._process = subprocess.Popen(command, env=environment, process_group=0)  # noqa: S603
        except OSError as error:
            reason = os.strerror(error.errno or 0).lower()
            raise CommandError(f"cannot run {command[0]!r}: {reason}") from None
        self.group = self._process.pid
        self._offer_terminal()

    def forward(self, number: int) -> None:
        self._signal(number)
        if number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
            self._was_told_to_end |= number == signal.SIGTERM
            self._signal(signal.SIGCONT)  # a stopped process would not see the signal

    async def finish(self) -> int | None:
        aborted = asyncio.create_task(self._abort.wait())
        aborted.add_done_callback(lambda _: self.changed.set())
        try:
            while (code := self._poll()) is None and not self._abort.is_set():
                await self.changed.wait()
                self.changed.clear()
        finally:
            aborted.cancel()
        if not self._was_told_to_end:  # many programs skip their cleanup on a second SIGTERM
            self.forward(signal.SIGTERM)
        await self._wait_for_group(_LINGER_SECONDS, is_abortable=True)
        if self._abort.is_set():
            await self._wait_for_group(_ABORT_SECONDS)
        self._signal(signal.SIGKILL)
        await self._wait_for_group(_LINGER_SECONDS)
        return code

    async def _wait_for_group(self, seconds: float, *, is_abortable: bool = False) -> None:
        assert self._process is not None
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        while self.group and loop.time() < deadline and not (is_abortable and self._abort.is_set()):
            if self._process.poll() is not None and not _is_running(self.group):
                self.take_terminal()
                self.group = 0
            else:
                await asyncio.sleep(_POLL_SECONDS)

    def _poll(self) -> int | None:
        """Return the command's exit code, if it has exited."""
        assert self._process is not None
        process, status = os.waitpid(self._process.pid, os.WNOHANG | os.WUNTRACED)
        if not process:
            return None
        if os.WIFSTOPPED(status):
            self._on_stopped(os.WSTOPSIG(status))
            return None
        code = self._process.returncode = os.waitstatus_to_exitcode(status)
        return code if code >= 0 else 128 - code

    def _on_stopped(self, number: int) -> None:
        if number in _NEEDS_TERMINAL and self._foreground() in (os.getpgrp(), self.group):
            self._set_foreground(self.group)
        elif number == signal.SIGTSTP or number in _NEEDS_TERMINAL:
            self.take_terminal()
            # Stop too, so that the user's shell takes over. This returns after `fg` or `bg`.
            handler = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
            os.kill(os.getpid() if self._terminal is None else 0, signal.SIGTSTP)
            signal.signal(signal.SIGTSTP, handler)
            self._offer_terminal()
        else:
            return
        if not self._abort.is_set():
            self._signal(signal.SIGCONT)

    def _offer_terminal(self) -> None:
        # In a pipeline, a pager may need the terminal, so the command gets it only when it asks.
        if os.isatty(0) and os.isatty(1) and self._foreground() == os.getpgrp():
            self._set_foreground(self.group)

    def take_terminal(self) -> None:
        if self._foreground() == self.group:
            self._set_foreground(os.getpgrp())

    def _foreground(self) -> int | None:
        with suppress(OSError):  # the terminal has hung up
            return None if self._terminal is None else os.tcgetpgrp(self._terminal)
        return None

    def _set_foreground(self, group: int) -> None:
        assert self._terminal is not None
        # Otherwise this call would stop a process that is in the background.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
        with suppress(OSError):
            os.tcsetpgrp(self._terminal, group)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _signal(self, number: int) -> None:
        if self.group:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self.group, number)


def _is_running(group: int) -> bool:
    """Return whether a group has a live process. In a container, zombies may stay forever."""
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass
    files = list(Path("/proc").glob("[0-9]*/stat"))
    for file in files:
        with suppress(OSError, ValueError):
            # Such as "4711 (sleep) S 4710 4709 ...", with the state, the parent and the group.
            state, _, process_group, *_ = file.read_bytes().rpartition(b")")[2].split()
            if int(process_group) == group and state != b"Z":
                return True
    return not files


@contextmanager
def _killed_with_this_process(group: int) -> Iterator[None]:
    """Kill ``group`` if this process dies inside the block, as by SIGKILL, which has no handler."""
    script = f"read line || kill -s KILL -- -{group}"
    try:
        guard = subprocess.Popen(  # noqa: S603 - the script is our own
            ["/bin/sh", "-c", script],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
    except OSError:  # an image without a shell
        yield
        return
    with guard:
        yield
        guard.communicate(b"\n")
