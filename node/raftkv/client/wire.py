"""Encoding of HTTP API requests and decoding of responses (docs/http-api.md)."""

import base64
from collections.abc import Mapping
from typing import Literal, TypeVar
from urllib.parse import quote, quote_from_bytes

import msgspec
from yarl import URL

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
)
from raftkv.client.model import NO_LEASE, Fence, Item
from raftkv.quantities import parse_seconds

Shape = TypeVar("Shape")


def parse_endpoint(text: str, scheme: str = "http") -> URL:
    """Parse "http://host:port" or "host:port", which gets ``scheme``, or raise ValueError."""
    try:
        url = URL(text if "://" in text else f"{scheme}://{text}")
    except ValueError:
        url = URL()
    if url.scheme not in ("http", "https") or not url.host or url.path not in ("", "/"):
        raise ValueError(f"{text!r} is not an endpoint such as http://127.0.0.1:7400")
    return url


def key_path(key: bytes) -> str:
    """Return a key's URL path, in base64url if a URL library or proxy might normalize it."""
    segments = key.split(b"/")
    if b"" in segments or b"." in segments or b".." in segments:
        return "/v1/k/" + base64.urlsafe_b64encode(key).rstrip(b"=").decode("ascii")
    return "/v1/kv/" + quote_from_bytes(key, safe="/")


def segment(text: str) -> str:
    """Percent-encode ``text`` as one path segment."""
    return quote(text, safe="", errors="surrogateescape")


def query_bytes(data: bytes) -> str:
    """Percent-encode ``data`` as a query parameter value."""
    return quote_from_bytes(data, safe="")


def duration(seconds: float) -> str:
    """Format a duration as whole milliseconds, at least one."""
    return f"{max(1, round(seconds * 1000))}ms"


def parse_duration(text: str) -> float:
    """Parse a duration from the API, such as "1500ms", into seconds."""
    return parse_seconds(text)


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


class Problem(msgspec.Struct, frozen=True):
    """The body of an error response."""

    detail: str
    code: str
    retryable: bool
    outcome: Literal["not_committed", "committed", "unknown"]
    oldest_revision: int = 0  # set with status 410


class Response(msgspec.Struct, frozen=True):
    """A fully read HTTP response."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    def problem(self) -> Problem | None:
        """Parse the error body; return None if it did not come from a RaftKV node."""
        try:
            return msgspec.json.decode(self.body, type=Problem)
        except (msgspec.DecodeError, UnicodeDecodeError):
            return None

    def revision(self) -> int:
        """Return the store revision from the headers, or 0."""
        text = self.headers.get("X-RaftKV-Revision", "")
        return int(text) if text.isascii() and text.isdigit() else 0

    def retry_after_seconds(self) -> float:
        """Return Retry-After if it is given in seconds, or 0."""
        text = self.headers.get("Retry-After", "")
        return float(text) if text.isascii() and text.isdigit() else 0.0


Answer = Response  # former name, kept for compatibility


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


class WrittenBody(msgspec.Struct, frozen=True):
    """The response to a PUT or an append."""

    revision: int
    version: int
    prev: ItemBody | None = None


class DeletedBody(msgspec.Struct, frozen=True):
    deleted: int
    revision: int
    prev: ItemBody | None = None


class CounterBody(msgspec.Struct, frozen=True):
    value: str


class PrefixBody(msgspec.Struct, frozen=True):
    """A common prefix of keys that were collapsed at the delimiter."""

    prefix: str
    prefix_encoding: str = "utf-8"

    def data(self) -> bytes:
        return to_bytes(self.prefix, self.prefix_encoding)


class PageBody(msgspec.Struct, frozen=True):
    revision: int
    items: tuple[ItemBody, ...]
    prefixes: tuple[PrefixBody, ...]
    next_cursor: str | None


class CountBody(msgspec.Struct, frozen=True):
    count: int
    revision: int


def decode(answer: Response, shape: type[Shape], *, is_write: bool = False) -> Shape:
    """Decode the body of a successful response, or raise the matching `ClientError`."""
    if answer.status in (200, 201, 202):
        try:
            return msgspec.json.decode(answer.body, type=shape)
        except (msgspec.DecodeError, UnicodeDecodeError):
            pass  # a success status from something other than RaftKV
    raise failure(answer, is_write=is_write)


def decode_line(line: bytes, shape: type[Shape]) -> Shape:
    """Decode one line of a streaming response, or raise `RequestFailedError`."""
    try:
        return msgspec.json.decode(line, type=shape)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        detail = f"the response contains a malformed line: {error}"
        raise RequestFailedError(detail, status=200, code="foreign_answer") from None


def prev_item(body: ItemBody | None, revision: int) -> Item | None:
    return None if body is None else body.item(revision)


def item_of(key: bytes, answer: Response) -> Item:
    """Build an item from a raw value and its headers; raise KeyError if a header is missing."""
    headers = answer.headers
    return Item(
        key,
        answer.body,
        int(headers["X-RaftKV-Create-Revision"]),
        int(headers["X-RaftKV-Mod-Revision"]),
        int(headers["X-RaftKV-Version"]),
        int(headers["X-RaftKV-Revision"]),
        headers.get("X-RaftKV-Lease", NO_LEASE),
        _age_seconds(headers),
    )


def _age_seconds(headers: Mapping[str, str]) -> float | None:
    text = headers.get("X-RaftKV-Age-Seconds", "")
    return float(text) if text.replace(".", "", 1).isdigit() else None


def failure(answer: Response, *, is_write: bool) -> ClientError:
    """Return the exception for an unsuccessful response."""
    problem = answer.problem()
    if problem is None:
        detail = f"the response (status {answer.status}) did not come from a RaftKV node"
        if is_write:
            return OutcomeUnknownError(detail, status=answer.status, code="foreign_answer")
        return RequestFailedError(detail, status=answer.status, code="foreign_answer")
    if problem.outcome == "unknown" and is_write:
        return OutcomeUnknownError(problem.detail, status=answer.status, code=problem.code)
    return _rejection(answer, problem)


def _rejection(response: Response, problem: Problem) -> RequestFailedError:
    match response.status:
        case 410 if problem.code == "epoch_changed":
            return EpochChangedError(problem.detail)
        case 410:
            oldest = problem.oldest_revision
            return CompactedError(problem.detail, oldest_revision=oldest, code=problem.code)
        case 412:
            tag = response.headers.get("ETag")
            mod_revision = None if tag is None else int(tag.strip('"').removesuffix("-j"))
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
    if response.status == 409 and problem.code in ("lock_held", "held"):
        kind = LockHeldError
    return kind(problem.detail, status=response.status, code=problem.code, outcome=problem.outcome)
