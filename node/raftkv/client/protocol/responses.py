"""HTTP responses, and the parser that collects one from the bytes of a connection."""

from functools import partial
from types import SimpleNamespace
from typing import Final, Literal

import httptools
import msgspec

_HEADER_BYTES_MAX: Final = 1 << 20
# How far the parser has come in a message.
_STARTED, _HAS_HEADERS, _COMPLETE = 1, 2, 3
_ONE_MESSAGE: Final = [_STARTED, _HAS_HEADERS, _COMPLETE]


class Problem(msgspec.Struct, frozen=True):
    """The body of an error response."""

    detail: str
    code: str
    retryable: bool
    outcome: Literal["not_committed", "committed", "unknown"]
    oldest_revision: int = 0  # set with status 410
    session: str = ""  # set with status 428


class Response(msgspec.Struct, frozen=True):
    """A response, such as ``Response(200, {b"x-raftkv-revision": b"7"}, b"hello")``."""

    status: int
    headers: dict[bytes, bytes]  # the names are in lower case
    body: bytes

    def problem(self) -> Problem | None:
        """Parse the error body; return None if it did not come from a RaftKV node."""
        try:
            return msgspec.json.decode(self.body, type=Problem)
        except msgspec.DecodeError, UnicodeDecodeError:
            return None

    def number(self, name: bytes) -> int:
        """Return the header ``name`` if it is a whole number, or else 0."""
        text = self.headers.get(name, b"")
        return int(text) if text.isdigit() else 0

    @property
    def revision(self) -> int:
        return self.number(b"x-raftkv-revision")

    @property
    def epoch(self) -> str:
        """What identifies the cluster. It is empty until the node has joined one."""
        return self.headers.get(b"x-raftkv-epoch", b"").decode("latin-1")

    @property
    def is_from_another_epoch(self) -> bool:
        """Whether the node has refused the epochs of the request (`Request.in_epochs`)."""
        problem = self.problem() if self.status == 410 else None
        return problem is not None and problem.code == "epoch_changed"

    @property
    def retry_after_seconds(self) -> int:
        return self.number(b"retry-after")

    @property
    def content_type(self) -> str:
        header = self.headers.get(b"content-type", b"application/octet-stream")  # RFC 9110, 8.3
        media_type, _, _ = header.partition(b";")
        return media_type.strip().lower().decode("latin-1")


class ResponseParser:
    """Collects the responses of one connection, one at a time."""

    def __init__(self) -> None:
        #: The parts of the body that the reader has not taken yet.
        self.parts: list[bytes] = []
        self.has_headers = False
        self.is_complete = False
        self._headers: dict[bytes, bytes] = {}
        self._stages: list[int] = []
        self._header_bytes = 0
        self._version = ""  # that of the first response
        # No callback is a Python function. That is faster, and no signal handler can run inside the
        # parser, which would turn a KeyboardInterrupt into an error of its own.
        self._parser = httptools.HttpResponseParser(
            SimpleNamespace(
                on_message_begin=partial(self._stages.append, _STARTED),
                on_header=self._headers.__setitem__,
                on_headers_complete=partial(self._stages.append, _HAS_HEADERS),
                on_body=self.parts.append,
                on_message_complete=partial(self._stages.append, _COMPLETE),
            )
        )

    def feed(self, data: bytes | memoryview) -> None:
        """Parse the next bytes. Raise ValueError if they are not HTTP."""
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            raise ValueError(f"the response is not valid HTTP: {error}") from None
        stage = self._stages[-1] if self._stages else _STARTED
        # A proxy may first send an interim response, such as 103.
        if stage != _STARTED and self._parser.get_status_code() >= 200:
            self.has_headers = True
            self.is_complete = stage == _COMPLETE
        else:
            self._header_bytes += len(data)
            if self._header_bytes > _HEADER_BYTES_MAX:
                raise ValueError("the headers of the response are too large")

    def feed_end(self) -> None:
        """Note that the peer has closed the connection, which ends a body without a length."""
        names = {name.lower() for name in self._headers}
        if self.has_headers and not names & {b"content-length", b"transfer-encoding"}:
            self.is_complete = True

    def take(self) -> Response:
        """Return the response, with the part of its body that has arrived since the last call."""
        headers = dict(zip(map(bytes.lower, self._headers), self._headers.values(), strict=True))
        return Response(self._parser.get_status_code(), headers, self.take_body())

    def take_body(self) -> bytes:
        body = b"".join(self.parts)
        self.parts.clear()
        return body

    def reset(self, response: Response) -> bool:
        """Prepare for the next response, and return whether the connection can carry one."""
        self._version = self._version or self._parser.get_http_version()
        is_reusable = (
            self._version == "1.1"
            and self._stages == _ONE_MESSAGE
            and b"close" not in response.headers.get(b"connection", b"").lower()
        )
        self._stages.clear()
        self._headers.clear()
        self._header_bytes = 0
        self.has_headers = self.is_complete = False
        return is_reusable
