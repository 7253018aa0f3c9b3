"""Runs `raftkv node` for `benchmarks.cost`, with a call counter and a clock that can be stopped.

usage: python cost_node.py SHARED_FILE NUMBER ARGUMENTS...

The shared file holds doubles: the time (0 while the clock runs freely), and each node's count.
"""

import mmap
import runpy
import sys
import time
from importlib import import_module
from pathlib import Path
from types import FrameType


def main() -> None:
    with Path(sys.argv.pop(1)).open("r+b") as file:
        shared = memoryview(mmap.mmap(file.fileno(), 0)).cast("d")
    number, real_clock = int(sys.argv.pop(1)), time.monotonic

    def clock() -> float:
        return shared[0] or real_clock()

    def count(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and "/node/raftkv/" in frame.f_code.co_filename:
            shared[number] += 1

    time.monotonic = time.perf_counter = clock
    sys.modules["uvloop"] = None  # type: ignore[assignment]  # its timers ignore this clock
    # Import the server before the counter starts, which would slow the imports down.
    import_module("raftkv.server.process.lifecycle")
    # With a stopped clock, the event loop would appear to hang.
    import_module("raftkv.server.process.watchdog").Watchdog._run = lambda _: None  # noqa: SLF001
    # This thread waits in real time, so its turns would be noise.
    import_module("raftkv.server.driver.volume")._MEASURE_SECONDS = 3600  # noqa: SLF001
    sys.setprofile(count)
    runpy.run_module("raftkv", run_name="__main__")


if __name__ == "__main__":
    main()
