"""Emulates a node of an older version: its file formats and the commands it supports.

Its arrays lack the fields that were added later (docs/internals/file-formats.md). One log can
therefore hold records of several versions, written by successive processes or leaders. It does not
support etcd's API or command levels, and stops at an entry with such a command.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from unittest.mock import patch

import msgspec

from raftkv.kv import store
from raftkv.kv.commands import Command, EnableEtcd, EtcdCommand, EtcdSweep, RaiseLevel, decode_batch
from raftkv.levels import FIRST_LEVEL
from raftkv.node.cluster import reports
from raftkv.node.cluster.versions import Versions
from raftkv.node.messages import ReportRequest
from raftkv.raft import ConfState
from raftkv.raft import messages as raft_messages
from raftkv.storage import wal as wal_records
from raftkv.storage.wal import SegmentStart

# The fields added later, in order. They are omitted only when they hold their default.
_LATER: Final[dict[type, tuple[str, ...]]] = {
    ConfState: ("auto_promote", "removed"),
    SegmentStart: ("snapshot",),
}


class OlderEncoder:
    """Replaces the record encoder."""

    def encode(self, value: object) -> bytes:
        """Encode like `msgspec.msgpack.Encoder.encode`, but with the older, shorter arrays."""
        return msgspec.msgpack.encode(_shortened(value))


def _shortened(value: object) -> Any:
    if isinstance(value, msgspec.Struct):
        array = [_shortened(getattr(value, name)) for name in value.__struct_fields__]
        for name in reversed(_LATER.get(type(value), ())):
            if getattr(value, name):
                break
            array.pop()
        tag = value.__struct_config__.tag
        return array if tag is None else [tag, *array]
    if isinstance(value, tuple | list):
        return [_shortened(item) for item in value]
    return value


def _decode_batch(data: bytes) -> tuple[Command, ...]:
    commands = decode_batch(data)
    unknown = EtcdCommand | EtcdSweep | EnableEtcd | RaiseLevel
    if any(isinstance(command, unknown) for command in commands):
        raise ValueError("a command that this version does not know")
    return commands


_received = reports.Reports.received


def _received_by_older(self: reports.Reports, sender: int, message: Any, *args: Any) -> None:
    """Drop the fields that the older version does not know."""
    if isinstance(message, ReportRequest):
        message = ReportRequest(poll_id=0)
    _received(self, sender, message, *args)


@contextmanager
def older_version() -> Iterator[None]:
    with (
        patch.object(store, "decode_batch", _decode_batch),
        patch.object(reports.Reports, "received", _received_by_older),
        patch.object(reports.Reports, "announce", lambda *_: None),
        patch.object(reports, "LATEST_LEVEL", FIRST_LEVEL),
        patch.object(Versions, "due", lambda *_: ()),
        patch.object(raft_messages, "_conf_state_encoder", OlderEncoder()),
        patch.object(wal_records, "_ENCODER", OlderEncoder()),
    ):
        yield
