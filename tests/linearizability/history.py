"""Histories of client operations, which are the input of the checkers.

A history is a list of `Operation`, one per request. It is stored as JSON lines, so that a failed
run can be inspected, minimized and kept. Values are text: a recorder decodes bytes as Latin-1,
which is one-to-one.

All times must come from one monotonic clock, read just before a request is sent and just after its
response arrives. A wider interval only weakens the check, but a narrower one is wrong.
"""

from collections.abc import Iterable
from enum import StrEnum
from pathlib import Path

import msgspec


class OpKind(StrEnum):
    PUT = "put"
    GET = "get"
    DELETE = "delete"
    APPEND = "append"
    CAS = "cas"  # a put under a precondition on the key's mod revision


class Certainty(StrEnum):
    """What the client may conclude about its request."""

    KNOWN = "known"  # it took effect between its call and its return
    NOT_COMMITTED = "not_committed"  # it did not take effect and never will
    UNKNOWN = "unknown"  # it may take effect at any time after its call, or never


class Operation(msgspec.Struct, frozen=True, omit_defaults=True):
    """One request and its response. Fields that the response did not include are None.

    ``existed`` says whether the key existed just before (201 or 200 for a write, 200 or 404 for a
    read, the count for a delete). ``mod_revision`` is the key's, as reported by a read or a failed
    precondition, and 0 for a missing key. ``revision`` is the one that a write took, or else the
    store's revision at the time of the response.
    """

    client: int
    key: str
    kind: OpKind
    call_ns: int
    return_ns: int | None = None  # None unless the certainty is KNOWN
    certainty: Certainty = Certainty.KNOWN
    argument: str = ""  # the value to store, or the suffix to append
    expected_revision: int = 0  # for a CAS; 0 means that the key must not exist
    succeeded: bool = True  # False if the precondition of a CAS failed
    existed: bool | None = None
    value: str | None = None  # set if a GET found the key
    mod_revision: int | None = None
    revision: int | None = None

    @property
    def is_effective_write(self) -> bool:
        """Whether it is known to have changed the key, and so to have taken a revision."""
        match self.kind:
            case OpKind.GET:
                return False
            case OpKind.DELETE:
                return self.certainty is Certainty.KNOWN and self.existed is True
            case _:
                return self.certainty is Certainty.KNOWN and self.succeeded


def describe(operation: Operation, origin_ns: int = 0) -> str:
    """Format the operation, with times in milliseconds after ``origin_ns``."""
    asked = operation.kind.value
    if operation.kind is OpKind.CAS:
        asked += f" if @{operation.expected_revision}"
    if operation.kind not in (OpKind.GET, OpKind.DELETE):
        asked += f" {_shorten(operation.argument)}"
    return (
        f"client {operation.client:<3} "
        f"{_milliseconds(operation.call_ns, origin_ns)} .. "
        f"{_milliseconds(operation.return_ns, origin_ns)}  "
        f"{operation.key} {asked} -> {_describe_answer(operation)}"
    )


def write_history(path: Path, history: Iterable[Operation]) -> None:
    """Write one operation per line, in the given order."""
    encoder = msgspec.json.Encoder()
    path.write_bytes(b"".join(encoder.encode(operation) + b"\n" for operation in history))


def read_history(path: Path) -> list[Operation]:
    """Read a file from `write_history`. Raise ``msgspec.DecodeError`` if it is malformed."""
    decoder = msgspec.json.Decoder(Operation)
    return [decoder.decode(line) for line in path.read_bytes().splitlines() if line]


def _describe_answer(operation: Operation) -> str:
    if operation.certainty is not Certainty.KNOWN:
        return operation.certainty.value
    said = ["ok" if operation.succeeded else "condition failed"]
    if operation.kind is OpKind.GET:
        said = ["absent" if operation.value is None else _shorten(operation.value)]
    if operation.existed is not None and operation.kind is not OpKind.GET:
        said.append("existed" if operation.existed else "new")
    if operation.mod_revision is not None:
        said.append(f"mod @{operation.mod_revision}")
    if operation.revision is not None:
        said.append(f"@{operation.revision}")
    return " ".join(said)


def _shorten(text: str) -> str:
    return repr(text) if len(text) <= 40 else f"{text[:12]!r}..{text[-24:]!r}({len(text)})"


def _milliseconds(time_ns: int | None, origin_ns: int) -> str:
    return f"{'open':>10}" if time_ns is None else f"{(time_ns - origin_ns) / 1e6:10.3f}"
