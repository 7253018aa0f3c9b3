"""Writes a store as an etcd snapshot, which `etcdutl snapshot restore` reads.

This is the reverse of `raftkv.backup.etcd_snapshot`. The snapshot has no history. It also has no
passwords, because the store does not keep them in a form that etcd could verify. So authentication
is disabled in it: no user could log in.
"""

import math
from collections.abc import Iterator
from typing import BinaryIO, Final

from raftkv.backup import bbolt
from raftkv.backup.etcd_files import append_checksum
from raftkv.kv import records
from raftkv.kv.commands import ETCD_LEASE
from raftkv.kv.engine import EngineReader, Pair, Table
from raftkv.kv.store import Store
from raftkv.kv.users import Permission, Users

# etcd's permission types, by whether they allow reading and writing.
_PERMISSION_TYPES: Final = {(True, False): 0, (False, True): 1, (True, True): 2}


def write(store: Store, file: BinaryIO) -> None:
    """Write the snapshot to an empty file, which must also be open for reading."""
    users, compacted = store.users, _position(store.revision, 0)
    with store.engine.read() as reader:
        buckets = {
            b"key": _keys(reader),
            b"lease": sorted(_leases(reader)),
            # etcd continues at the compacted revision if no key has a later one.
            b"meta": [(b"finishedCompactRev", compacted), (b"scheduledCompactRev", compacted)],
            b"auth": [(b"authRevision", users.revision.to_bytes(8))],
            b"authUsers": sorted(_users(users)),
            b"authRoles": sorted(_roles(users)),
        }
        bbolt.write(file, buckets)
    append_checksum(file)


def _keys(reader: EngineReader) -> Iterator[Pair]:
    """Yield the current version of each key, in the order of revisions."""
    for number, (at, record) in enumerate(reader.scan(Table.REV, b"", None)):
        item = records.decode_item(at, record)
        current = None if item is None else reader.get(Table.CUR, item.key)
        if item is not None and current is not None and records.current_rev_key(current) == at:
            numbers = item.create_revision, item.mod_revision, item.version
            message = _encode(item.key, *numbers, item.value, _lease_id(item.lease))
            yield _position(item.mod_revision, number), message


def _leases(reader: EngineReader) -> Iterator[Pair]:
    for key, record in reader.scan(Table.LEASE, b"", None):
        lease = _lease_id(records.decode_number(key))
        ttl_seconds = math.ceil(records.decode_lease(record).ttl_ms / 1000)
        yield lease.to_bytes(8), _encode(lease, ttl_seconds)


def _users(users: Users) -> Iterator[Pair]:
    for name, user in users.users.items():
        options = _encode(int(not user.proof_digest))  # no_password
        roles = [role.encode() for role in user.roles]
        yield name.encode(), _encode(name.encode(), b"", roles, options)


def _roles(users: Users) -> Iterator[Pair]:
    for name, permissions in users.roles.items():
        yield name.encode(), _encode(name.encode(), [_permission(each) for each in permissions])


def _permission(permission: Permission) -> bytes:
    end = b"\0" if permission.end is None else permission.end
    return _encode(_PERMISSION_TYPES[permission.reads, permission.writes], permission.start, end)


def _position(revision: int, sub_revision: int) -> bytes:
    return revision.to_bytes(8) + b"_" + sub_revision.to_bytes(8)


def _lease_id(lease: int) -> int:
    """Return the ID that etcd's API shows for a lease, as an unsigned number."""
    return (lease ^ ETCD_LEASE or ETCD_LEASE) if lease else 0


def _encode(*fields: int | bytes | list[bytes]) -> bytes:
    """Encode a protobuf message whose fields are numbered from 1. A list is a repeated field."""
    parts = []
    for number, field in enumerate(fields, 1):
        if isinstance(field, int):
            parts += [_varint(number << 3), _varint(field)]
        else:
            for value in field if isinstance(field, list) else [field]:
                parts += [_varint(number << 3 | 2), _varint(len(value)), value]
    return b"".join(parts)


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes((*encoded, number))
