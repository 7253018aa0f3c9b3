"""The Idempotency-Key and X-RaftKV-Fence headers, which wrap the command of a write.

    guards = parse_guards(request.headers)
    request.must_be_allowed(WriteKey(key), *guards.accesses)
    ... after reading the body:
    command = guards.wrap(command, request, body)

Both are evaluated when the command is applied, so concurrent retries get a single outcome.
"""

import re
from collections.abc import Sequence
from hashlib import blake2b
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from multidict import istr

from raftkv.kv.commands import Fenceable, Fenced, LockCommand, Once, ScopedOnce
from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.server.auth.access import Caller, ReadKey
from raftkv.server.problems import BAD_HEADER, Refused
from raftkv.server.web.calls import Headers, Request

# The minimum time for which a result can be replayed; log time never runs ahead of real time. The
# API promises ten minutes, and log time may lag by a tick when the record is written.
IDEMPOTENCY_KEEP_MS: Final = 10 * 60 * 1000 + 1000

#: The guard headers. Lock requests accept only the first; all other writes accept both.
GUARDS: Final = ("Idempotency-Key", "X-RaftKV-Fence")
_FENCE: Final = istr("X-RaftKV-Fence")
_IDEMPOTENCY_KEY: Final = istr("Idempotency-Key")
_IF_MATCH: Final = istr("If-Match")
_IF_NONE_MATCH: Final = istr("If-None-Match")

_VISIBLE: Final = re.compile(r"[\x21-\x7e]{1,128}")
_NAME: Final = re.compile(r"(?:[\x21-\x24\x26-\x7e]|%[0-9A-Fa-f]{2})++")
_TOKEN: Final = re.compile(r"[1-9][0-9]{0,18}", re.ASCII)


class Guards(NamedTuple):
    """The parsed guard headers of a write."""

    idempotency_key: bytes | None = None
    fence: tuple[bytes, int] | None = None  # name and fencing token of a lock

    @property
    def accesses(self) -> tuple[ReadKey, ...]:
        """The read access that a fence requires, because it reveals whether the lock is held."""
        return () if self.fence is None else (ReadKey(self.fence[0]),)

    def wrap[Write: Fenceable | LockCommand](
        self, command: Write, request: Request, body: bytes
    ) -> Write | Fenced | Once:
        """Wrap ``command`` in the requested guards."""
        inner: Write | Fenced = command
        if self.fence is not None:
            assert isinstance(command, Fenceable), "refused by parse_guards"
            inner = Fenced(*self.fence, command)
        if self.idempotency_key is None:
            return inner
        digest = fingerprint(request, body)
        return once(inner, self.idempotency_key, digest, request)


def once(
    command: Fenceable | LockCommand | Fenced, key: bytes, digest: bytes, caller: Caller
) -> Once:
    """Wrap ``command`` in an idempotency key. ``digest`` is the request's fingerprint."""
    if scope := scope_of(caller):
        return ScopedOnce(key, digest, IDEMPOTENCY_KEEP_MS, command, _hash(str(caller.who)), scope)
    return Once(key, digest, IDEMPOTENCY_KEEP_MS, command)


#: The guards of a write that has neither header, which is the common case.
UNGUARDED: Final = Guards()


def parse_guards(headers: Headers, *, is_lock_call: bool = False) -> Guards:
    """Parse the guard headers. Lock requests do not accept a fence."""
    key, fence = headers.get(_IDEMPOTENCY_KEY), headers.get(_FENCE)
    if key is None and fence is None:
        return UNGUARDED
    if fence is not None and is_lock_call:
        raise Refused(BAD_HEADER, f"lock requests do not accept {_FENCE}")
    return Guards(
        None if key is None else _idempotency_key(headers.getall(_IDEMPOTENCY_KEY, [])),
        None if fence is None else _fence(headers.getall(_FENCE, [])),
    )


def refuse_guards(headers: Headers) -> None:
    """Reject guards on a call that does not go through the log, and so cannot honor them."""
    for name in (_IDEMPOTENCY_KEY, _FENCE):
        if headers.get(name) is not None:
            raise Refused(BAD_HEADER, f"this call does not accept {name}")


def scope_of(caller: Caller) -> bytes:
    """Return the scope of the caller's idempotency keys (see `raftkv.kv.idempotency`).

    It is empty for an anonymous caller.
    """
    if caller.identify is None or caller.who is None:
        return b""
    principal = caller.identify()
    if principal.is_static_token:
        return _hash(str(sorted({(int(each.role), each.prefix) for each in principal.grants})))
    return _hash(str(caller.who))


def _hash(text: str) -> bytes:
    return blake2b(text.encode("utf-8", "surrogatepass"), digest_size=16).digest()


def fingerprint(request: Request, body: bytes) -> bytes:
    """Hash the parts of a request that can affect its outcome into 16 bytes."""
    headers = request.headers
    conditions = [
        ",".join(headers.getall(name, [])).encode("utf-8", "surrogateescape")
        for name in (_IF_MATCH, _IF_NONE_MATCH, _FENCE)
    ]
    return fingerprint_of(request.method.encode(), request.target.encode(), body, conditions)


def fingerprint_of(
    method: bytes, target: bytes, body: bytes, conditions: Sequence[bytes] = (b"", b"", b"")
) -> bytes:
    # Each part follows its length, so that different requests cannot produce the same input.
    start = b"".join([len(part).to_bytes(8) + part for part in (*conditions, method, target)])
    digest = blake2b(start + len(body).to_bytes(8), digest_size=16)
    digest.update(body)
    return digest.digest()


def _idempotency_key(lines: Sequence[str]) -> bytes:
    if len(lines) != 1 or _VISIBLE.fullmatch(lines[0]) is None:
        detail = f"{_IDEMPOTENCY_KEY} must be given once, with 1 to 128 visible ASCII characters"
        raise Refused(BAD_HEADER, detail)
    return lines[0].encode("ascii")


def _fence(lines: Sequence[str]) -> tuple[bytes, int]:
    name, _, token = lines[0].rpartition(":")
    is_valid = len(lines) == 1 and _NAME.fullmatch(name) and _TOKEN.fullmatch(token)
    key = unquote_to_bytes(name) if is_valid else b""
    if not (1 <= len(key) <= KEY_BYTES_MAX and int(token) < 2**63):
        detail = (
            f"{_FENCE} must be given once, as <name>:<token>: the percent-encoded name of a lock "
            "and its fencing token"
        )
        raise Refused(BAD_HEADER, detail)
    return key, int(token)
