"""Emulates the next release, which differs from this one only by a further command level."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from msgspec.structs import replace

from raftkv.levels import LATEST_LEVEL, LEVELS
from raftkv.node.cluster import reports, versions

NEXT_LEVEL = replace(LATEST_LEVEL, number=LATEST_LEVEL.number + 1, first_release="9.0")


@contextmanager
def next_release() -> Iterator[None]:
    """Outside of this context, a node stops at the entry that raises the level to `NEXT_LEVEL`."""
    with (
        patch.dict(LEVELS, {NEXT_LEVEL.number: NEXT_LEVEL}),
        patch.object(reports, "LATEST_LEVEL", NEXT_LEVEL),
        patch.object(versions, "LATEST_LEVEL", NEXT_LEVEL),
    ):
        yield
