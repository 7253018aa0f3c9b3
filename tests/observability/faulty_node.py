"""A `raftkv` node with injectable hardware faults.

    python -m tests.observability.faulty_node FILE node ...

FILE holds JSON and is reloaded every 50 ms. The node's code is unchanged. {"fdatasync_seconds":
0.8} simulates a slow disk, {"is_full": true} a full disk, {"free_bytes": 1000000} a nearly full
one, and {"is_wrong": true} memory corruption (one bit of the state hash flips after each entry).
{"records_max": 1} lowers the limit on idempotency records.
"""

import json
import os
import sys
import threading
from collections.abc import Callable, Iterable
from math import inf
from pathlib import Path
from typing import Any

from raftkv.__main__ import main
from raftkv.kv import store
from raftkv.kv.slice import Effects
from raftkv.node.space.quota import Quota
from raftkv.storage.os_disk import OsDisk

_POLL_SECONDS = 0.05


class Faults:
    """The contents of the fault file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._faults: dict[str, Any] = {}
        self._never = threading.Event()
        threading.Thread(target=self._follow, daemon=True).start()

    def _follow(self) -> None:
        while not self._never.wait(_POLL_SECONDS):
            try:
                self._faults = json.loads(self._path.read_text())
            except OSError, ValueError:
                self._faults = {}

    def delay(self) -> None:
        """Sleep for the configured fdatasync delay."""
        seconds = float(self._faults.get("fdatasync_seconds", 0.0))
        if seconds:
            self._never.wait(seconds)

    @property
    def free_bytes(self) -> int | None:
        return 0 if self._faults.get("is_full") else self._faults.get("free_bytes")

    @property
    def records_max(self) -> float:
        return self._faults.get("records_max", inf)

    @property
    def is_wrong(self) -> bool:
        return bool(self._faults.get("is_wrong"))


def install(faults: Faults) -> None:
    """Patch the disk and the store to inject the faults."""
    sync, free, link = os.fdatasync, os.statvfs, Effects.link

    def slow_sync(descriptor: int) -> None:
        faults.delay()
        sync(descriptor)

    def no_room(path: str) -> os.statvfs_result:
        fields = list(free(path))
        if (free_bytes := faults.free_bytes) is not None:
            fields[3] = fields[4] = free_bytes // fields[1]  # f_bfree, f_bavail; f_frsize
        return os.statvfs_result(fields)

    def lie(*arguments: Any) -> Any:
        chain_hash = link(*arguments)
        if faults.is_wrong:
            chain_hash = bytes([chain_hash[0] ^ 1]) + chain_hash[1:]
        return chain_hash

    def has_space(quota: Quota, of: store.Store, factor: int = 1) -> bool:
        return of.once_count < factor * faults.records_max and has_space_for_keys(quota, of, factor)

    has_space_for_keys = Quota.has_space_for_keys
    replace(Quota, [("has_space_for_keys", has_space)])
    replace(os, [("fdatasync", slow_sync), ("statvfs", no_room)])
    replace(OsDisk, [("kernel_sync", lambda _: None)])  # which would bypass os.fdatasync
    replace(Effects, [("link", lie)])
    # Compare hashes more often than every 1024 entries. All nodes of the cluster do this.
    store.HASH_INTERVAL = 16  # type: ignore[misc]


def replace(module: object, functions: Iterable[tuple[str, Callable[..., Any]]]) -> None:
    for name, function in functions:
        assert hasattr(module, name), name
        setattr(module, name, function)


if __name__ == "__main__":
    install(Faults(Path(sys.argv.pop(1))))
    main()
