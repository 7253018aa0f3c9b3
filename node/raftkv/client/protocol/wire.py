"""Encoding of HTTP API requests and decoding of responses (docs/http-api.md)."""

import base64
import re
from typing import Final, Literal
from urllib.parse import quote, quote_from_bytes

import msgspec

from raftkv.client.errors import (
    AccessError,
    ClientError,
    CompactedError,
    ConditionFailedError,
    EpochChangedError,
    LockHeldError,
    NotFoundError,
    OutcomeUnknownError,
    RequestFailedError,
    ValuesUnavailableError,
)
from raftkv.client.model import NO_LEASE, Fence, Item, Page
from raftkv.client.protocol.responses import Problem, Response
from raftkv.quantities import to_milliseconds

MESSAGE_PACK: Final = "application/vnd.msgpack"

# A key that can stand in a path as it is, such as "users/ann.json".
_PLAIN_KEY: Final = re.compile(rb"[\w~-][\w.~-]*+(?:/[\w~-][\w.~-]*+)*+")


def key_path(key: bytes) -> str:
    """Return a key's URL path, in base64url if a URL library or proxy might normalize it."""
    if _PLAIN_KEY.fullmatch(key):
        return "/v1/kv/" + key.decode()
    segments = key.split(b"/")
    if b"" in segments or b"." in segments or b".." in segments:
        return "/v1/k/" + base64url(key)
    return "/v1/kv/" + quote_from_bytes(key, safe="/")


def base64url(data: bytes) -> str:
    """Encode bytes for a URL as the nodes do, without padding."""
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode("ascii")


def segment(text: str) -> str:
    """Percent-encode ``text`` as one path segment."""
    return quote(text, safe="", errors="surrogateescape")


def query_bytes(data: bytes) -> str:
    """Percent-encode ``data`` as a query parameter value."""
    return quote_from_bytes(data, safe="")


def duration(seconds: float) -> str:
    """Format a duration as whole milliseconds, at least one."""
    return f"{max(1, to_milliseconds(seconds))}ms"


def fence_header(fence: Fence) -> str:
    """Format the X-RaftKV-Fence header."""
    return f"{segment(fence.name)}:{fence.token}"


def to_text(data: bytes) -> tuple[str, Literal["utf-8", "base64"]]:
    """Encode bytes for JSON, and return the text and the name of its encoding."""
    try:
        return data.decode(), "utf-8"
    except UnicodeDecodeError:
        return base64.b64encode(data).decode("ascii"), "base64"


def to_bytes(text: str, encoding: str) -> bytes:
    """Decode bytes from JSON; the inverse of `to_text`."""
    return base64.b64decode(text) if encoding == "base64" else text.encode()


def to_name(text: str, encoding: str) -> str:
    """Decode a name from JSON. Invalid UTF-8 becomes surrogates, which `segment` restores."""
    return to_bytes(text, encoding).decode(errors="surrogateescape")


def bytes_fields(name: str, data: bytes) -> dict[str, str]:
    """Return the JSON fields for ``data``, omitting the encoding if it is the default."""
    text, encoding = to_text(data)
    return {name: text} if encoding == "utf-8" else {name: text, f"{name}_encoding": encoding}


class ItemBody(msgspec.Struct, frozen=True):
    key: str
    create_revision: int
    mod_revision: int
    version: int
    key_encoding: str = "utf-8"
    value: str = ""
    value_encoding: str = "utf-8"
    lease: str = NO_LEASE

    def item(self, revision: int) -> Item:
        """Convert to an `Item` read at the store revision ``revision``."""
        return Item(
            to_bytes(self.key, self.key_encoding),
            to_bytes(self.value, self.value_encoding),
            self.create_revision,
            self.mod_revision,
            self.version,
            revision,
            self.lease,
        )


#: An item that a write has read: None if the key was missing, and unset if a replay omits it.
ReadItem = ItemBody | msgspec.UnsetType | None


class WrittenBody(msgspec.Struct, frozen=True):
    """The response to a PUT or an append."""

    revision: int
    version: int
    prev: ReadItem = msgspec.UNSET


class DeletedBody(msgspec.Struct, frozen=True):
    deleted: int
    revision: int
    prev: ReadItem = msgspec.UNSET


class CounterBody(msgspec.Struct, frozen=True):
    value: str


class _PageBody(msgspec.Struct, frozen=True):
    revision: int
    # Key, value, create revision, mod revision, version and lease.
    items: list[tuple[bytes, bytes, int, int, int, int]]
    prefixes: tuple[bytes, ...]
    next_cursor: str | None


class CountBody(msgspec.Struct, frozen=True):
    count: int
    revision: int


def decode[Shape](response: Response, shape: type[Shape], *, is_write: bool = False) -> Shape:
    """Decode the body of a successful response, or raise the matching `ClientError`."""
    if response.status in (200, 201, 202):
        try:
            return msgspec.json.decode(response.body, type=shape)
        except msgspec.DecodeError, UnicodeDecodeError:
            pass  # a success status from something other than RaftKV
    raise failure(response, is_write=is_write)


def page_of(response: Response) -> Page:
    """Decode a page of a range, or raise the matching `ClientError`."""
    if response.content_type != MESSAGE_PACK:
        raise failure(response, is_write=False)
    try:
        packed = msgspec.msgpack.decode(response.body, type=_PageBody)
    except ValueError:
        raise failure(response, is_write=False) from None
    revision = packed.revision
    items = [
        Item(
            key, value, created, modified, version, revision, f"{lease:016x}" if lease else NO_LEASE
        )
        for key, value, created, modified, version, lease in packed.items
    ]
    return Page(tuple(items), packed.prefixes, revision, packed.next_cursor)


def decode_line[Shape](line: bytes, decoder: msgspec.json.Decoder[Shape]) -> Shape:
    """Decode one line of a streaming response, or raise `RequestFailedError`."""
    try:
        return decoder.decode(line)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        detail = f"the response contains a malformed line: {error}"
        raise RequestFailedError(detail, status=200, code="foreign_answer") from None


def read_item(body: ReadItem, revision: int) -> Item | None:
    return body.item(revision) if isinstance(body, ItemBody) else None


def values_unavailable(result: object, revision: int) -> ValuesUnavailableError:
    detail = (
        f"the write took effect at revision {revision}, but the response to its retry lacks the"
        " values that it read: the history is compacted, or the node is lagging"
    )
    return ValuesUnavailableError(detail, result=result)


def item_of(key: bytes, response: Response) -> Item:
    """Build an item from a raw value and its headers; raise KeyError if a header is missing."""
    headers = response.headers
    lease, age = headers.get(b"x-raftkv-lease"), headers.get(b"x-raftkv-age-seconds")
    return Item(
        key,
        response.body,
        int(headers[b"x-raftkv-create-revision"]),
        int(headers[b"x-raftkv-mod-revision"]),
        int(headers[b"x-raftkv-version"]),
        int(headers[b"x-raftkv-revision"]),
        NO_LEASE if lease is None else lease.decode(),
        float(age) if age and age.replace(b".", b"", 1).isdigit() else None,
    )


def failure(response: Response, *, is_write: bool) -> ClientError:
    """Return the exception for an unsuccessful response."""
    problem = response.problem()
    if problem is None:
        detail = f"the response (status {response.status}) did not come from a RaftKV node"
        if is_write:
            return OutcomeUnknownError(detail, status=response.status, code="foreign_answer")
        return RequestFailedError(detail, status=response.status, code="foreign_answer")
    if problem.outcome == "unknown" and is_write:
        return OutcomeUnknownError(problem.detail, status=response.status, code=problem.code)
    return _rejection(response, problem)


def _rejection(response: Response, problem: Problem) -> RequestFailedError:
    match response.status:
        case 410 if problem.code == "epoch_changed":
            return EpochChangedError(problem.detail)
        case 410:
            oldest = problem.oldest_revision
            return CompactedError(problem.detail, oldest_revision=oldest, code=problem.code)
        case 412:
            tag = response.headers.get(b"etag")
            mod_revision = None if tag is None else int(tag.strip(b'"').removesuffix(b"-j"))
            return ConditionFailedError(
                problem.detail, mod_revision=mod_revision, code=problem.code
            )
        case _:
            pass
    kinds: dict[int, type[RequestFailedError]] = {
        401: AccessError,
        403: AccessError,
        404: NotFoundError,
    }
    kind = kinds.get(response.status, RequestFailedError)
    if response.status == 409 and problem.code == "lock_held":
        kind = LockHeldError
    return kind(problem.detail, status=response.status, code=problem.code, outcome=problem.outcome)
