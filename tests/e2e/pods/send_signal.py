"""Send a signal to a container's main process, given the container ID.

Runs in the host's PID namespace, because PID 1 cannot be killed from inside its own.
"""

import os
import signal
import sys
from pathlib import Path


def main_process(container_id: str) -> int:
    """Find the host PID of the container's PID 1 by its cgroup."""
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if container_id not in (process / "cgroup").read_text():
                continue
            status = (process / "status").read_text()
        except OSError:
            continue  # the process has exited
        namespace_ids = next(line for line in status.splitlines() if line.startswith("NSpid:"))
        if namespace_ids.split()[-1] == "1":
            return int(process.name)
    sys.exit(f"no process of container {container_id} runs here")


if __name__ == "__main__":
    os.kill(main_process(sys.argv[1]), signal.Signals[sys.argv[2]])
