"""The Server-Sent Events format of watches.

    event: put
    data: {"key":"a","key_encoding":"utf-8","value":"1",...,"mod_revision":7,...}
    id: 9f86d081884c7d65:7

All events of a revision are sent together, and only the last has an ``id``. A client that is
disconnected in the middle of a revision therefore gets all of it again. The id includes the
*epoch*, which differs between clusters, so that a revision of a restored store is not mistaken for
one of the original.
"""

import hashlib
from collections.abc import Sequence
from functools import cache
from typing import Final, override

import msgspec

from raftkv.kv.changes import KeyChange
from raftkv.server.api.feeds import EncodedEvent, Encoder
from raftkv.server.http.bodies import ItemBody, item_body, text_of
from raftkv.server.http.responses import encode

_EPOCH_DIGITS: Final = 16


class _DeletedBody(msgspec.Struct, omit_defaults=True):
    key: str
    key_encoding: str
    mod_revision: int  # the revision of the deletion
    prev: ItemBody | msgspec.UnsetType | None = msgspec.UNSET  # unset unless requested


class _Revision(msgspec.Struct):
    revision: int


class _Oldest(msgspec.Struct):
    oldest_revision: int


def epoch_of(cluster_id: str) -> str:
    """Return the first 16 hex digits of the SHA-256 of the cluster id."""
    return hashlib.sha256(cluster_id.encode()).hexdigest()[:_EPOCH_DIGITS]


@cache
def encoder_of(cluster_id: str) -> EventEncoder:
    """Return the encoder that all streams of a cluster share."""
    return EventEncoder(epoch_of(cluster_id))


class EventEncoder(Encoder):
    """Encodes Server-Sent Events. Its event ids carry one epoch."""

    def __init__(self, epoch: str) -> None:
        self.epoch = epoch
        self._id = b"id: " + epoch.encode("ascii") + b":%d\n\n"

    @override
    def encode(self, change: KeyChange, *, with_previous: bool) -> EncodedEvent:
        """Encode one change, without an id: only the last event of a revision has one."""
        prev: ItemBody | msgspec.UnsetType | None = msgspec.UNSET
        if with_previous:
            prev = None if change.previous is None else item_body(change.previous)
        if change.item is None:
            deleted = _DeletedBody(*text_of(change.key), change.revision, prev)
            body = b"event: delete\ndata: " + encode(deleted) + b"\n"
            return EncodedEvent(change.revision, body)
        data = encode(item_body(change.item))
        if prev is not msgspec.UNSET:
            data = b'%b,"prev":%b}' % (data[:-1], encode(prev))
        return EncodedEvent(change.revision, b"event: put\ndata: " + data + b"\n")

    @override
    def join(self, events: Sequence[EncodedEvent], following: int = 0) -> bytes:
        """Join events, given the revision of the ``following`` event if there is one."""
        revisions = [*(event.revision for event in events), following]
        return b"".join(
            body + (b"\n" if revision == next_revision else self._id % revision)
            for (revision, body), next_revision in zip(events, revisions[1:], strict=True)
        )

    def progress(self, revision: int) -> bytes:
        return self._about(b"progress", revision)

    def bye(self, revision: int) -> bytes:
        return self._about(b"bye", revision)

    def compacted(self, oldest_revision: int, position: int | None = None) -> bytes:
        """Encode the notice that the next changes were compacted.

        A client that then rereads everything can resume after ``position``, which becomes the id.
        """
        data = encode(_Oldest(oldest_revision))
        end = b"\n" if position is None else self._id % position
        return b"event: compacted\ndata: %b\n%b" % (data, end)

    def _about(self, name: bytes, revision: int) -> bytes:
        data = encode(_Revision(revision))
        return b"event: %b\ndata: %b\n%b" % (name, data, self._id % revision)
