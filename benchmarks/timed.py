"""Runs a command, and prints its seconds and its peak resident memory in KiB.

usage: python timed.py OUTPUT COMMAND...

Linux starts a process's peak at the memory of its parent, so the parent must be as small as this.
"""

import os
import sys
from time import perf_counter

if __name__ == "__main__":
    output, *command = sys.argv[1:]
    to_file = os.POSIX_SPAWN_OPEN, 1, output, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600
    started_at = perf_counter()
    pid = os.posix_spawnp(command[0], command, os.environ, file_actions=[to_file])
    _, status, usage = os.wait4(pid, 0)
    if status:
        sys.exit(f"(exit code {os.waitstatus_to_exitcode(status)})")
    print(perf_counter() - started_at, usage.ru_maxrss)
