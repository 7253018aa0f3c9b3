"""A text stream that never blocks its writers, even if the reader of its file hangs."""

import io
import threading
from collections import deque
from collections.abc import Callable
from typing import IO, Final, override

LINES_WAITING_MAX: Final = 10_000
CHARACTERS_WAITING_MAX: Final = 8 << 20  # lines with long keys reach this limit first


class LineQueue(io.TextIOBase):
    """Passes lines on to ``file`` from a thread. If too many are waiting, it drops the new ones."""

    def __init__(self, file: IO[str], name: str) -> None:
        self.count_lost: Callable[[], None] = lambda: None
        self._file = file
        self._lines: deque[str] = deque()  # the first one stays until it is written
        self._character_count = 0
        self._changed = threading.Condition()
        # A daemon, so that a blocked file cannot keep the process from exiting.
        threading.Thread(target=self._run, name=name, daemon=True).start()

    @override
    def isatty(self) -> bool:
        return self._file.isatty()

    @override
    def write(self, line: str, /) -> int:
        line = "" + line  # click recognizes a text stream by the TypeError for bytes
        with self._changed:
            if (
                len(self._lines) >= LINES_WAITING_MAX
                or self._character_count > CHARACTERS_WAITING_MAX
            ):
                self.count_lost()
            else:
                self._lines.append(line)
                self._character_count += len(line)
                self._changed.notify_all()
        return len(line)

    def drain(self, seconds: float) -> bool:
        """Wait up to ``seconds`` until all lines are written, and return whether they are."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._lines, seconds)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lines)
                line = self._lines[0]
            try:
                self._file.write(line)
                self._file.flush()
            except OSError, ValueError:  # the stream is closed
                self.count_lost()
            with self._changed:
                self._character_count -= len(self._lines.popleft())
                self._changed.notify_all()
