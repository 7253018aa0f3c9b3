"""Batches the work of each event loop iteration."""

import asyncio
from collections.abc import Callable
from typing import Final

Work = Callable[[], None]


class Turns:
    """Runs the steps of each turn in order: parse client input, run the node, write responses.

    There is at most one turn per event loop iteration, and each step handles all clients in a
    batch. Interleaving the steps with system calls evicts the CPU caches, and makes a read up to 20
    % slower.

    Callbacks passed to `before` and `after` are called once, and must not raise.
    """

    def __init__(self, run: Work) -> None:
        """``run`` passes the queued inputs to the node. It must not raise."""
        self._loop: Final = asyncio.get_running_loop()
        self._run = run
        self._before: list[Work] = []
        self._after: list[Work] = []
        self._is_running = False
        #: Whether a turn is scheduled.
        self.is_due = False

    def request(self) -> None:
        """Schedule a turn."""
        if not self.is_due:
            self.is_due = True
            self._loop.call_soon(self._turn)

    def before(self, callback: Work) -> None:
        """Schedule a turn, and call ``callback`` at its start."""
        self._before.append(callback)
        if not self.is_due:
            self.request()

    def after(self, callback: Work) -> None:
        """Call ``callback`` at the end of the current turn, or soon if none is running."""
        if self._is_running:
            self._after.append(callback)
        else:
            self._loop.call_soon(callback)

    def _turn(self) -> None:
        self._is_running = True
        arrived, self._before = self._before, []
        for callback in arrived:
            callback()
        self.is_due = False
        if self._before:  # added by one of those callbacks
            self.request()
        self._run()
        self._is_running = False
        writers, self._after = self._after, []
        for write in writers:
            write()
