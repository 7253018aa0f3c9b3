"""One connection: HTTP/1.1, optionally inside TLS, over the bytes that a back end moves."""

import errno
import os
import socket
import ssl
from abc import ABC, abstractmethod
from math import inf
from typing import Final

from raftkv.client.protocol.endpoints import Endpoint
from raftkv.client.protocol.responses import ResponseParser
from raftkv.client.protocol.retries import AttemptError, InterruptedRequestError, NotSentError
from raftkv.client.transport.sockets import set_probes, upload_position

# OpenSSL's error reasons when the server responds in plaintext.
_NO_TLS: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "HTTP_REQUEST")
_TLS_READ_BYTES: Final = 1 << 16


class Connection(ABC):
    """A connection that carries one request at a time. It starts to connect when it is created.

    No method waits or raises. After each wait, the transport looks at `parser` and `error`.

    The kernel ends a connection 3 s into an outage. That suits one that is idle or only waits for
    a change, because nothing is lost. One that carries work becomes *patient* before then.
    """

    def __init__(
        self, endpoint: Endpoint, context: ssl.SSLContext | None, connect_seconds: float
    ) -> None:
        self.endpoint = endpoint
        self.token: str | None = None  # that of the current request, if it came from a file
        self.parser = ResponseParser()
        self.error: AttemptError | None = None
        self.is_open = False  # connected, and past the TLS handshake
        self.has_timed_out = False
        self.has_progressed = False  # since the transport last cleared this
        self.is_patient = False
        self.patient_at = inf  # when to become patient
        # While it is in the pool: since when, and the endpoint's generation at that time.
        self.idle_since = 0.0
        self.generation = 0
        self._socket: socket.socket | None = None
        self._connect_seconds = connect_seconds
        self._resolved_at: float | None = None  # a slow name server does not count as connecting
        self._queued = b""  # until it is open
        self._upload_position: int | None = None
        # TLS runs on memory buffers, so both back ends share it, and no patch of gevent affects it.
        self._tls: ssl.SSLObject | None = None
        if context is not None:
            self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
            name = endpoint.origin.host.rstrip(".")
            self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=name)

    def send(self, data: bytes) -> None:
        if not self.is_open:
            self._queued += data
            return
        if self._tls is not None:
            try:
                self._tls.write(data)
            except ssl.SSLError as error:
                self._on_error(error)
                return
            data = self._outgoing.read()
        self._write(data)

    def set_patient(self, *, is_patient: bool) -> None:
        self.is_patient, self.patient_at, self._upload_position = is_patient, inf, None
        if self._socket is not None:
            set_probes(self._socket, is_patient=is_patient)

    def due_at(self, now: float, ends_at: float) -> float:
        """Return when `check_time` is to be called next."""
        if self.is_open:
            return min(ends_at, self.patient_at)
        return min(ends_at, self.patient_at, self._connect_by(now))

    def _connect_by(self, now: float) -> float:
        return (now if self._resolved_at is None else self._resolved_at) + self._connect_seconds

    def check_time(self, now: float, ends_at: float) -> None:
        """Fail if the time for a response is up at ``ends_at``, or the time for connecting."""
        if now >= self.patient_at:
            self.set_patient(is_patient=True)
        if self.is_patient and self._socket and not (self.error or self.parser.has_headers):
            # No response can come while a request crosses a slow link, but acknowledgments do.
            earlier, self._upload_position = self._upload_position, upload_position(self._socket)
            self.has_progressed |= earlier not in (None, self._upload_position)
        if self.error is None and (
            now >= ends_at or (not self.is_open and now >= self._connect_by(now))
        ):
            self.has_timed_out = True
            is_open = self.is_open
            self._fail("timed out waiting for the response" if is_open else "connecting timed out")

    # ---- what a back end implements ---------------------------------------------------------

    @property
    @abstractmethod
    def is_sending(self) -> bool:
        """Whether the socket has not taken all data yet."""

    @abstractmethod
    def is_alive(self, now: float) -> bool:
        """Return whether an idle connection can carry a request, as far as the kernel knows."""

    @abstractmethod
    def close(self) -> None:
        """Close immediately. This may be called more than once."""

    @abstractmethod
    def _write(self, data: bytes) -> None: ...

    # ---- what a back end reports ------------------------------------------------------------

    def _on_connected(self) -> None:
        if self.is_patient:
            self.set_patient(is_patient=True)
        if self._tls is None:
            self._on_open()
        else:
            self._on_data(b"")  # the client starts the handshake

    def _on_open(self) -> None:
        self.is_open = True
        queued, self._queued = self._queued, b""
        if queued:
            self.send(queued)

    def _on_data(self, data: bytes | memoryview) -> None:
        self.has_progressed = True
        try:
            if self._tls is None:
                self.parser.feed(data)
            else:
                self._decrypt(self._tls, data)
        except (ssl.SSLError, ValueError) as error:
            self._on_error(error)

    def _decrypt(self, tls: ssl.SSLObject, data: bytes | memoryview) -> None:
        self._incoming.write(data)
        try:
            if not self.is_open:
                tls.do_handshake()
                self._on_open()
            while plain := tls.read(_TLS_READ_BYTES):
                self.parser.feed(plain)
            self._on_end()
        except ssl.SSLWantReadError:
            if self._outgoing.pending:
                self._write(self._outgoing.read())

    def _on_end(self) -> None:
        self.parser.feed_end()
        self._fail("the server closed the connection")

    def _on_error(self, error: Exception) -> None:
        origin = self.endpoint.origin
        match error:
            case socket.gaierror():  # its errno is not an OS errno
                self._fail(f"cannot resolve {origin.host}")
            case ssl.SSLCertVerificationError():
                self._fail(f"its certificate is not trusted: {error}")
            case ssl.SSLError() if not self.is_open and error.reason in _NO_TLS:
                self._fail(f"it serves http, not https: use {origin._replace(scheme='http')}")
            case ssl.SSLError():
                stage = "TLS" if self.is_open else "TLS handshake"
                self._fail(f"{stage} failed: {error.reason or error}")
            case OSError(errno=int(code)):
                self.has_timed_out |= code == errno.ETIMEDOUT
                self._fail(os.strerror(code).lower())
            case _:
                self._fail(str(error) or type(error).__name__)

    def _fail(self, reason: str) -> None:
        if self.error is not None:
            return
        if self.is_open:
            self.error = InterruptedRequestError(reason)
        else:
            self.error = NotSentError(f"{self.endpoint.origin}: {reason}")
