"""TLS of the listeners and of the links between nodes, with certificates that may be replaced.

asyncio keeps the context that a listener was opened with for as long as it listens. So it is given
a `LiveContext`, which hands every new connection to the context made of the files as they are now;
connections that exist keep theirs. A context is always made whole, certificate, key and authorities
together: a new authority counts from the next connection on, and no session that an old one vouched
for can be resumed. Certificates come from files, or from the node itself, which makes them from the
cluster's authority (`raftkv.server.tls.certificates`). A listener may also take plain text
(`Speaks`).

Clients:   the server's certificate; with an authority, clients must have one of it too.
Peers:     both ends show a certificate of the peers' authority. The connecting end checks that the
           peer's names the host it meant to reach; the receiving end that it names the host of the
           member that the connection says it comes from (`names_host`).
"""

import asyncio
import hashlib
import ipaddress
import os
import re
import ssl
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import Any, Final

if sys.version_info >= (3, 12):
    from typing import override
else:
    from typing_extensions import override

# A client that does not finish the handshake, or does not answer the end of a connection.
HANDSHAKE_SECONDS_MAX: Final = 10.0
SHUTDOWN_SECONDS_MAX: Final = 2.0
# The first one that the client offers, too. By HTTP/2 there is gRPC alone, whose clients offer
# nothing else; browsers and curl offer both, and want the HTTP API.
_PROTOCOLS: Final = ("http/1.1", "h2")

_CERTIFICATE: Final = re.compile(
    "-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----", re.ASCII
)


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """PEM files: a certificate (chain), its key, and the authorities of the other end."""

    cert: Path
    key: Path
    ca: Path | None

    @property
    def paths(self) -> tuple[Path, ...]:
        """All of them."""
        return (self.cert, self.key) if self.ca is None else (self.cert, self.key, self.ca)


class _Handshake(ssl.SSLObject):
    """Tells why it failed; the event loops tell nobody."""

    @override
    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise
        except ssl.SSLError as error:
            context = self.context
            if isinstance(context, _Context) and context.on_failure is not None:
                context.on_failure(describe(error))
            raise


class _Context(ssl.SSLContext):
    """What one set of files means to a listener."""

    sslobject_class: type[ssl.SSLObject] = _Handshake
    on_failure: Callable[[str], None] | None


class Speaks(Enum):
    """What a listener takes from those who connect now."""

    PLAIN = auto()
    BOTH = auto()
    TLS = auto()


class LiveContext(ssl.SSLContext):
    """Hands each new connection to the context that is in force now."""

    current: ssl.SSLContext
    speaks: Speaks = Speaks.TLS
    #: Tells those who speak plain text to a listener for TLS alone; None: their handshake fails.
    refuse_plain: Callable[[], asyncio.Protocol] | None = None
    #: Hears of each who connected and said nothing, where it was to show what is spoken.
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
        """The one way in which event loops use a context."""
        return self.current.wrap_bio(incoming, outgoing, server_side, server_hostname, session)

    @override
    def wrap_socket(self, *_: object, **__: object) -> ssl.SSLSocket:
        raise NotImplementedError("only event loops use this context")


class ServerTls:
    """TLS of the listeners for clients and administrators."""

    def __init__(
        self, files: TlsFiles | None, on_failure: Callable[[str], None] | None = None
    ) -> None:
        """`load` or `show` come before the first use; ``on_failure`` hears of failed handshakes."""
        self.files = files
        self.context: Final = LiveContext(ssl.PROTOCOL_TLS_SERVER)
        #: For a listener that is for administrators alone.
        self.admin_context: Final = LiveContext(ssl.PROTOCOL_TLS_SERVER)
        self._on_failure = on_failure
        self._given: ssl.SSLContext | None = None  # made of the files
        self._client_authorities: str | None = None
        self._own: tuple[bytes, frozenset[str]] | None = None  # see `show`

    def load(self) -> None:
        """Use the files as they are now. Raises OSError (also SSLError) or ValueError."""
        assert self.files is not None, "there are files to load"
        given = _server_context(self._on_failure)
        _fill(given, self.files)
        ca = self.files.ca
        self._client_authorities = None if ca is None else ca.read_text("latin-1")
        self._given = given
        self._use()

    def show(self, pem: bytes, names: Iterable[str]) -> None:
        """Show this certificate, the node's own, to who asks for one of its names.

        The one of the files is for everybody else, if there are files.
        """
        self._own = pem, frozenset(name.lower().removesuffix(".") for name in names)
        self._use()

    def _use(self) -> None:
        made = self._given
        if self._own is not None:
            pem, names = self._own
            own = _server_context(self._on_failure)
            own.set_alpn_protocols(_PROTOCOLS)
            _show(own, pem)
            if made is None:
                made = own
            else:
                made.sni_callback = _choice(own, names)
                if self._client_authorities is not None:
                    _trust(own, self._client_authorities)
        assert made is not None, "there is a certificate to show"
        made.set_alpn_protocols(_PROTOCOLS)
        self.context.current = self.admin_context.current = made


def _choice(
    own: ssl.SSLContext, names: frozenset[str]
) -> Callable[[ssl.SSLSocket | ssl.SSLObject, str | None, ssl.SSLContext], None]:
    """Called in a handshake, with the name that the client asks for."""

    def choose(
        connection: ssl.SSLSocket | ssl.SSLObject, name: str | None, _: ssl.SSLContext
    ) -> None:
        if name is not None and name.lower() in names:
            connection.context = own

    return choose


class PeerTls:
    """TLS of the links between nodes, in both directions."""

    def __init__(
        self, files: TlsFiles | None, on_failure: Callable[[str], None] | None = None
    ) -> None:
        """``files`` have an authority. ``on_failure`` hears why somebody was not let in.

        `load` or `show` come before the first use.
        """
        if files is not None and files.ca is None:
            raise ValueError("peers need an authority to know each other by")
        self.files = files
        self.server: Final = LiveContext(ssl.PROTOCOL_TLS_SERVER)
        self.client: Final = LiveContext(ssl.PROTOCOL_TLS_CLIENT)
        #: Whether new connections to others are made by TLS.
        self.encrypts = True
        self._speakers: set[str] = set()  # the peers that have ever spoken TLS with us
        self._on_failure = on_failure

    def spoke(self, peer_url: str) -> None:
        """A connection to this peer is encrypted; from now on no other will do."""
        self._speakers.add(peer_url)

    def may_be_plain(self, peer_url: str) -> bool:
        """Whether to speak plain text to a peer that hung up on TLS.

        So a node of an older version stays a member while the others learn TLS. Whoever could
        make use of this could as well connect to this node, which still hears plain text.
        """
        return self.server.speaks is Speaks.BOTH and peer_url not in self._speakers

    def load(self) -> None:
        """Use the files as they are now. Raises OSError (also SSLError) or ValueError."""
        files = self.files
        assert files is not None, "there are files to load"
        self._use(lambda context: _fill(context, files))

    def show(self, pem: bytes, authorities: str) -> None:
        """Show this certificate, and trust those of ``authorities`` (PEM). Raises ValueError."""

        def fill(context: ssl.SSLContext) -> None:
            _show(context, pem)
            _trust(context, authorities)

        self._use(fill)

    def _use(self, fill: Callable[[ssl.SSLContext], None]) -> None:
        server = _server_context(self._on_failure)
        server.num_tickets = 0  # a link lives long; each handshake looks at the certificate
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # checks the name of the host
        client.minimum_version = ssl.TLSVersion.TLSv1_2
        client.hostname_checks_common_name = False
        fill(server)
        fill(client)
        self.server.current, self.client.current = server, client


def _server_context(on_failure: Callable[[str], None] | None) -> ssl.SSLContext:
    context = _Context(ssl.PROTOCOL_TLS_SERVER)
    context.on_failure = on_failure
    context.options |= ssl.OP_NO_RENEGOTIATION  # work for us that costs the client nothing
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    return context


def _fill(context: ssl.SSLContext, files: TlsFiles) -> None:
    for path in files.paths:
        path.open("rb").close()  # an error that names the file, which OpenSSL's do not
    try:
        # Without a password, OpenSSL would ask for one at the terminal.
        context.load_cert_chain(files.cert, files.key, password=lambda: b"")
    except ssl.SSLError as error:
        raise ValueError(
            f"{files.cert} and {files.key} are not a certificate and its key "
            f"without a password, in PEM ({describe(error)})"
        ) from None
    if files.ca is None:
        return
    try:
        context.load_verify_locations(files.ca)
    except ssl.SSLError as error:
        raise ValueError(f"{files.ca} holds no certificates in PEM ({describe(error)})") from None
    context.verify_mode = ssl.CERT_REQUIRED


def _trust(context: ssl.SSLContext, authorities: str) -> None:
    """Ask the other end for a certificate of one of the ``authorities`` (PEM)."""
    try:  # Comments between the certificates may be in any language.
        context.load_verify_locations(cadata=authorities.encode("ascii", "ignore").decode())
    except ssl.SSLError as error:
        raise ValueError(f"no certificates of authorities in PEM ({describe(error)})") from None
    context.verify_mode = ssl.CERT_REQUIRED


def _show(context: ssl.SSLContext, pem: bytes) -> None:
    """Show a certificate that is in no file; ``pem`` has its key too."""
    with _as_file(pem) as path:
        context.load_cert_chain(path)


@contextmanager
def _as_file(data: bytes) -> Iterator[str]:
    """A path that OpenSSL can open; on Linux nothing reaches a disk."""
    # Python as conda-forge builds it has no memory files.
    if sys.platform == "linux" and hasattr(os, "memfd_create"):
        with os.fdopen(os.memfd_create("raftkv"), "wb") as file:
            file.write(data)
            file.flush()
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        in_memory = Path("/dev/shm")  # noqa: S108 - the file is for the node's own user only
        with tempfile.NamedTemporaryFile(dir=in_memory if in_memory.is_dir() else None) as file:
            file.write(data)
            file.flush()
            yield file.name


def describe(error: ssl.SSLError) -> str:
    """What OpenSSL says, for a person."""
    if isinstance(error, ssl.SSLCertVerificationError) and error.verify_message:
        return str(error.verify_message)
    reason = getattr(error, "reason", None)  # only OpenSSL's own errors have it
    return str(reason or error.args[-1]).lower().replace("_", " ")


def fingerprints(certificates: str) -> tuple[str, ...]:
    """SHA-256 of each certificate in PEM, in hexadecimal."""
    return tuple(
        hashlib.sha256(ssl.PEM_cert_to_DER_cert(found)).hexdigest()
        for found in _CERTIFICATE.findall(certificates)
    )


def names_host(certificate: Mapping[str, Any], host: str) -> bool:
    """Whether a verified certificate (`getpeercert`) names ``host`` (RFC 6125).

    Only alternative names count, never the common name. ``*`` stands for one whole label.
    """
    names: tuple[tuple[str, str], ...] = certificate.get("subjectAltName", ())
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        wanted = _labels(host)
        return any(kind == "DNS" and _matches(_labels(name), wanted) for kind, name in names)
    return any(kind == "IP Address" and _is_address(name, address) for kind, name in names)


def _labels(name: str) -> list[str]:
    return name.lower().removesuffix(".").split(".")


def _matches(pattern: list[str], wanted: list[str]) -> bool:
    if pattern[0] == "*" and len(pattern) > 1:
        return bool(wanted[0]) and pattern[1:] == wanted[1:]
    return pattern == wanted


def _is_address(text: str, address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> bool:
    try:
        return ipaddress.ip_address(text) == address
    except ValueError:
        return False
