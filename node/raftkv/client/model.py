"""Result types. Keys and values are bytes, and durations are seconds.

The revision is a store-wide change counter. An item's ``mod_revision`` is its ETag.
"""

__lazy_modules__ = ["json"]

import json
import warnings
from typing import Any, Literal, override

import msgspec

#: A key or value argument. Text is stored as UTF-8; results are always bytes.
Data = bytes | str
Consistency = Literal["linearizable", "bounded", "local"]
IfMatch = int | Literal["*"]
JsonObject = dict[str, object]

# The lease ID of a key without a lease.
NO_LEASE = "0"


def always_true(result: object, attribute: str) -> bool:
    """Warn that truth-testing ``result`` is meaningless, and return True for compatibility."""
    warnings.warn(
        f"a {type(result).__name__} object is always true; test its .{attribute} instead",
        RuntimeWarning,
        stacklevel=3,
    )
    return True


class Item(msgspec.Struct, frozen=True):
    """A key with its value and metadata."""

    key: bytes
    value: bytes  # empty with keys_only=True
    create_revision: int
    mod_revision: int  # the revision of the key's last change, for `if_match`
    version: int  # 1 on creation, incremented by each write
    revision: int  # the store's revision at the time of the read
    lease: str = NO_LEASE  # the lease's ID, or `NO_LEASE`
    # For bounded and local reads, an upper bound on staleness. None if current or unknown.
    age_seconds: float | None = None

    @property
    def text(self) -> str:
        """The value decoded as UTF-8. Raises UnicodeDecodeError if it is binary."""
        return self.value.decode()

    def json(self) -> Any:  # noqa: ANN401 - as json.loads
        """Parse the value as JSON. Raises ValueError if it is not JSON."""
        try:
            return json.loads(self.value)
        except ValueError as error:
            error.add_note(f"in the value of {self.key!r}")
            raise


class Written(msgspec.Struct, frozen=True):
    """The result of a write: the key's new revision and version."""

    revision: int
    version: int
    prev: Item | None = None  # the previous item, with prev=True


class Deleted(msgspec.Struct, frozen=True):
    """The result of a delete: the number of keys deleted and the store's revision."""

    deleted: int
    revision: int
    prev: Item | None = None  # the previous item, with prev=True

    def __bool__(self) -> bool:
        return always_true(self, "deleted")


class Page(msgspec.Struct, frozen=True):
    """One page of a range."""

    items: tuple[Item, ...]
    prefixes: tuple[bytes, ...]  # common prefixes of the keys that contain the delimiter
    revision: int  # the store's revision, the same on every page
    next_cursor: str | None  # None on the last page

    def __bool__(self) -> bool:
        return always_true(self, "items")


class Change(msgspec.Struct, frozen=True):
    """The result of a long poll. ``item`` is None if the key was deleted at ``revision``."""

    item: Item | None
    revision: int


class Event(msgspec.Struct, frozen=True):
    """A change to one key, as reported by a watch."""

    kind: Literal["put", "delete"]
    key: bytes
    item: Item | None  # None for a delete
    revision: int
    prev: Item | None = None  # the previous item, with prev=True


class LeaseInfo(msgspec.Struct, frozen=True):
    """The state of a lease."""

    id: str
    ttl_seconds: float
    remaining_seconds: float | None = None  # None if not reported
    keys: tuple[bytes, ...] = ()


class LockInfo(msgspec.Struct, frozen=True):
    """The state of a held lock."""

    name: str  # invalid UTF-8 is decoded with surrogateescape
    token: int  # the fencing token, a revision that increases with each new holder
    lease: str  # the lock is released when this lease expires
    ttl_seconds: float
    owner: str = ""
    remaining_seconds: float | None = None  # None if not reported
    waiters: tuple[str, ...] = ()  # waiting owners, in queue order


class Fence(msgspec.Struct, frozen=True, omit_defaults=True, repr_omit_defaults=True):
    """Makes a write fail once the lock ``name`` is no longer held under ``token``.

    A lock's own fence also has the ``epoch`` of its cluster, so that a store that has restarted
    empty cannot mistake the token for one of its own. Comparisons ignore it.
    """

    name: str
    token: int
    epoch: str = ""

    @override
    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Fence):
            return NotImplemented
        return (self.name, self.token) == (other.name, other.token)

    @override
    def __ne__(self, other: object) -> bool:
        return not self == other

    @override
    def __hash__(self) -> int:
        return hash((self.name, self.token))


class Leader(msgspec.Struct, frozen=True):
    """The leader of an election."""

    value: bytes  # what it has published, such as its address
    token: int  # the fencing token of its term

    @property
    def text(self) -> str:
        """The value decoded as UTF-8. Raises UnicodeDecodeError if it is binary."""
        return self.value.decode()


class Member(msgspec.Struct, frozen=True):
    """A cluster member. The optional fields are reported only by the leader."""

    id: str
    name: str
    peer_url: str
    client_url: str
    role: str
    voter: bool
    match_index: int | None = None
    lag_entries: int | None = None
    last_contact_seconds: float | None = None
    rtt_seconds: float | None = None
    healthy: bool | None = None
