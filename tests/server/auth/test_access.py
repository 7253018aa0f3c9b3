"""Roles, prefixes and range boundaries of grants."""

import pytest

from raftkv.server.auth.access import (
    Access,
    AccessRole,
    Admin,
    AnyRole,
    CreateLease,
    Grant,
    ReadKey,
    ReadLease,
    ReadRange,
    WriteKey,
    WriteLease,
    WriteRange,
    allows,
)

READ_A = Grant(AccessRole.READ, b"a/")
WRITE_A = Grant(AccessRole.WRITE, b"a/")
WRITE_ALL = Grant(AccessRole.WRITE)
ADMIN = Grant(AccessRole.ADMIN)


@pytest.mark.parametrize(
    ("grants", "access", "is_allowed"),
    [
        ((READ_A,), ReadKey(b"a/1"), True),
        ((READ_A,), ReadKey(b"a/"), True),
        ((READ_A,), ReadKey(b"a"), False),
        ((READ_A,), ReadKey(b"b/1"), False),
        ((READ_A,), WriteKey(b"a/1"), False),
        ((WRITE_A,), WriteKey(b"a/1"), True),
        ((WRITE_A,), ReadKey(b"a/1"), True),
        ((WRITE_A,), WriteKey(b"A/1"), False),
        ((WRITE_ALL,), WriteKey(b"\x00"), True),
        ((WRITE_ALL,), Admin(), False),
        ((WRITE_A,), AnyRole(), True),
        ((READ_A,), AnyRole(), True),
        ((), AnyRole(), False),
        ((), ReadKey(b"a"), False),
        ((ADMIN,), Admin(), True),
        ((ADMIN,), WriteRange(b"", None), True),
        # The whole range must lie within the prefix.
        ((READ_A,), ReadRange(b"a/", b"a0"), True),
        ((READ_A,), ReadRange(b"a/1", b"a/2"), True),
        ((READ_A,), ReadRange(b"a/", b"a1"), False),
        ((READ_A,), ReadRange(b"a/", b"a0\x00"), False),
        ((READ_A,), ReadRange(b"a.", b"a/2"), False),
        ((READ_A,), ReadRange(b"a/", None), False),
        ((READ_A,), ReadRange(b"", None), False),
        ((READ_A,), WriteRange(b"a/1", b"a/2"), False),
        ((WRITE_A,), WriteRange(b"a/", b"a0"), True),
        ((WRITE_A,), WriteRange(b"a/", b"a1"), False),
        ((WRITE_ALL,), ReadRange(b"", None), True),
        ((Grant(AccessRole.READ, b"\xff"),), ReadRange(b"\xff", None), True),
        ((Grant(AccessRole.READ, b"a\xff"),), ReadRange(b"a\xff", b"b"), True),
        ((Grant(AccessRole.READ, b"a\xff"),), ReadRange(b"a\xff", b"b\x00"), False),
        # With several grants, each key may match any of them, but a range must fit into one.
        ((READ_A, Grant(AccessRole.WRITE, b"b/")), WriteKey(b"b/1"), True),
        ((READ_A, Grant(AccessRole.WRITE, b"b/")), WriteKey(b"a/1"), False),
        ((READ_A, Grant(AccessRole.READ, b"a0")), ReadRange(b"a/", b"a1"), False),
        # Access to a lease is access to its keys.
        ((READ_A,), CreateLease(), False),
        ((WRITE_A,), CreateLease(), True),
        ((READ_A,), ReadLease((b"a/1", b"a/2")), True),
        ((READ_A,), ReadLease((b"a/1", b"b/1")), False),
        ((READ_A,), ReadLease(()), True),
        ((READ_A,), WriteLease((b"a/1",)), False),
        ((READ_A,), WriteLease(()), False),
        ((WRITE_A,), WriteLease((b"a/1",)), True),
        ((WRITE_A,), WriteLease((b"a/1", b"b/1")), False),
        ((WRITE_A, Grant(AccessRole.WRITE, b"b/")), WriteLease((b"a/1", b"b/1")), True),
        ((WRITE_A, Grant(AccessRole.READ, b"b/")), WriteLease((b"a/1", b"b/1")), False),
    ],
)
def test_grants(grants: tuple[Grant, ...], access: Access, is_allowed: bool) -> None:
    assert allows(grants, access) is is_allowed
