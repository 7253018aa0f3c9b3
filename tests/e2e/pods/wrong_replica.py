"""Mounted as `sitecustomize`: a node computes a wrong state hash while a marker file exists."""

import sys
from pathlib import Path
from typing import Any

MARKER = Path("/dev/shm/is-wrong")


def _install() -> None:
    from raftkv.kv import store  # noqa: PLC0415 - other commands must not pay for it
    from raftkv.kv.slice import Effects  # noqa: PLC0415

    link = Effects.link

    def wrong_link(*arguments: Any) -> bytes:
        chain_hash = link(*arguments)
        return chain_hash[::-1] if MARKER.exists() else chain_hash

    Effects.link = wrong_link
    store.HASH_INTERVAL = 4  # so that a few writes reach a comparison


if __name__ == "sitecustomize" and sys.orig_argv[-1] == "node":
    _install()
