"""A request of the HTTP API, the rules for sending it, and its bytes."""

from collections.abc import Iterable
from enum import Enum, IntEnum, auto
from typing import Final

import msgspec

from raftkv.client.protocol.wire import duration

#: A larger body can take long to send: the link is slow, or the node applies backpressure.
SMALL_BODY_BYTES: Final = 16 << 10

# The longest timeout that the API accepts.
_TIMEOUT_SECONDS_MAX: Final = 60.0
# What a node serves on its fast path (`raftkv.server.http.fast`): one key, without these options.
_KEY_PATHS: Final = ("/v1/kv/", "/v1/k/")
_SLOW_PARAMETERS: Final = frozenset({"after", "lease", "revision"})
_RANGE_PATH: Final = "/v1/kv"


class Repeat(Enum):
    """Whether a request may be resent when a node may already have received it."""

    NEVER = auto()
    SAFE = auto()  # a read, or idempotent
    KEYED = auto()  # a write with an Idempotency-Key; it takes a slot unless its headers have one


class CallKind(IntEnum):
    """Calls take turns only with others of their kind, so a flood of puts delays no renewal."""

    DATA = 0
    CONTROL = 1  # taking and releasing locks and leases, and finding the leader
    RENEWAL = 2
    WAIT = 3  # long polls, which cannot take turns, and lock waits, which have their own limit


class Request(msgspec.Struct, frozen=True):
    """An API request and its retry policy."""

    method: str
    path: str
    query: dict[str, str] = {}  # values are percent-encoded
    headers: dict[str, str] = {}
    body: bytes | None = None
    repeat: Repeat = Repeat.SAFE
    has_deadline: bool = False  # the route accepts ?timeout=
    wait_seconds: float = 0.0  # long-poll time, added to the timeout
    to_leader: bool = False  # sending it to the leader saves a hop
    # Makes the request urgent: attempts start at least this often, regardless of any backoff.
    retry_seconds: float | None = None
    kind: CallKind = CallKind.DATA
    timeout_seconds: float | None = None  # instead of the client's

    @property
    def is_write(self) -> bool:
        return self.method != "GET"

    @property
    def is_bulk(self) -> bool:
        """Whether a busy node may keep it waiting: it has a large body, or reads a range."""
        return self.path == _RANGE_PATH or len(self.body or b"") > SMALL_BODY_BYTES

    @property
    def takes_fast_path(self) -> bool:
        return self.path.startswith(_KEY_PATHS) and _SLOW_PARAMETERS.isdisjoint(self.query)

    def in_epochs(self, epochs: Iterable[str]) -> Request:
        """Return a copy that other clusters refuse. Unknown, empty epochs are ignored."""
        known = ",".join(sorted({epoch for epoch in epochs if epoch}))
        headers = self.headers | {"X-RaftKV-Epoch": known} if known else self.headers
        return msgspec.structs.replace(self, headers=headers)

    def waiting(self, seconds: float) -> Request:
        """Return a copy that asks for another wait: in its JSON body, or else in its query."""
        query, body, wait = self.query, self.body, {"wait": duration(seconds)}
        if body is None:
            query = query | wait
        else:
            body = msgspec.json.encode(msgspec.json.decode(body) | wait)
        return msgspec.structs.replace(self, query=query, body=body, wait_seconds=seconds)

    def target(self, seconds: float) -> str:
        """Return the path and query. ``seconds`` is the node's time budget, including the wait.

        The order of the parameters is part of an Idempotency-Key's fingerprint. It must not change,
        or a write could not be retried by another release of this client.
        """
        parameters = []
        for name, value in self.query.items():
            parameters.append(f"{name}={value}")
        if self.has_deadline:
            left = min(_TIMEOUT_SECONDS_MAX, seconds - self.wait_seconds)
            parameters.append(f"timeout={duration(left)}")
        return f"{self.path}?{'&'.join(parameters)}" if parameters else self.path

    def encode(self, host: str, common: dict[str, str], seconds: float, key: str = "") -> bytes:
        """Return the request in HTTP/1.1, with the client's ``common`` headers and a slot's key.

        The key comes last, because nodes cache what they parse before it.
        """
        text = f"{self.method} {self.target(seconds)} HTTP/1.1\r\nHost: {host}\r\n"
        for name, value in (common | self.headers if self.headers else common).items():
            if "\r" in value or "\n" in value:
                raise ValueError(f"the header {name} cannot contain a line break")
            text += f"{name}: {value}\r\n"
        if self.method == "GET":
            return f"{text}\r\n".encode()
        body = self.body or b""
        if "Transfer-Encoding" not in self.headers:
            text += f"Content-Length: {len(body)}\r\n"
        if key:
            text += f"Idempotency-Key: {key}\r\n"
        return f"{text}\r\n".encode() + body


def encode_chunk(data: bytes) -> bytes:
    """Frame part of a body for ``Transfer-Encoding: chunked``. An empty part ends the body."""
    return b"%x\r\n%b\r\n" % (len(data), data)
