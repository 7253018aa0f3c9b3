"""Certificates and tokens of one process: loaded at the start, watched while it runs.

Called by `raftkv.server.process`. What the files mean is the business of
`raftkv.server.tls.contexts` and `raftkv.server.auth.tokens`; that they may change, of
`raftkv.server.reload`. A node that was given the cluster's authority also makes its own certificate
here, and the next one long before that ends.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftkv.server.api.settings import TlsStatus
from raftkv.server.auth.access_file import FILE_BYTES_MAX, AccessRules, Step, parse_access
from raftkv.server.auth.tokens import Tokens
from raftkv.server.metrics import Metrics
from raftkv.server.reload import LOOK_SECONDS, Reloader, WatchedFiles
from raftkv.server.settings import ServerSettings
from raftkv.server.tls.contexts import PeerTls, ServerTls, Speaks, fingerprints

if TYPE_CHECKING:
    from raftkv.server.tls.certificates import Authority, Leaf

_LOG: Final = logging.getLogger(__name__)

# A refused client usually tries for ever.
TELL_AGAIN_SECONDS: Final = 30.0


_SPOKEN_BY_CLIENTS: Final = {
    Speaks.PLAIN: "Disabled",
    Speaks.BOTH: "Optional",
    Speaks.TLS: "Required",
}


class SecurityError(Exception):
    """A file that was asked for cannot be used; one sentence for a person."""


class Security:
    """How the listeners and links of a process are protected."""

    def __init__(
        self,
        settings: ServerSettings,
        metrics: Metrics,
        on_peer_refused: Callable[[str], None],
        clock: Callable[[], float] = time.time,
    ) -> None:
        """``on_peer_refused`` hears why somebody was not let in at the peer port.

        ``clock`` is asked when certificates are made and tokens checked: seconds since 1970.
        """
        tls, peer_tls = settings.tls, settings.peer_tls
        has_authority = settings.authority is not None
        self._settings = settings
        self._metrics = metrics
        self._clock = clock
        self._told_at = float("-inf")  # when a refused client was logged last
        #: None: neither files nor an authority were given.
        self.clients: Final = (
            ServerTls(tls, self._on_client_refused) if tls or has_authority else None
        )
        self.peers: Final = (
            PeerTls(peer_tls, on_peer_refused) if peer_tls or has_authority else None
        )
        #: None: nobody is ever asked for a token.
        self.tokens: Final = (
            Tokens(settings.token_file, clock)
            if settings.token_file or settings.access_file
            else None
        )
        #: Called when what clients need may have changed.
        self.on_rules: Callable[[], None] = lambda: None
        self._rules = AccessRules(clients=Speaks.BOTH if tls is None else Speaks.TLS)
        self._authority: Authority | None = None
        self._leaf: Leaf | None = None
        self._renewal_error = ""  # why the certificate is old
        self._reloader = Reloader(metrics)
        self._timer: asyncio.TimerHandle | None = None

    def load(self) -> None:
        """Load all files. Raises SecurityError."""
        settings = self._settings
        watched: list[WatchedFiles] = []
        if settings.authority is not None:
            paths = (settings.authority / "ca.crt", settings.authority / "ca.key")
            watched.append(WatchedFiles("authority", paths, self._load_authority))
        if settings.access_file is not None:
            watched.append(WatchedFiles("access", (settings.access_file,), self._load_access))
        if self.clients is not None and self.clients.files is not None:
            watched.append(WatchedFiles("tls", self.clients.files.paths, self.clients.load))
        if self.peers is not None and self.peers.files is not None:
            watched.append(WatchedFiles("peer_tls", self.peers.files.paths, self.peers.load))
        if self.tokens is not None and self.tokens.path is not None:
            watched.append(WatchedFiles("tokens", (self.tokens.path,), self.tokens.load))
        for files in watched:
            # A certificate from another issuer may come late; the node has its own.
            is_needed = files.what != "tls" or settings.authority is None
            try:
                self._reloader.add(files, is_needed=is_needed)
            except (OSError, ValueError) as error:
                raise SecurityError(str(error)) from None
        self._speak()

    def watch(self) -> None:
        """Look at the files from now on. Call with the event loop running."""
        loop = asyncio.get_running_loop()

        def look() -> None:
            self._timer = loop.call_later(LOOK_SECONDS, look)
            self.look()

        self._timer = loop.call_later(LOOK_SECONDS, look)

    def look(self) -> None:
        """Load files that changed, and renew the node's own certificate if it is time."""
        self._reloader.look()
        if self.tokens is not None:
            self.tokens.forget_ended()
        if self._authority is None or self._leaf is None or not self._leaf.is_due(self._clock()):
            return
        try:
            self._show(self._authority, self._rules)
        except ValueError as error:
            if str(error) != self._renewal_error:
                self._renewal_error = str(error)
                _LOG.error("this node's certificate cannot be renewed: %s", error)
        else:
            _LOG.info("this node's certificate was renewed")

    # ---- what others ask --------------------------------------------------------------------

    def warnings(self) -> tuple[str, ...]:
        """What `/v1/status` tells: files that changed and cannot be used."""
        warnings = self._reloader.warnings()
        if self._renewal_error:
            warnings += (f"this node's certificate cannot be renewed: {self._renewal_error}",)
        if (
            self._authority is not None
            and self._rules.clients is not Speaks.TLS
            and self.tokens is not None
            and self.tokens.are_needed
        ):
            warnings += ("clients may come without TLS; tokens can be read on their way",)
        return warnings

    @property
    def clients_need_tls(self) -> bool:
        """Whether who comes in plain text is refused, and told so."""
        return self._authority is not None and self._rules.clients is Speaks.TLS

    def tls_status(self, plain_links: int, plain_clients: int) -> TlsStatus | None:
        """How far it is on the way to encrypted connections; None: it makes no certificate."""
        if self._authority is None or self._leaf is None:
            return None
        rules = self._rules
        trusted = self._authority.trusted if rules.authorities is None else rules.authorities
        return TlsStatus(
            int(rules.step),
            _SPOKEN_BY_CLIENTS[rules.clients],
            fingerprints(trusted),
            self._leaf.issuer,
            plain_links,
            plain_clients,
        )

    # ---- files ------------------------------------------------------------------------------

    def _load_access(self) -> None:
        assert self._settings.access_file is not None, "only then it is watched"
        assert self.tokens is not None, "made together with the file"
        with self._settings.access_file.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
        if len(data) > FILE_BYTES_MAX:
            raise ValueError(f"the access file is larger than {FILE_BYTES_MAX} bytes")
        rules = parse_access(data)
        if self._authority is not None:
            self._show(self._authority, rules)
        elif rules.step is not Step.PLAIN or rules.clients is Speaks.TLS:
            raise ValueError("the access file asks for TLS, for which --authority is needed")
        self.tokens.follow(rules)
        if rules.step is not self._rules.step:
            _LOG.info("connections between nodes: step %d (%s)", rules.step, rules.step.name)
        self._rules = rules
        self._speak()
        self.on_rules()

    def _load_authority(self) -> None:
        # 6 MB, which nodes without an authority do not need.
        from raftkv.server.tls.certificates import read_authority  # noqa: PLC0415

        assert self._settings.authority is not None, "only then its files are watched"
        authority = read_authority(self._settings.authority)
        self._show(authority, self._rules)
        self._authority = authority

    def _show(self, authority: "Authority", rules: AccessRules) -> None:
        """Make a certificate, and show it from the next connection on. Raises ValueError."""
        assert self.clients is not None, "made together with the authority"
        assert self.peers is not None, "made together with the authority"
        settings = self._settings
        leaf = authority.issue(settings.advertise_peer.host, settings.tls_names, self._clock())
        self.peers.show(leaf.pem, rules.authorities or authority.trusted)
        self.clients.show(leaf.pem, leaf.names)
        self._leaf = leaf
        self._renewal_error = ""

    def _speak(self) -> None:
        """Speak as the rules say, with whoever connects from now on."""
        if self._settings.authority is None or self.clients is None or self.peers is None:
            return
        step = self._rules.step
        self.clients.context.speaks = self._rules.clients
        self.clients.admin_context.speaks = self.peers.server.speaks = step.hears
        self.peers.encrypts = step.encrypts

    def _on_client_refused(self, reason: str) -> None:
        """Count it, and not too often tell why: the client sees a closed connection, no more."""
        self._metrics.count_handshake_failed()
        now = time.monotonic()
        if now - self._told_at >= TELL_AGAIN_SECONDS:
            self._told_at = now
            _LOG.warning("TLS with a client failed: %s", reason)

    def close(self) -> None:
        """Look no more."""
        if self._timer is not None:
            self._timer.cancel()
