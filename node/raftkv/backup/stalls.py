"""Detects a stalled upload, although the object store library reports no progress.

A fast upload keeps reading its source. A slow one has data waiting in a socket, and the kernel
counts the bytes that the peer acknowledges there. An upload that does neither has stalled.
"""

import socket
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from pathlib import Path
from threading import Thread
from typing import BinaryIO, Final

from raftkv.client.transport.sockets import send_counters

_SILENCE_SECONDS_MAX: Final = 60.0
# Without the kernel's counters only whole parts are visible, which may take this long.
_PART_SECONDS_MAX: Final = 900.0
_POLLS: Final = 30


def run_upload(upload: Callable[[], object], source: BinaryIO) -> None:
    """Call ``upload``, which sends ``source``. Raise `TimeoutError` if it stalls."""
    result: Future[object] = Future()

    def run() -> None:
        try:
            result.set_result(upload())
        except BaseException as error:  # noqa: BLE001 - raised in the calling thread
            result.set_exception(error)

    # The library's call cannot be interrupted, so a stalled one is abandoned.
    Thread(target=run, name="upload", daemon=True).start()
    limit_seconds = _SILENCE_SECONDS_MAX if _has_counters() else _PART_SECONDS_MAX
    progress, silent_polls = (-1, 0), 0
    while not wait([result], limit_seconds / _POLLS).done:
        previous, progress = progress, (source.tell(), _acknowledged_bytes())
        silent_polls = silent_polls + 1 if progress == previous else 0
        if silent_polls == _POLLS:
            raise TimeoutError(f"the upload made no progress for {limit_seconds:g} s")
    result.result()


def _has_counters() -> bool:
    with suppress(OSError), socket.socket() as unconnected:
        send_counters(unconnected)
        return True
    return False


def _acknowledged_bytes() -> int:
    """Sum the acknowledged bytes of this process's connections that have data waiting."""
    total = 0
    for descriptor in Path("/proc/self/fd").glob("*"):
        with suppress(OSError):
            if descriptor.is_socket():
                with socket.fromfd(int(descriptor.name), socket.AF_INET, socket.SOCK_STREAM) as own:
                    _, acknowledged, waiting = send_counters(own)
                total += acknowledged if waiting else 0
    return total
