"""`python -m benchmarks.sampling RESULT node ...`: run a node under a sampling profiler.

The first SIGUSR2 starts sampling; the second stops it and writes the result. Each tick of a CPU
timer is attributed to the innermost frame in the raftkv package.
"""

import signal
import sys
from collections import Counter
from pathlib import Path
from time import process_time
from types import FrameType
from typing import Final

import msgspec

import raftkv
from raftkv.__main__ import main

_TICK_SECONDS: Final = 0.001
_PACKAGE: Final = str(Path(raftkv.__file__).parent) + "/"


class Sampled(msgspec.Struct, frozen=True):
    """The samples taken between the two signals."""

    cpu_seconds: float
    ticks: dict[str, int]  # by module path within the package


class _Sampler:
    def __init__(self, result: Path) -> None:
        self._result = result
        self._ticks: Counter[str] = Counter()
        self._began: float | None = None

    def turn(self, _number: int, _frame: FrameType | None) -> None:
        if self._began is None:
            self._began = process_time()
            signal.setitimer(signal.ITIMER_PROF, _TICK_SECONDS, _TICK_SECONDS)
            return
        signal.setitimer(signal.ITIMER_PROF, 0)
        used = process_time() - self._began
        self._result.write_bytes(msgspec.json.encode(Sampled(used, dict(self._ticks))))

    def count(self, _number: int, frame: FrameType | None) -> None:
        while frame is not None and not frame.f_code.co_filename.startswith(_PACKAGE):
            frame = frame.f_back
        self._ticks[frame.f_code.co_filename.removeprefix(_PACKAGE) if frame else ""] += 1


if __name__ == "__main__":
    sampler = _Sampler(Path(sys.argv.pop(1)))
    for signal_number, handler in (
        (signal.SIGUSR2, sampler.turn),
        (signal.SIGPROF, sampler.count),
    ):
        signal.signal(signal_number, handler)
        signal.siginterrupt(signal_number, False)  # restart interrupted system calls
    main()
