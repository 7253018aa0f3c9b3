"""Shares the terminal between a job's process group and the script that has called us.

Only the foreground group can read the terminal, and only it gets the signals of Ctrl-C and Ctrl-Z.
Under flock(1), the job and the script are in one group, so Ctrl-C stops both. To get the same
result, a *listener* joins the job's group while that has the terminal. It exits with the number of
the signal that it receives, which is then passed on to the script's group.
"""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

_LISTENER: Final = (
    "trap 'exit 2' INT; trap 'exit 3' QUIT; trap '' HUP TERM USR1 USR2 TSTP TTIN TTOU;"
    " read line; exit 0"
)


class Terminal:
    """The controlling terminal. Without one, the methods do nothing."""

    def __init__(self) -> None:
        self._descriptor: int | None = None
        self._listener: subprocess.Popen[bytes] | None = None
        with suppress(OSError):
            self._descriptor = os.open("/dev/tty", os.O_RDWR)

    @property
    def exists(self) -> bool:
        return self._descriptor is not None

    @property
    def listener_pid(self) -> int | None:
        return None if self._listener is None else self._listener.pid

    def foreground(self) -> int | None:
        with suppress(OSError):  # the terminal has hung up
            return None if self._descriptor is None else os.tcgetpgrp(self._descriptor)
        return None

    def offer(self, group: int) -> None:
        # In a pipeline, a pager may need the terminal, so the job gets it only when it asks.
        if os.isatty(0) and os.isatty(1) and self.foreground() == os.getpgrp():
            self.give(group)

    def give(self, group: int) -> None:
        if self._listener is None:
            # If the job uses the terminal just now, its whole group is stopped. That must not catch
            # the listener before its `exec`, for which `Popen` would wait forever.
            with _unstoppable(), suppress(OSError):  # the image may have no shell
                self._listener = subprocess.Popen(  # noqa: S603 - the script is our own
                    ["/bin/sh", "-c", _LISTENER],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    process_group=group,
                )
        self._set_foreground(group)

    def take_back(self, group: int) -> None:
        if self.foreground() == group:
            self._set_foreground(os.getpgrp())

    def heard_signal(self, *, is_final: bool = False) -> int | None:
        """Return the signal that the listener has received, once. ``is_final`` also ends it."""
        listener = self._listener
        if listener is None or (listener.poll() is None and not is_final):
            return None
        self._listener = None
        listener.send_signal(signal.SIGCONT)
        listener.communicate()
        number = abs(listener.returncode)  # negative if the signal came before its traps were set
        return number if number in (signal.SIGINT, signal.SIGQUIT) else None

    def close(self) -> None:
        self.heard_signal(is_final=True)
        if self._descriptor is not None:
            os.close(self._descriptor)

    def _set_foreground(self, group: int) -> None:
        assert self._descriptor is not None
        # Otherwise this call would stop a process that is in the background.
        with _unstoppable(), suppress(OSError):
            os.tcsetpgrp(self._descriptor, group)


@contextmanager
def _unstoppable() -> Iterator[None]:
    """Block the terminal's stop signals, for this thread and the processes that it starts."""
    stops = (signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, stops)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
