"""What the headers of a write wrap around its command: Idempotency-Key and X-RaftKV-Fence. Pure.

    guards = parse_guards(request.headers)
    request.must_be_allowed(WriteKey(key), *guards.accesses)
    ... once the body is there:
    command = guards.wrap(command, request, body)

Whether a fence still holds, and whether a key was used before, is decided when the command is
applied: so retries that come at the same time get one outcome.
"""

import re
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Final, NamedTuple, TypeVar
from urllib.parse import unquote_to_bytes

from multidict import istr

from raftkv.kv.commands import Fenceable, Fenced, LockCommand, Once
from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.server.api.problems import BAD_HEADER, Refused
from raftkv.server.auth.access import ReadKey
from raftkv.server.http.calls import Headers, Request

# An outcome can be replayed for at least so long: log time never runs ahead of real time.
# Ten minutes are promised, and log time may lag by a tick when a record is made.
IDEMPOTENCY_KEEP_MS: Final = 10 * 60 * 1000 + 1000

#: Of all writes, but for calls about a lock itself, which take the first alone.
GUARDS: Final = ("Idempotency-Key", "X-RaftKV-Fence")
_FENCE: Final = istr("X-RaftKV-Fence")
_IDEMPOTENCY_KEY: Final = istr("Idempotency-Key")
_IF_MATCH: Final = istr("If-Match")
_IF_NONE_MATCH: Final = istr("If-None-Match")

_VISIBLE: Final = re.compile(r"[\x21-\x7e]{1,128}")
_NAME: Final = re.compile(r"(?:[\x21-\x24\x26-\x7e]|%[0-9A-Fa-f]{2}){1,1533}")
_TOKEN: Final = re.compile(r"[1-9][0-9]{0,18}", re.ASCII)

Write = TypeVar("Write", bound=Fenceable | LockCommand)


class Guards(NamedTuple):
    """What was asked besides the write itself."""

    idempotency_key: bytes | None = None
    fence: tuple[bytes, int] | None = None  # name and fencing token of a lock

    @property
    def accesses(self) -> tuple[ReadKey, ...]:
        """A fence tells whether a lock is held, so its name must be within what may be read."""
        return () if self.fence is None else (ReadKey(self.fence[0]),)

    def wrap(self, command: Write, request: Request, body: bytes) -> Write | Fenced | Once:
        """``command`` inside what is asked for."""
        inner: Write | Fenced = command
        if self.fence is not None:
            assert isinstance(command, Fenceable), "refused by parse_guards"
            inner = Fenced(*self.fence, command)
        if self.idempotency_key is None:
            return inner
        once = fingerprint(request, body)
        return Once(self.idempotency_key, once, IDEMPOTENCY_KEEP_MS, inner)


#: As for most writes.
UNGUARDED: Final = Guards()


def parse_guards(headers: Headers, *, is_of_lock: bool = False) -> Guards:
    """What guards a write. A call about a lock itself takes no fence."""
    key, fence = headers.get(_IDEMPOTENCY_KEY), headers.get(_FENCE)
    if key is None and fence is None:
        return UNGUARDED
    if fence is not None and is_of_lock:
        raise Refused(BAD_HEADER, f"a call about a lock takes no {_FENCE}")
    return Guards(
        None if key is None else _idempotency_key(headers.getall(_IDEMPOTENCY_KEY, [])),
        None if fence is None else _fence(headers.getall(_FENCE, [])),
    )


def refuse_guards(headers: Headers) -> None:
    """Refuse the headers on a call that is no command: heeding them would be a broken promise."""
    for name in (_IDEMPOTENCY_KEY, _FENCE):
        if headers.get(name) is not None:
            raise Refused(BAD_HEADER, f"this call takes no {name}")


def fingerprint(request: Request, body: bytes) -> bytes:
    """16 bytes that tell one request from another, but for headers that change no outcome."""
    digest = blake2b(digest_size=16)
    headers = request.headers
    for name in (_IF_MATCH, _IF_NONE_MATCH, _FENCE):
        lines = ",".join(headers.getall(name, []))
        _add(digest.update, lines.encode("utf-8", "surrogateescape"))
    for part in (request.method.encode(), request.target.encode(), body):
        _add(digest.update, part)
    return digest.digest()


def _add(update: Callable[[bytes], None], part: bytes) -> None:
    """Each part behind its length, or two requests could be one row of bytes."""
    update(len(part).to_bytes(8, "big"))
    update(part)


def _idempotency_key(lines: Sequence[str]) -> bytes:
    if len(lines) != 1 or _VISIBLE.fullmatch(lines[0]) is None:
        detail = f"{_IDEMPOTENCY_KEY} is given once and has 1 to 128 visible ASCII characters"
        raise Refused(BAD_HEADER, detail)
    return lines[0].encode("ascii")


def _fence(lines: Sequence[str]) -> tuple[bytes, int]:
    name, _, token = lines[0].rpartition(":")
    is_good = len(lines) == 1 and _NAME.fullmatch(name) and _TOKEN.fullmatch(token)
    key = unquote_to_bytes(name) if is_good else b""
    if not (1 <= len(key) <= KEY_BYTES_MAX and int(token) < 2**63):
        detail = (
            f"{_FENCE} is given once, as <name>:<token>: the name of a lock, percent-encoded, "
            "and its fencing token"
        )
        raise Refused(BAD_HEADER, detail)
    return key, int(token)
