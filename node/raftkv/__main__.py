"""Entry point of `raftkv` and `python -m raftkv`.

Imports are deferred. In a container, `raftkv node` is PID 1, which ignores signals that have no
handler. Importing takes seconds under a CPU limit, and a pod deleted during that time would hang
for its whole grace period.
"""

import gc
import os
import signal
import sys
from collections.abc import Callable
from types import FrameType


def main() -> None:
    if sys.argv[1:2] == ["node"]:
        signal.signal(signal.SIGTERM, _exit_early)
        gc.disable()  # until the imports are done, because they create almost no garbage
        command_line = _load()  # nothing is deferred, because an import would stall its event loop
    else:
        from raftkv.cli.startup import quick_imports  # noqa: PLC0415

        with quick_imports():
            command_line = _load()
    command_line()


def _load() -> Callable[[], object]:
    """Import the command line, and the command that it will probably run."""
    from raftkv.cli.main import load_command  # noqa: PLC0415 - install the handler first
    from raftkv.cli.main import main as command_line  # noqa: PLC0415
    from raftkv.cli.support.streams import guard_streams  # noqa: PLC0415

    guard_streams()
    for name in sys.argv[1:2]:
        load_command(name)
    return command_line


def _exit_early(_number: int, _frame: FrameType | None) -> None:
    """Exit on SIGTERM during startup, before the node installs its own handler."""
    os._exit(0)  # nothing is open yet, and this is safe in the middle of an import


if __name__ == "__main__":
    main()
