"""TLS contexts for the listeners and for peer connections, with certificates that can be replaced.

asyncio keeps a listener's context for as long as it listens. Listeners therefore get a
`LiveContext`, which delegates each new connection to the current context; open connections keep
theirs. Every change builds a new context, so a session that an old CA verified cannot be resumed.

Certificates come from files, or the node issues its own from the cluster's CA (`certificates`).

Clients:   verify the server's certificate. With a client CA, they must present one too.
Peers:     both ends present a certificate from the peer CA. The connecting end checks that it
           matches the host it dialed. The accepting end checks that it matches the host of the
           member that the connection claims to come from (`names_host`).
"""

import asyncio
import ipaddress
import os
import ssl
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Any, Final, override

from raftkv.server.tls.validity import Validity, check_bundle, check_chain, validities

# Timeouts for a client that does not complete the handshake, or the TLS shutdown.
HANDSHAKE_SECONDS_MAX: Final = 10.0
SHUTDOWN_SECONDS_MAX: Final = 2.0
FILE_BYTES_MAX: Final = 4 << 20
# ALPN, in order of preference. HTTP/2 serves only gRPC, whose clients offer nothing else;
# browsers and curl offer both, and need the HTTP API.
_PROTOCOLS: Final = ("http/1.1", "h2")


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """PEM files: a certificate chain, its key, and the CAs that verify the other end."""

    cert: Path
    key: Path
    ca: Path | None

    @property
    def paths(self) -> tuple[Path, ...]:
        """The files that are configured."""
        return (self.cert, self.key) if self.ca is None else (self.cert, self.key, self.ca)


class _Handshake(ssl.SSLObject):
    """Reports failed handshakes, which the event loops discard silently."""

    @override
    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise
        except ssl.SSLError as error:
            context = self.context
            if isinstance(context, _Context) and context.on_failure is not None:
                context.on_failure(describe(error))
            raise


class _Context(ssl.SSLContext):
    sslobject_class: type[ssl.SSLObject] = _Handshake
    on_failure: Callable[[str], None] | None


class TlsMode(Enum):
    """Whether a listener accepts plain text, TLS, or both."""

    DISABLED = "Disabled"
    OPTIONAL = "Optional"
    REQUIRED = "Required"


class LiveContext(ssl.SSLContext):
    """Delegates each new connection to the current context."""

    current: ssl.SSLContext
    mode: TlsMode = TlsMode.REQUIRED
    #: Creates the protocol that explains to a plain-text client that TLS is required.
    #: If None, its handshake just fails.
    refuse_plain: Callable[[], asyncio.Protocol] | None = None
    #: Called when a connection times out before its first byte reveals the protocol.
    on_silence: Callable[[], None] | None = None

    @override
    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        return self.current.wrap_bio(incoming, outgoing, server_side, server_hostname, session)

    @override
    def wrap_socket(self, *_: object, **__: object) -> ssl.SSLSocket:
        raise NotImplementedError("only event loops use this context")


class ServerTls:
    """TLS for the client and admin listeners. Call `load` or `set_certificate` before use."""

    def __init__(
        self,
        files: TlsFiles | None,
        on_failure: Callable[[str], None] | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        """``on_failure`` is called with the reason for each failed handshake."""
        self.files = files
        self.context: Final = LiveContext(ssl.PROTOCOL_TLS_SERVER)
        self.admin_context: Final = LiveContext(ssl.PROTOCOL_TLS_SERVER)
        #: The certificates in use from ``files``.
        self.chain: tuple[Validity, ...] = ()
        self.cas: tuple[Validity, ...] = ()
        self._on_failure = on_failure
        self._clock = clock
        self._file_pem: str | None = None  # chain and key
        self._ca_pem: str | None = None
        self._own_pem: str | None = None  # see `set_certificate`
        self._own_names: frozenset[str] = frozenset()
        self._optional_cas: str | None = None  # see `set_optional_cas`

    def load(self) -> None:
        """Load the files. Raises OSError or ValueError.

        The client CAs take effect even if the certificate is unusable, so that a broken renewal
        cannot keep a removed CA trusted.
        """
        files = self.files
        assert files is not None
        self.load_cas()
        pem = _read_key_pair(files)
        if pem == self._file_pem:
            return
        chain = validities(pem)
        if self._file_pem is not None or self._own_pem is not None:
            check_chain(chain, self._clock(), files.cert)
        self._file_pem, self.chain = pem, chain
        self._activate()

    def load_cas(self) -> None:
        """Load only the client CAs, if there are any. Raises OSError or ValueError."""
        if self.files is None or self.files.ca is None:
            return
        pem = _read_cas(self.files.ca)
        if pem == self._ca_pem:
            return
        cas = validities(pem)
        if self._ca_pem is not None:
            check_bundle(cas, self._clock(), self.files.ca)
        self._ca_pem, self.cas = pem, cas
        self._activate()

    def set_certificate(self, pem: bytes, names: Iterable[str]) -> None:
        """Present the node's own certificate to clients that request one of ``names`` by SNI.

        Other clients get the certificate from the files, if there is one.
        """
        self._own_pem = pem.decode()
        self._own_names = frozenset(name.lower().removesuffix(".") for name in names)
        self._activate()

    def set_optional_cas(self, cas: str | None) -> None:
        """Accept client certificates issued by ``cas``, except on the admin listener.

        Clients without a certificate are still accepted, unless a client CA file is configured.
        """
        if cas != self._optional_cas:
            self._optional_cas = cas
            self._activate()

    def _activate(self) -> None:
        pems = [pem for pem in (self._file_pem, self._own_pem) if pem is not None]
        if pems:
            self.context.current = self._build_with_sni(pems, self._optional_cas)
            self.admin_context.current = self._build_with_sni(pems, None)

    def _build_with_sni(self, pems: list[str], optional_cas: str | None) -> ssl.SSLContext:
        contexts = [self._build(pem, optional_cas) for pem in pems]
        default, own, names = contexts[0], contexts[-1], self._own_names

        def select(connection: ssl.SSLSocket | ssl.SSLObject, name: str | None, _: object) -> None:
            if name is not None and name.lower() in names:
                connection.context = own

        if own is not default:
            default.sni_callback = select
        return default

    def _build(self, pem: str, optional_cas: str | None) -> ssl.SSLContext:
        context = _server_context(self._on_failure)
        context.set_alpn_protocols(_PROTOCOLS)
        _present(context, pem)
        if optional_cas is not None:
            _trust(context, optional_cas)
            context.verify_mode = ssl.CERT_OPTIONAL
        if self.files is not None and self.files.ca is not None:
            # Until the CAs are loaded, no client certificate verifies.
            context.verify_mode = ssl.CERT_REQUIRED
        if self._ca_pem is not None:
            _trust(context, self._ca_pem)
        return context


class PeerTls:
    """TLS for peer connections in both directions. Call `load` or `set_certificate` before use."""

    def __init__(
        self,
        files: TlsFiles | None,
        on_failure: Callable[[str], None] | None = None,
        clock: Callable[[], float] = time.time,
        host: str | None = None,
    ) -> None:
        """Report why peers are rejected to ``on_failure``. Peers reach this node at ``host``."""
        if files is not None and files.ca is None:
            raise ValueError("peer TLS requires a CA")
        self.files = files
        self.server: Final = LiveContext(ssl.PROTOCOL_TLS_SERVER)
        self.client: Final = LiveContext(ssl.PROTOCOL_TLS_CLIENT)
        #: Whether new outgoing connections use TLS.
        self.encrypts = True
        #: The certificates in use.
        self.chain: tuple[Validity, ...] = ()
        self.cas: tuple[Validity, ...] = ()
        self._on_failure = on_failure
        self._clock = clock
        self._host = host
        self._loaded: tuple[str, str] | None = None  # chain and key; CAs

    def load(self) -> None:
        """Load the files. On failure, raise OSError or ValueError and change nothing."""
        files = self.files
        assert files is not None
        assert files.ca is not None
        pem, cas = _read_key_pair(files), _read_cas(files.ca)
        if self._loaded is not None:
            old_pem, old_cas = self._loaded
            if cas != old_cas:
                check_bundle(validities(cas), self._clock(), files.ca)
            if pem != old_pem:
                check_chain(validities(pem), self._clock(), files.cert)
                # Peers may trust different CAs than this node does, so a failed self-test matters
                # only if the current certificate passes it.
                error = self._self_test(pem, cas)
                if error is not None and self._self_test(old_pem, old_cas) is None:
                    raise ValueError(f"{files.cert}: peers would reject this certificate: {error}")
        self.set_certificate(pem, cas)

    def set_certificate(self, pem: str, cas: str) -> None:
        """Present the chain and key in ``pem``, and trust ``cas``. Raises ValueError."""
        self.server.current, self.client.current = _peer_contexts(pem, cas, self._on_failure)
        self.chain, self.cas = validities(pem), validities(cas)
        self._loaded = pem, cas

    def _self_test(self, pem: str, cas: str) -> str | None:
        """Return why a handshake of this node with itself fails, or None if it succeeds."""
        server, client = _peer_contexts(pem, cas, None)
        client.check_hostname = self._host is not None
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        ends = (
            client.wrap_bio(to_client, to_server, server_hostname=self._host),
            server.wrap_bio(to_server, to_client, server_side=True),
        )
        try:
            for end in ends * 3:
                with suppress(ssl.SSLWantReadError):
                    end.do_handshake()
        except ssl.SSLError as error:
            return describe(error)
        return None


def _peer_contexts(
    pem: str, cas: str, on_failure: Callable[[str], None] | None
) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    server = _server_context(on_failure)
    server.num_tickets = 0  # no resumption: every handshake verifies the certificate
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # verifies the host name
    client.minimum_version = ssl.TLSVersion.TLSv1_2
    client.hostname_checks_common_name = False
    for context in (server, client):
        _present(context, pem)
        _trust(context, cas)
    return server, client


def _server_context(on_failure: Callable[[str], None] | None) -> ssl.SSLContext:
    context = _Context(ssl.PROTOCOL_TLS_SERVER)
    context.on_failure = on_failure
    context.options |= ssl.OP_NO_RENEGOTIATION  # expensive for us, and cheap for the client
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    return context


def _read(path: Path) -> str:
    with path.open("rb") as file:
        data = file.read(FILE_BYTES_MAX + 1)
    if len(data) > FILE_BYTES_MAX:
        raise ValueError(f"{path} is larger than {FILE_BYTES_MAX} bytes")
    return data.decode("ascii", "ignore")  # comments between PEM blocks may be in any encoding


def _read_key_pair(files: TlsFiles) -> str:
    """Return the certificate chain and its key as one PEM text. Raises OSError or ValueError.

    Each file is read once, so what is validated is exactly what gets used.
    """
    chain, key = _read(files.cert), _read(files.key)
    # Either file may hold both parts: use the certificates of one and the key of the other.
    pem = "".join((*_blocks(chain, "CERTIFICATE"), *_blocks(key, "PRIVATE KEY")))
    try:
        _present(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), pem)
    except ssl.SSLError as error:
        raise ValueError(
            f"{files.cert} and {files.key} are not a PEM certificate and its unencrypted key "
            f"({describe(error)})"
        ) from None
    return pem


def _blocks(pem: str, label: str) -> Iterator[str]:
    """Yield the PEM blocks whose label ends in ``label``."""
    for block in pem.split("-----BEGIN ")[1:]:
        if block.partition("-----")[0].endswith(label):
            yield f"-----BEGIN {block}\n"


def _read_cas(path: Path) -> str:
    pem = _read(path)
    check_cas(pem, path)
    return pem


def check_cas(pem: str, source: object) -> None:
    """Raise ValueError, naming ``source``, unless OpenSSL can load ``pem`` as a CA bundle."""
    try:
        _trust(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), pem)
    except ValueError as error:
        raise ValueError(f"{source} holds {error}") from None


def _trust(context: ssl.SSLContext, cas: str) -> None:
    """Require the other end to present a certificate from one of ``cas`` (PEM)."""
    context.verify_mode = ssl.CERT_REQUIRED
    # As in Go, every listed CA is a trust anchor, even an intermediate without its root.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        with _as_file(cas.encode("ascii", "ignore")) as path:
            context.load_verify_locations(path)
    except ssl.SSLError as error:
        raise ValueError(f"no certificates in PEM format ({describe(error)})") from None


def _present(context: ssl.SSLContext, pem: str) -> None:
    """Load the certificate chain and key in ``pem``."""
    with _as_file(pem.encode()) as path:
        # Without the callback, OpenSSL would prompt for the password of an encrypted key.
        context.load_cert_chain(path, password=lambda: b"")


@contextmanager
def _as_file(data: bytes) -> Iterator[str]:
    """Yield a path from which OpenSSL can read ``data``. On Linux it never touches a disk."""
    # conda-forge's Python lacks memfd_create.
    if sys.platform == "linux" and hasattr(os, "memfd_create"):
        with os.fdopen(os.memfd_create("raftkv"), "wb") as file:
            file.write(data)
            file.flush()
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        in_memory = Path("/dev/shm")  # noqa: S108 - the file has mode 0600
        with tempfile.NamedTemporaryFile(dir=in_memory if in_memory.is_dir() else None) as file:
            file.write(data)
            file.flush()
            yield file.name


def describe(error: ssl.SSLError) -> str:
    """Return a readable reason for an OpenSSL error."""
    if isinstance(error, ssl.SSLCertVerificationError) and error.verify_message:
        return str(error.verify_message)
    reason = getattr(error, "reason", None)  # only OpenSSL's own errors have it
    return str(reason or error.args[-1]).lower().replace("_", " ")


def names_host(certificate: Mapping[str, Any], host: str) -> bool:
    """Return whether a verified certificate (`getpeercert`) matches ``host`` (RFC 6125).

    Only subject alternative names count, never the common name. ``*`` matches one whole label.
    """
    names: tuple[tuple[str, str], ...] = certificate.get("subjectAltName", ())
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        labels = _labels(host)
        return any(kind == "DNS" and _matches(_labels(name), labels) for kind, name in names)
    return any(kind == "IP Address" and _is_address(name, address) for kind, name in names)


def _labels(name: str) -> list[str]:
    return name.lower().removesuffix(".").split(".")


def _matches(pattern: list[str], labels: list[str]) -> bool:
    if pattern[0] == "*" and len(pattern) > 1:
        return bool(labels[0]) and pattern[1:] == labels[1:]
    return pattern == labels


def _is_address(text: str, address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> bool:
    try:
        return ipaddress.ip_address(text) == address
    except ValueError:
        return False
