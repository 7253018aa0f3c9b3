"""Runs the command of `raftkv lock`, with the same result as under flock(1).

One thing must differ: our lock ends without its renewals, so the job must end before the release.
It therefore gets a process group of its own, to which our signals are forwarded.

    how it ends                       what happens to the processes that remain
    the command exits                 10 s to finish, then SIGTERM, and SIGKILL after another 10 s
    a signal to us ends the command   SIGTERM, and SIGKILL after 10 s
    the lock is lost                  SIGTERM, and SIGKILL after 1 s
    we are killed                     SIGKILL

In the first two cases, a daemon with a session of its own is left alone: the job meant to start it.
"""

import asyncio
import errno
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from raftkv.cli.coordination import descendants
from raftkv.cli.coordination.descendants import (
    Process,
    list_processes,
    send_signal,
    with_descendants,
)
from raftkv.cli.coordination.job_terminal import Terminal
from raftkv.cli.support.errors import CommandError
from raftkv.cli.support.printing import print_note

_ABORT_SECONDS: Final = 1.0
_LINGER_SECONDS: Final = 10.0
_POLL_SECONDS: Final = 0.05
_NAMES_MAX: Final = 10
_ENDING: Final = (signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGQUIT)
_FORWARDED: Final = (*_ENDING, signal.SIGUSR1, signal.SIGUSR2, signal.SIGTSTP, signal.SIGWINCH)
_NEEDS_TERMINAL: Final = (signal.SIGTTIN, signal.SIGTTOU)


class JobResult(NamedTuple):
    code: int | None  # None if the command was aborted
    is_interrupted: bool  # by Ctrl-C, so the caller should end by SIGINT too
    survivors: str  # describes what may still be running; empty if nothing is


async def run_job(
    command: Sequence[str], variables: Mapping[str, str], abort: asyncio.Event
) -> JobResult:
    """Run ``command`` with additional environment ``variables``, until its processes have ended."""
    loop = asyncio.get_running_loop()
    with ExitStack() as stack:
        terminal = stack.enter_context(closing(Terminal()))
        job = _Job(terminal, abort, sees_all=stack.enter_context(descendants.adopting_orphans()))
        # Handlers run in the loop, and so only after the command has started.
        loop.add_signal_handler(signal.SIGCHLD, job.changed.set)
        for number in _FORWARDED:
            if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
                loop.add_signal_handler(number, job.forward, number)
        job.start(command, {**_original_environment(), **variables})
        stack.callback(terminal.take_back, job.group)
        job.unrelated.add(stack.enter_context(_killed_with_this_process(job.group)))
        return await job.finish()


class _Job:
    def __init__(self, terminal: Terminal, abort: asyncio.Event, *, sees_all: bool) -> None:
        self._terminal = terminal
        self._abort = abort
        self._sees_all = sees_all
        self._process: subprocess.Popen[bytes] | None = None
        self._received: list[int] = []  # the signals that ask the job to end
        self._has_had_ctrl_c = False
        self._has_ended = False
        self.changed = asyncio.Event()
        self.group = 0
        earlier = list_processes() if descendants.has_children() else []
        #: Our other children. A shell that executes us leaves us those of `> >(tee log)`.
        self.unrelated = {each.pid for each in earlier if each.parent == os.getpid()}

    def start(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        def popen(words: Sequence[str]) -> subprocess.Popen[bytes]:
            # Our own descriptors are not inheritable, so it gets exactly those that we were given.
            return subprocess.Popen(words, env=environment, process_group=0, close_fds=False)  # noqa: S603

        try:
            try:
                self._process = popen(command)
            except OSError as error:
                if error.errno != errno.ENOEXEC:
                    raise
                # As in execvp(3), a script without a "#!" line is run by the shell.
                script = shutil.which(command[0]) or command[0]
                self._process = popen(["/bin/sh", script, *command[1:]])
        except OSError as error:
            reason = os.strerror(error.errno or 0).lower()
            raise CommandError(f"cannot run {command[0]!r}: {reason}") from None
        self.group = self._process.pid
        self._terminal.offer(self.group)

    async def finish(self) -> JobResult:
        aborted = asyncio.create_task(self._abort.wait())
        aborted.add_done_callback(lambda _: self.changed.set())
        try:
            while (code := self._poll()) is None and not self._abort.is_set():
                await self.changed.wait()
                self.changed.clear()
        finally:
            aborted.cancel()
        self._terminal.take_back(self.group)
        self._pass_on(self._terminal.heard_signal(is_final=True))
        if (
            code is not None
            and signal.SIGTERM not in self._received
            and -code not in self._received
        ):
            await self._let_finish()
        survivors = await self._end() if self._remaining() else ""
        if not survivors and self._abort.is_set() and not self._sees_all:
            survivors = "any process that has left its process group"
        has_died_of_sigint = code == -signal.SIGINT and signal.SIGINT in self._received
        status = code if code is None or code >= 0 else 128 - code
        return JobResult(status, self._has_had_ctrl_c or has_died_of_sigint, survivors)

    # ---- while the command runs -------------------------------------------------------------

    def forward(self, number: int) -> None:
        self._signal_group(number)
        if number in _ENDING:
            self._received.append(number)
            # The job may have got the terminal since the signal was sent.
            is_typed = self._terminal.foreground() in (os.getpgrp(), self.group)
            self._has_had_ctrl_c |= number == signal.SIGINT and is_typed
            self._signal_group(signal.SIGCONT)  # a stopped process would not see the signal

    def _pass_on(self, number: int | None) -> None:
        """Send our caller a signal that the terminal has sent only to the job."""
        if number is None or number in self._received:
            return
        self._received.append(number)
        self._has_had_ctrl_c |= number == signal.SIGINT
        _signal_own_group(number, signal.SIG_IGN)

    def _poll(self) -> int | None:
        """Return the command's exit code, or minus the number of the signal that has killed it."""
        assert self._process is not None
        self._pass_on(self._terminal.heard_signal())
        pid, status = os.waitpid(self._process.pid, os.WNOHANG | os.WUNTRACED)
        if not pid:
            self._remaining()  # reaps the orphans that have ended
            return None
        if os.WIFSTOPPED(status):
            self._on_stopped(os.WSTOPSIG(status))
            return None
        code = self._process.returncode = os.waitstatus_to_exitcode(status)
        return code

    def _on_stopped(self, number: int) -> None:
        terminal = self._terminal
        if number in _NEEDS_TERMINAL and terminal.foreground() in (os.getpgrp(), self.group):
            terminal.give(self.group)
        elif number == signal.SIGTSTP or number in _NEEDS_TERMINAL:
            terminal.take_back(self.group)
            # Stop too, so that the user's shell takes over. This returns after `fg` or `bg`.
            _signal_own_group(signal.SIGTSTP, signal.SIG_DFL, is_alone=not terminal.exists)
            terminal.offer(self.group)
        else:
            return
        if not self._abort.is_set():
            self._signal_group(signal.SIGCONT)

    # ---- the processes that remain ----------------------------------------------------------

    async def _let_finish(self) -> None:
        """Wait for those that a shell does not wait for, such as `gzip` in `> >(gzip > file)`."""
        count = len(self._received)

        def is_cut_short() -> bool:
            return self._abort.is_set() or len(self._received) > count

        if (remaining := await self._wait(_LINGER_SECONDS, is_cut_short)) and not is_cut_short():
            print_note(
                f"Note: ending what is still running {_LINGER_SECONDS:g} s after the command has"
                f" exited, so that the lock can be released: {_describe(remaining)}"
            )

    async def _end(self) -> str:
        """End the remaining processes, and describe those that have survived."""
        if signal.SIGTERM not in self._received:  # many programs skip their cleanup on a second one
            self.forward(signal.SIGTERM)
        terminated = self._terminate_outsiders(set())
        await self._wait(_LINGER_SECONDS, self._abort.is_set)
        if self._abort.is_set():
            self._terminate_outsiders(terminated)
            await self._wait(_ABORT_SECONDS)
        return _describe(await self._wait(_LINGER_SECONDS, each_time=signal.SIGKILL))

    def _terminate_outsiders(self, excluded: set[int]) -> set[int]:
        outsiders = {each.pid for each in self._remaining() if each.group != self.group} - excluded
        for pid in outsiders:
            send_signal(pid, signal.SIGTERM)
            send_signal(pid, signal.SIGCONT)
        return outsiders

    async def _wait(
        self, seconds: float, is_cut_short: Callable[[], bool] = bool, *, each_time: int = 0
    ) -> list[Process]:
        """Wait for the processes to end, optionally with a signal. Return those that have not."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        while (remaining := self._remaining()) and loop.time() < deadline and not is_cut_short():
            if each_time:
                self._signal_group(each_time)
                for process in remaining:
                    send_signal(process.pid, each_time)
            await asyncio.sleep(_POLL_SECONDS)
        return remaining

    def _remaining(self) -> list[Process]:
        """Return the running processes that must end before the release."""
        assert self._process is not None
        own_pid, own_session = os.getpid(), os.getsid(0)
        if not (processes := list_processes()):
            return self._remaining_group()

        def is_root(process: Process) -> bool:
            if process.pid in self.unrelated or process.pid == self._terminal.listener_pid:
                return False
            is_adopted = process.parent == own_pid and process.group != os.getpgrp()
            return is_adopted or (process.group == self.group and not self._has_ended)

        remaining = []
        for process in with_descendants(processes, is_root):
            if not process.is_zombie:
                if process.session == own_session or self._abort.is_set():
                    remaining.append(process)
            elif process.parent == own_pid and process.pid != self._process.pid:
                with suppress(ChildProcessError):
                    os.waitpid(process.pid, os.WNOHANG)
        # A process can start another and exit during the listing, so let the kernel confirm.
        return remaining or self._remaining_group(processes)

    def _remaining_group(self, listed: Sequence[Process] = ()) -> list[Process]:
        """Return a placeholder if the group exists, unless ``listed`` shows why: its zombies."""
        assert self._process is not None
        if self._has_ended:
            return []
        if self._abort.is_set():
            self._process.poll()
        try:
            os.killpg(self.group, 0)
        except ProcessLookupError:
            self._has_ended = True  # from now on, another group may get its ID
            return []
        except PermissionError:
            pass
        if any(each.group == self.group and each.parent != os.getpid() for each in listed):
            return []  # a container's first process may never reap them
        return [Process(-self.group, "the process group", False, 0, self.group, 0)]

    def _signal_group(self, number: int) -> None:
        if self.group and not self._has_ended:
            send_signal(-self.group, number)


def _describe(processes: Sequence[Process]) -> str:
    names = [f"{each.name} ({abs(each.pid)})" for each in processes[:_NAMES_MAX]]
    more = len(processes) - len(names)
    return ", ".join(names) + (f" and {more} more" if more else "")


def _signal_own_group(number: int, own_action: signal.Handlers, *, is_alone: bool = False) -> None:
    """Signal our process group, or only this process, which takes ``own_action``."""
    handler = signal.signal(number, own_action)
    os.kill(os.getpid() if is_alone else 0, number)
    signal.signal(number, handler)


def _original_environment() -> dict[str, str]:
    """Return our environment without the locale that Python sets under cron (PEP 538)."""
    environment = dict(os.environ)
    with suppress(OSError):
        original = Path("/proc/self/environ").read_bytes()
        if (match := re.search(rb"(?:^|\0)LC_CTYPE=([^\0]*)", original)) is not None:
            environment["LC_CTYPE"] = os.fsdecode(match[1])
        else:
            environment.pop("LC_CTYPE", None)
    return environment


@contextmanager
def _killed_with_this_process(group: int) -> Iterator[int]:
    """Kill a job if this process dies inside the block, as by SIGKILL. Yield the guard's PID."""
    script = 'read line && exit; "$1" -I -S "$2" "$3"; kill -s KILL -- "-$3"'
    try:
        guard = subprocess.Popen(  # noqa: S603 - the script is our own
            ["/bin/sh", "-c", script, "sh", sys.executable, descendants.__file__, str(group)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
    except OSError:  # an image without a shell
        yield 0
        return
    with guard:
        yield guard.pid
        guard.communicate(b"\n")
