"""The certificates, tokens and access rules of a node: loaded at startup, reloaded on change.

Everything here fails closed. A file that restricts access must load, or the node does not start;
a changed file that cannot be used leaves the previous one in effect. A node that has the cluster's
CA also issues its own certificate here, and renews it long before it expires.
"""

import asyncio
import hashlib
import logging
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftkv.node.problems import NodeProblem, ProblemCode, Severity
from raftkv.server.api.process_state import CertificateStatus, TlsStatus
from raftkv.server.auth.access_file import FILE_BYTES_MAX, AccessRules, Step, parse_access
from raftkv.server.auth.tokens import Tokens
from raftkv.server.config.settings import ServerSettings
from raftkv.server.metrics import Metrics
from raftkv.server.process.reload import POLL_SECONDS, Reloader, WatchedFiles
from raftkv.server.tls.contexts import PeerTls, ServerTls, TlsMode, check_cas
from raftkv.server.tls.validity import Validity, check_bundle, fingerprints, validities
from raftkv.times import format_time

if TYPE_CHECKING:
    from raftkv.server.tls.certificates import Ca, Leaf

_LOG: Final = logging.getLogger(__name__)

# A rejected client usually retries forever, so its failures are logged at most this often.
LOG_INTERVAL_SECONDS: Final = 30.0
# The CAs in access.client-ca.crt are added to the `client_authorities` of access.json. The operator
# mounts a Secret there, which it is not allowed to read and copy.
CLIENT_CA_SUFFIX: Final = ".client-ca.crt"


class SecurityError(Exception):
    """A configured file cannot be used. The message is meant for the user."""


class Security:
    """The TLS contexts and tokens that protect a node's listeners and peer connections."""

    def __init__(
        self,
        settings: ServerSettings,
        metrics: Metrics,
        on_peer_refused: Callable[[str], None],
        clock: Callable[[], float] = time.time,
    ) -> None:
        """Call ``on_peer_refused`` with the reason for each failed handshake on the peer port."""
        tls, peer_tls = settings.tls, settings.peer_tls
        has_ca = settings.flags.ca_dir is not None
        self._settings = settings
        self._metrics = metrics
        self._clock = clock
        self._logged_at = float("-inf")  # when a rejected client was last logged
        self.clients: Final = (
            ServerTls(tls, self._on_client_refused, clock) if tls or has_ca else None
        )
        self.peers: Final = (
            PeerTls(peer_tls, on_peer_refused, clock, settings.advertise_peer.host)
            if peer_tls or has_ca
            else None
        )
        self.tokens: Final = (
            Tokens(settings.flags.auth_token_file, clock)
            if settings.flags.auth_token_file or settings.flags.access_file or settings.jwt_key
            else None
        )
        #: Called after the access file was reloaded.
        self.on_rules: Callable[[], None] = lambda: None
        self._rules = AccessRules(clients=TlsMode.OPTIONAL if tls is None else TlsMode.REQUIRED)
        self._access_sha256: str | None = None
        self._client_cas: tuple[Validity, ...] = ()  # from the access file
        self._more_client_cas = ""  # PEM, from the file next to it
        self._ca: Ca | None = None
        self._leaf: Leaf | None = None
        self._renewal_error = ""
        self._logged_expiry: tuple[str, ...] = ()
        self._reloader = Reloader(metrics)
        self._timer: asyncio.TimerHandle | None = None

    def load(self) -> None:
        """Load all files. Raises SecurityError."""
        settings, clients, add = self._settings, self.clients, self._reloader.add
        try:
            if clients is not None:
                clients.load_cas()
            if settings.flags.ca_dir is not None:
                paths = (settings.flags.ca_dir / "ca.crt", settings.flags.ca_dir / "ca.key")
                add(WatchedFiles("authority", paths, self._load_ca))
            if settings.flags.access_file is not None:
                add(WatchedFiles("access", (settings.flags.access_file,), self._load_access))
                if (path := settings.flags.access_file.with_suffix(CLIENT_CA_SUFFIX)).exists():
                    # It only admits more clients, so the node can start without it.
                    load = partial(self._load_client_ca, path)
                    add(WatchedFiles("client_ca", (path,), load), is_required=False)
            if clients is not None and clients.files is not None:
                # An external issuer may deliver the certificate late. Until then, a node with
                # the cluster's CA presents its own.
                files = WatchedFiles("tls", clients.files.paths, clients.load)
                add(files, is_required=settings.flags.ca_dir is None)
            if self.peers is not None and self.peers.files is not None:
                add(WatchedFiles("peer_tls", self.peers.files.paths, self.peers.load))
            if self.tokens is not None and self.tokens.path is not None:
                add(WatchedFiles("tokens", (self.tokens.path,), self.tokens.load))
            if self.tokens is not None and (key := settings.jwt_key) is not None:
                # Imported lazily: the JWT library takes about 7 MB.
                from raftkv.server.auth.user_jwts import UserJwts  # noqa: PLC0415

                jwts = self.tokens.user_jwts = UserJwts(key.method, key.path)
                add(WatchedFiles("jwt_key", (key.path,), jwts.load))
        except (OSError, ValueError) as error:
            raise SecurityError(str(error)) from None
        self._set_modes()
        self._report_expiry()

    def watch(self) -> None:
        """Start polling. Requires a running event loop."""
        loop = asyncio.get_running_loop()

        def tick() -> None:
            self._timer = loop.call_later(POLL_SECONDS, tick)
            self.poll()

        self._timer = loop.call_later(POLL_SECONDS, tick)

    def poll(self) -> None:
        """Reload changed files, and renew the node's own certificate if it is due."""
        self._reloader.poll()
        if self.tokens is not None:
            self.tokens.evict_expired()
        if self._ca is not None and self._leaf is not None and self._leaf.is_due(self._clock()):
            try:
                self._issue(self._ca)
            except ValueError as error:
                if str(error) != self._renewal_error:
                    self._renewal_error = str(error)
                    _LOG.error("this node's certificate cannot be renewed: %s", error)
            else:
                _LOG.info("this node's certificate was renewed")
        self._report_expiry()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    # ---- status -----------------------------------------------------------------------------

    def warnings(self) -> tuple[str, ...]:
        return tuple(problem.message for problem in self.problems())

    def problems(self) -> Iterator[NodeProblem]:
        """Yield the current problems for `/v1/status`."""
        yield from self._reloader.problems()
        if self._renewal_error:
            message = f"this node's certificate cannot be renewed: {self._renewal_error}"
            yield NodeProblem(ProblemCode.CERTIFICATE_RENEWAL_FAILED, Severity.WARNING, message)
        if (
            self._ca is not None
            and self._rules.clients is not TlsMode.REQUIRED
            and self.tokens is not None
            and self.tokens.auth_enabled
        ):
            message = "clients may connect without TLS, which exposes their tokens"
            yield NodeProblem(ProblemCode.TOKENS_EXPOSED, Severity.WARNING, message)
        yield from self._expiry_problems()

    @property
    def clients_need_credentials(self) -> bool:
        """Whether this node's files require them. Users do not count: all members have those."""
        has_tokens = self.tokens is not None and self.tokens.auth_enabled
        return has_tokens or self._settings.flags.tls_ca is not None

    @property
    def clients_need_tls(self) -> bool:
        """Whether plain-text clients are rejected with an HTTP error."""
        return self._ca is not None and self._rules.clients is TlsMode.REQUIRED

    def tls_status(self, plain_links: int, plain_clients: int) -> TlsStatus | None:
        """Return the progress of a migration to TLS, or None without the cluster's CA."""
        if self._ca is None or self._leaf is None:
            return None
        rules = self._rules
        return TlsStatus(
            int(rules.step),
            rules.clients.value,
            fingerprints(rules.authorities or self._ca.trusted),
            self._leaf.issuer,
            plain_links,
            plain_clients,
            self._access_sha256,
        )

    def certificates(self) -> tuple[CertificateStatus, ...]:
        """Return, for each use, the certificate that needs renewal first."""
        now = self._clock()
        return tuple(
            CertificateStatus(
                use,
                first.subject,
                format_time(first.not_after * 1000, "seconds"),
                first.is_expiring(now),
            )
            for use, first in self._most_urgent(now).items()
        )

    def _in_use(self) -> dict[str, tuple[Validity, ...]]:
        in_use: dict[str, tuple[Validity, ...]] = {}
        if self.clients is not None:
            in_use |= {"tls": self.clients.chain, "tls_ca": self.clients.cas + self._client_cas}
        if self.peers is not None and self._ca is not None:
            in_use |= {"node": self.peers.chain, "cluster_ca": self.peers.cas}
        elif self.peers is not None:
            in_use |= {"peer_tls": self.peers.chain, "peer_tls_ca": self.peers.cas}
        return in_use

    def _most_urgent(self, now: float) -> dict[str, Validity]:
        return {
            use: min(group, key=lambda each: (not each.is_expiring(now), each.not_after))
            for use, group in self._in_use().items()
            if group
        }

    def _expiry_problems(self) -> Iterator[NodeProblem]:
        now = self._clock()
        for use, first in self._most_urgent(now).items():
            if error := first.error(now):
                # A bundle of CAs may have others that are still valid.
                severity = Severity.WARNING if use.endswith("_ca") else Severity.ERROR
                yield NodeProblem(ProblemCode.CERTIFICATE_INVALID, severity, f"{use}: {error}")
            elif first.is_expiring(now):
                expiry = format_time(first.not_after * 1000, "seconds")
                message = f"{use}: certificate {first.subject!r} expires at {expiry}"
                yield NodeProblem(ProblemCode.CERTIFICATE_EXPIRING, Severity.WARNING, message)

    def _report_expiry(self) -> None:
        now = self._clock()
        self._metrics.set_certificates(
            (use, first.not_after, first.is_expiring(now))
            for use, first in self._most_urgent(now).items()
        )
        warnings = tuple(problem.message for problem in self._expiry_problems())
        for warning in warnings:
            if warning not in self._logged_expiry:
                _LOG.warning("%s", warning)
        self._logged_expiry = warnings

    # ---- files ------------------------------------------------------------------------------

    def _load_access(self) -> None:
        path = self._settings.flags.access_file
        assert path is not None
        assert self.tokens is not None
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
        if len(data) > FILE_BYTES_MAX:
            raise ValueError(f"the access file is larger than {FILE_BYTES_MAX} bytes")
        rules = parse_access(data)
        if self._more_client_cas:
            cas = f"{rules.client_authorities or ''}\n{self._more_client_cas}"
            rules = replace(rules, client_authorities=cas)
        self._check_access(rules)
        self.tokens.set_rules(rules)
        # The leaf is reused, so that grants can be revoked even after the CA has expired.
        self._trust_peers(rules)
        if self.clients is not None:
            self.clients.set_optional_cas(rules.client_authorities)
        self._client_cas = validities(rules.client_authorities) if rules.client_authorities else ()
        if rules.step is not self._rules.step:
            _LOG.info("peer TLS migration: step %d (%s)", rules.step, rules.step.name)
        self._rules, self._access_sha256 = rules, hashlib.sha256(data).hexdigest()
        self._set_modes()
        self.on_rules()

    def _load_client_ca(self, path: Path) -> None:
        previous, cas = self._more_client_cas, path.read_text(encoding="ascii")
        check_cas(cas, str(path))
        self._more_client_cas = cas
        try:
            self._load_access()
        except OSError, ValueError:
            self._more_client_cas = previous
            raise

    def _check_access(self, rules: AccessRules) -> None:
        """Raise ValueError if the node cannot enforce ``rules``, or they would bypass a flag."""
        tls = self._settings.tls
        for field, cas, in_use in (
            ("authorities", rules.authorities, self._rules.authorities),
            ("client_authorities", rules.client_authorities, self._rules.client_authorities),
        ):
            if cas is not None and cas != in_use:
                check_cas(cas, f"{field} in the access file")
                if self._access_sha256 is not None:  # a reload
                    check_bundle(validities(cas), self._clock(), f"{field} in the access file")
        if self._ca is None:
            if rules.step is not Step.PLAIN or rules.clients is TlsMode.REQUIRED:
                raise ValueError("the access file enables TLS, which requires --ca-dir")
            return
        allows_plain = rules.clients is not TlsMode.REQUIRED or (
            rules.step is not Step.TLS and self._settings.flags.admin_addr is not None
        )
        if allows_plain and tls is not None and tls.ca is not None:
            raise ValueError("the access file allows plain text, which would bypass --tls-ca")

    def _load_ca(self) -> None:
        # Imported lazily, to save 6 MB on nodes that do not use TLS.
        from raftkv.server.tls.certificates import read_ca  # noqa: PLC0415

        assert self._settings.flags.ca_dir is not None
        ca = read_ca(self._settings.flags.ca_dir)
        self._issue(ca)
        if ca.constrains_addresses:
            _LOG.warning(
                "the CA has IP address constraints, which clients based on BoringSSL (grpcio, "
                "Envoy) reject; to serve those over TLS, rotate it to a new one"
            )

    def _issue(self, ca: Ca) -> None:
        """Issue the node's certificate and present it to new connections. Raises ValueError."""
        assert self.clients is not None
        settings = self._settings
        leaf = ca.issue(settings.advertise_peer.host, settings.tls_names, self._clock())
        self.clients.set_certificate(leaf.pem, leaf.names)
        self._ca, self._leaf, self._renewal_error = ca, leaf, ""
        self._trust_peers(self._rules)

    def _trust_peers(self, rules: AccessRules) -> None:
        if self.peers is not None and self._ca is not None and self._leaf is not None:
            cas = rules.authorities or self._ca.trusted
            self.peers.set_certificate(self._leaf.pem.decode(), cas)

    def _set_modes(self) -> None:
        """Apply the TLS modes of the access rules to new connections."""
        if self._ca is None or self.clients is None or self.peers is None:
            return
        step = self._rules.step
        self.clients.context.mode = self._rules.clients
        self.clients.admin_context.mode = self.peers.server.mode = step.accepts
        self.peers.encrypts = step.encrypts

    def _on_client_refused(self, reason: str) -> None:
        """Count and log a failed handshake. The client sees only a closed connection."""
        self._metrics.count_handshake_failed()
        now = time.monotonic()
        if now - self._logged_at >= LOG_INTERVAL_SECONDS:
            self._logged_at = now
            _LOG.warning("TLS with a client failed: %s", reason)
