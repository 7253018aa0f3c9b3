"""Imports a snapshot of etcd 3.4 to 3.7: keys with their history, leases, users and roles.

The history lets watchers resume where they were. The database's values are protobuf messages, whose
field numbers come from etcd's `mvccpb`, `leasepb` and `authpb`. Input that is damaged or cannot be
stored raises `ValueError`.
"""

import hashlib
import os
from collections.abc import Iterator
from itertools import chain, islice
from pathlib import Path
from typing import Any, BinaryIO, Final

from msgspec.structs import replace

from raftkv.backup import bbolt, etcd_files
from raftkv.kv import records
from raftkv.kv.commands import ETCD_LEASE, NEGATIVE_LEASE_MIN
from raftkv.kv.engine import KEY_BYTES_MAX, Engine, EngineWriter, Table
from raftkv.kv.history import item_of
from raftkv.kv.records import Lease, Meta
from raftkv.kv.users import Permission, User, Users, encode_users, user_of_bcrypt_hash

_BATCH_RECORDS: Final = 1000
_BATCH_BYTES: Final = 4 << 20
# Keys in etcd's "key" bucket: revision (8 bytes), "_", sub-revision (8), and "t" for a deletion.
_REVISION_KEY_BYTES: Final = 17
_LEASE_KEYS_MAX: Final = 0xFFFF  # stored in the record, but without effect in a restored cluster
_VALUE_BYTES_MAX: Final = 16 << 20
_COMPACTIONS: Final = (b"scheduledCompactRev", b"finishedCompactRev")
_READ: Final = 0
_WRITE: Final = 1


def load(file: BinaryIO, engine: Engine, scratch: Path | None = None) -> None:
    """Verify a snapshot and write its state into an empty engine.

    A compressed or remote file is first copied to the directory ``scratch``.
    """
    with etcd_files.verified(file, scratch) as snapshot:
        _load(bbolt.Database(snapshot), engine)


def _load(database: bbolt.Database, engine: Engine) -> None:
    if b"key" not in database:
        raise ValueError("this bbolt file is not an etcd database")
    try:
        importer = _Importer(engine, database)
        importer.copy_keys()
        meta = importer.copy_leases()
        users = _read_users(database)
    except TypeError, IndexError:
        raise ValueError("the etcd snapshot holds a malformed record") from None
    with engine.write() as writer:
        writer.put(Table.META, records.META_KEY, records.encode_meta(meta))
        if users.users or users.roles:
            writer.put(Table.META, records.USERS_KEY, encode_users(users))


class _Importer:
    """Replays etcd's history into the store's tables (see `raftkv.kv.history`)."""

    def __init__(self, engine: Engine, database: bbolt.Database) -> None:
        self._engine = engine
        self._database = database
        self._revision = 0
        self._sub_revision = 0
        # A compaction that was only scheduled may have removed records too.
        meta = dict(database.items(b"meta"))
        self._compacted = max(int.from_bytes(meta.get(name, b"")[:8]) for name in _COMPACTIONS)
        self._oldest_complete = self._compacted  # from here on, the history lacks nothing
        self._key_count = 0
        self._logical_bytes = 0
        # Unsupported keys, indexed by hash. They are an error only if they are never deleted.
        self._rejected: dict[bytes, str] = {}
        self._ttls = {
            _lease_id(int.from_bytes(key, "big")): _decode(value).get(2, 0) * 1000
            for key, value in database.items(b"lease")
        }
        self._key_counts = dict.fromkeys(self._ttls, 0)
        self._without_lease: set[bytes] = set()  # existing keys whose lease does not exist

    def copy_keys(self) -> None:
        history = self._database.items(b"key")
        for first in history:
            with self._engine.write() as writer:
                size_bytes = 0
                for position, value in chain([first], islice(history, _BATCH_RECORDS)):
                    self._apply(writer, position, _decode(value))
                    size_bytes += len(value)
                    if size_bytes > _BATCH_BYTES:
                        break
        if self._rejected:
            raise ValueError(
                f"{len(self._rejected)} of the snapshot's keys cannot be stored, such as "
                f"{next(iter(self._rejected.values()))}. Change them in etcd first"
            )
        for key in self._without_lease:  # like etcd, keep such a key
            with self._engine.write() as writer:
                _clear_lease(writer, key)

    def copy_leases(self) -> Meta:
        """Write the leases, and return the store's totals."""
        # Compaction may have removed the records of the last revisions. etcd starts at 1.
        revision = max(self._revision, self._compacted, 1)
        leases = iter(self._ttls.items())
        while batch := list(islice(leases, _BATCH_RECORDS)):
            with self._engine.write() as writer:
                for lease, ttl_ms in batch:
                    count = self._key_counts[lease]
                    _check_lease(lease, revision)
                    record = records.encode_lease(Lease(ttl_ms, ttl_ms, _LEASE_KEYS_MAX, count))
                    self._put(writer, Table.LEASE, records.encode_number(lease), record)
                    self._put(writer, Table.DEADLINE, records.deadline_key(ttl_ms, lease), b"")
        return Meta(
            revision=revision,
            compacted_revision=self._oldest_complete,
            key_count=self._key_count,
            logical_bytes=self._logical_bytes,
            lease_count=len(self._ttls),
        )

    def _apply(self, writer: EngineWriter, position: bytes, fields: dict[int, Any]) -> None:
        revision, key, value = (
            int.from_bytes(position[:8], "big"),
            fields.get(1),
            fields.get(5, b""),
        )
        if revision != self._revision:
            self._revision, self._sub_revision = revision, 0
        if not key:  # `etcdutl snapshot restore --bump-revision` writes such a record
            return
        if self._rejected and self._rejected.pop(hashlib.sha256(key).digest(), ""):
            self._oldest_complete = max(self._oldest_complete, revision)
        is_deletion = len(position) > _REVISION_KEY_BYTES
        if not is_deletion and (reason := self._reject(key, value)) is not None:
            self._rejected[hashlib.sha256(key).digest()] = f"{key[:60]!r} ({reason})"
            return
        if len(key) > KEY_BYTES_MAX:
            return
        at = records.rev_key(revision, self._sub_revision)
        self._sub_revision += 1
        if is_deletion:
            if writer.get(Table.CUR, key) is None:
                # etcd keeps a deletion at its compacted revision, but not the deleted value. A
                # watch finds deletions through their values, so it would silently miss this one.
                self._oldest_complete = max(self._oldest_complete, revision + 1)
            record = records.encode_tombstone(key)
            self._supersede(writer, key, Table.DELETED, at)
            writer.delete(Table.CUR, (key,))
        else:
            lease = _lease_id(fields.get(6, 0))
            metadata = fields.get(2, 0), fields.get(4, 0), lease
            record = records.encode_stored(key, value, *metadata)
            self._supersede(writer, key, Table.REPLACED, at)
            writer.put(Table.CUR, key, records.encode_current(at, *metadata))
            self._key_count += 1
            if lease in self._ttls:
                self._put(writer, Table.ATTACHED, records.encode_number(lease) + at, key)
                self._key_counts[lease] += 1
            elif lease:
                self._without_lease.add(key)
        writer.append(Table.REV, [(at, record)])
        self._logical_bytes += len(at) + len(record)

    def _reject(self, key: bytes, value: bytes) -> str | None:
        if len(key) > KEY_BYTES_MAX:
            return f"a key of {len(key)} bytes; the limit is {KEY_BYTES_MAX}"
        if len(value) > _VALUE_BYTES_MAX:
            return f"a value of {len(value)} bytes; the limit is {_VALUE_BYTES_MAX}"
        return None

    def _supersede(self, writer: EngineWriter, key: bytes, table: Table, at: bytes) -> None:
        """File the key's current record, if it has one, in the history ``table``."""
        if (data := writer.get(Table.CUR, key)) is None:
            return
        writer.put(table, records.history_key(key, at), data)
        current = records.decode_current(data)
        if current.lease in self._ttls:
            self._delete(
                writer, Table.ATTACHED, records.encode_number(current.lease) + current.rev_key
            )
            self._key_counts[current.lease] -= 1
        self._without_lease.discard(key)
        self._key_count -= 1

    def _put(self, writer: EngineWriter, table: Table, key: bytes, value: bytes) -> None:
        writer.put(table, key, value)
        self._logical_bytes += len(key) + len(value)

    def _delete(self, writer: EngineWriter, table: Table, key: bytes) -> None:
        self._logical_bytes -= len(key) + len(writer.get(table, key) or b"")
        writer.delete(table, (key,))


def _clear_lease(writer: EngineWriter, key: bytes) -> None:
    data = writer.get(Table.CUR, key)
    assert data is not None
    current = records.decode_current(data)
    at, metadata = current.rev_key, (current.create_revision, current.version, 0)
    value = item_of(writer, data).value
    writer.put(Table.CUR, key, records.encode_current(at, *metadata))
    writer.put(Table.REV, at, records.encode_stored(key, value, *metadata))


def _check_lease(lease: int, revision: int) -> None:
    """Refuse an ID that the new cluster could issue again.

    The ID of an HTTP lease is the revision that created it, so those that `raftkv to-etcd` wrote
    are at most the snapshot's ``revision``.
    """
    name = f"lease {lease - ETCD_LEASE:x}"
    if revision < lease < NEGATIVE_LEASE_MIN:
        raise ValueError(f"{name} has an ID that is reserved for leases of the HTTP API")


def _read_users(database: bbolt.Database) -> Users:
    auth = dict(database.items(b"auth"))
    users, roles = {}, {}
    for name, value in database.items(b"authUsers"):
        names = tuple(role.decode() for number, role in _fields(value) if number == 3)
        fields = _decode(value)
        hashed, has_no_password = fields.get(2), _decode(fields.get(4, b"")).get(1)
        # An empty password only disables the login until another is set: no proof has this digest.
        user = User() if has_no_password else User((), os.urandom(16), os.urandom(32))
        try:
            user = user_of_bcrypt_hash(hashed, os.urandom(16)) if hashed else user
        except ValueError as error:
            raise ValueError(f"the password of user {name!r} cannot be stored: {error}") from None
        users[name.decode()] = replace(user, roles=names)
    for name, value in database.items(b"authRoles"):
        permissions = (_decode(each) for number, each in _fields(value) if number == 2)
        roles[name.decode()] = tuple(map(_permission, permissions))
    revision = int.from_bytes(auth.get(b"authRevision", b""), "big")
    return Users(max(revision, 2), auth.get(b"authEnabled") == b"\x01", users, roles)


def _permission(fields: dict[int, Any]) -> Permission:
    kind, end = fields.get(1, _READ), fields.get(3, b"")
    return Permission(
        fields.get(2, b""), None if end == b"\0" else end, kind != _WRITE, kind != _READ
    )


def _lease_id(unsigned: int) -> int:
    """Convert an etcd lease ID to a store lease ID, in the same way as the etcd API."""
    return (unsigned ^ ETCD_LEASE or ETCD_LEASE) if unsigned else 0


def _decode(message: bytes) -> dict[int, Any]:
    return dict(_fields(message))


def _fields(message: bytes) -> Iterator[tuple[int, Any]]:
    """Yield the numbers and values of a protobuf message's fields: integers or bytes."""
    at = 0
    while at < len(message):
        tag, at = _varint(message, at)
        number, at = _varint(message, at)
        if tag & 7 == 0:
            yield tag >> 3, number
        elif tag & 7 == 2 and at + number <= len(message):
            yield tag >> 3, message[at : at + number]
            at += number
        else:
            raise ValueError("the etcd snapshot holds a malformed record")


def _varint(data: bytes, at: int) -> tuple[int, int]:
    number = shift = 0
    while data[at] & 0x80 and shift < 63:
        number |= (data[at] & 0x7F) << shift
        at, shift = at + 1, shift + 7
    return number | data[at] << shift, at + 1
