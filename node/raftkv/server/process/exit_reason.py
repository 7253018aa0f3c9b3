"""Leaves the reason for a failed exit where Kubernetes shows it in the pod's status.

The kubelet mounts an empty file into every container, and reports its content when the container
ends. The operator reads it from there, as one line such as "CannotStart: the address is in use".
"""

import threading
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Final

TERMINATION_LOG: Final = Path("/dev/termination-log")
_BYTES_MAX: Final = 2048  # Kubernetes keeps only the end of a much longer message
_SECONDS_MAX: Final = 2.0


class ExitReason(StrEnum):
    INVALID_SETTINGS = "InvalidSettings"
    CANNOT_START = "CannotStart"
    DATA_TOO_NEW = "DataTooNew"
    NODE_FAILED = "NodeFailed"


def report_exit(reason: ExitReason, message: str) -> None:
    """Write the reason if the file exists. This never fails."""
    line = " ".join(f"{reason}: {message}".split()).encode(errors="replace")
    whole_characters = line[:_BYTES_MAX].decode(errors="ignore").encode()

    def write() -> None:
        with suppress(OSError), TERMINATION_LOG.open("r+b") as file:
            file.write(whole_characters)
            file.truncate()

    # A hung disk must not keep the process from exiting.
    thread = threading.Thread(target=write, name="exit-reason", daemon=True)
    thread.start()
    thread.join(_SECONDS_MAX)
