"""Validates the flags of `raftkv node`, and derives the immutable settings of the process.

Contradictory settings are rejected here, before any file is touched.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftkv.node.settings import NodeSettings
from raftkv.node.space import budget
from raftkv.quantities import parse_bytes, parse_seconds
from raftkv.server.api.settings import ETCD_VALUE_BYTES_DEFAULT, TXN_OPS_DEFAULT, ApiSettings
from raftkv.server.config.capacity import (
    WATCHERS_MAX_MAX,
    admission_bytes,
    log_bytes_max,
    memory_bytes,
    watchers_max,
)
from raftkv.server.driver.volume import volume_bytes
from raftkv.server.net.addresses import Address, parse_address
from raftkv.server.peers.peer_list import PeerList, is_named, parse_bare, parse_named
from raftkv.server.tls.contexts import TlsFiles
from raftkv.text_files import BYTE_ORDER_MARK

HEARTBEAT_MS_DEFAULT: Final = 80
ELECTION_MS_DEFAULT: Final = 300
DRAIN_SECONDS_DEFAULT: Final = 8.0
# Kubernetes kills the pod after 60 s, so a longer drain could not finish.
DRAIN_SECONDS_MAX: Final = 40.0
VALUE_BYTES_MAX_DEFAULT: Final = 1 << 20
# A value must fit in one log entry and one peer frame.
VALUE_BYTES_MAX_MAX: Final = 16 << 20

# A smaller number is probably meant to have a unit.
QUOTA_BYTES_MIN: Final = 1 << 10
# The store's memory map grows to several times its size, and must fit in the address space.
QUOTA_BYTES_MAX: Final = 1 << 40
# Without --history-retention, history is kept this long, and longer while it fits the budget.
HISTORY_KEEP_MS_DEFAULT: Final = 600_000
HISTORY_BUDGET_BYTES: Final = 32 << 20
HISTORY_KEEP_FOREVER: Final = "forever"
HISTORY_KEEP_MS_MIN: Final = 1_000
HISTORY_KEEP_MS_MAX: Final = 7 * 24 * 3_600_000
FINALIZE_AFTER_DEFAULT: Final = "24h"
SNAPSHOT_BYTES_MIN_DEFAULT: Final = 64 << 20
SNAPSHOT_BYTES_MIN_MAX: Final = 16 << 30
# A transaction is applied in one turn of the event loop, at about 10 microseconds per operation.
TXN_OPS_MAX_MAX: Final = 10_000

_TICKS_PER_HEARTBEAT: Final = 4
# Election timeouts are drawn from [election, election * 11/6): by default 300 to 550 ms.
_ELECTION_JITTER: Final = 5 / 6
_JWT_METHOD: Final = re.compile(r"(?:RS|PS|ES|HS)(?:256|384|512)|EdDSA")
_JWT_OPTIONS: Final = ("sign-method", "pub-key", "priv-key", "ttl")
_NAME: Final = re.compile(r"[A-Za-z0-9._:\[\]-]{1,253}")


def _milliseconds(text: str) -> int:
    """Parse a duration into milliseconds, which is also the unit of a bare number."""
    return round(parse_seconds(text, bare_unit="ms") * 1000)


class SettingsError(ValueError):
    """The settings are invalid. The message is meant for the user."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Flags:
    """The raw flags of `raftkv node`; None means not given.

    The field names are also those of the flags, environment variables and configuration keys (see
    `ALIASES` too). The configuration file is checked against the field types.
    """

    data: Path
    id: str | None = None
    addr: str = "127.0.0.1:7400"
    peer_addr: str | None = None
    admin_addr: str | None = None
    metrics_addr: str | None = None
    advertise_peer: str | None = None
    advertise_client: str | None = None
    peers: str | None = None
    heartbeat_ms: int = HEARTBEAT_MS_DEFAULT
    election_ms: int = ELECTION_MS_DEFAULT
    drain_seconds: float = DRAIN_SECONDS_DEFAULT
    max_value_bytes: int | None = None
    max_txn_ops: int = TXN_OPS_DEFAULT
    max_watchers: int | None = None
    quota_bytes: int | None = None
    history_keep: str | None = None
    snapshot_min_bytes: int = SNAPSHOT_BYTES_MIN_DEFAULT
    finalize_after: str = FINALIZE_AFTER_DEFAULT
    tls_cert: Path | None = None
    tls_key: Path | None = None
    tls_ca: Path | None = None
    peer_tls_cert: Path | None = None
    peer_tls_key: Path | None = None
    peer_tls_ca: Path | None = None
    authority: Path | None = None
    tls_names: str | None = None
    access_file: Path | None = None
    audit: str = "changes"
    auth_token: str | None = None
    auth_token_file: Path | None = None
    auth_token_ttl: str | None = None
    strict_reconfig_check: bool = False
    strict_etcd: bool = False
    watch_progress_notify_interval: str = "5s"
    rebuild: bool = False
    runtime_dir: Path | None = None
    stop_at_eof: bool = False
    log_format: str = "text"
    log_level: str = "info"


#: Maps the preferred name of a renamed setting to its original name. Both are accepted.
ALIASES: Final = {"ca_dir": "authority", "history_retention": "history_keep"}

#: The parser of each field of `Flags` that is a duration or a size.
QUANTITIES: Final[Mapping[str, Callable[[str], float]]] = {
    "heartbeat_ms": _milliseconds,
    "election_ms": _milliseconds,
    "drain_seconds": parse_seconds,
    "max_value_bytes": parse_bytes,
    "quota_bytes": parse_bytes,
    "snapshot_min_bytes": parse_bytes,
}


@dataclass(frozen=True, slots=True)
class JwtKey:
    """The algorithm and key file that verify etcd users' JWTs."""

    method: str
    path: Path


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerSettings:
    """The validated settings of a node process."""

    name: str
    addr: Address
    peer_addr: Address
    admin_addr: Address | None  # None: admin calls are served on ``addr``
    metrics_addr: Address | None  # None: metrics are served on ``addr`` only
    advertise_peer: Address  # the address that peers connect to
    advertise_client: str  # "http(s)://host:port", the target of redirects
    tls: TlsFiles | None  # None: the client and admin listeners use plain text
    peer_tls: TlsFiles | None  # None: peer connections are unencrypted and unauthenticated
    ca_dir: Path | None  # the cluster's CA, from which the node issues its own certificate
    tls_names: tuple[str, ...]  # additional names for that certificate, besides the peer host
    token_file: Path | None
    jwt_key: JwtKey | None
    access_file: Path | None  # TLS mode and grants, written by the operator
    audits_writes: bool  # audit writes too, not only denied requests and cluster changes
    token_ttl_seconds: float | None  # for etcd user tokens; None means no expiry
    strict_reconfig_check: bool
    strict_etcd: bool
    etcd_progress_seconds: float
    peers: PeerList | None  # None: wait for bootstrap, or to be added
    data: Path
    runtime_dir: Path | None  # None: the system's temporary directory
    rebuild: bool  # discard the state machine's store and rebuild it from the log
    stop_at_eof: bool  # exit when standard input is closed
    heartbeat_ms: int
    election_ms: int
    drain_seconds: float
    value_bytes_max: int
    etcd_value_bytes_max: int
    txn_ops_max: int
    watchers_max: int | None  # None follows the node's memory
    quota_bytes: int | None  # None: derived from the size of the volume
    history_keep_ms: int  # 0: only clients compact history
    history_budget_bytes: int  # 0: history is kept by its age alone
    snapshot_bytes_min: int
    finalize_after_seconds: float | None  # None: upgrades are finalized only on request
    log_format: str  # "text" or "json"
    log_level: str

    @property
    def warnings(self) -> tuple[str, ...]:
        """Warnings about the settings, logged at startup and shown in `/v1/status`."""
        insecure = self._insecure
        if not insecure:
            return ()
        listed = ", ".join(f"{what} ({address})" for what, address in insecure.items())
        warning = f"listening beyond loopback without TLS for {listed}"
        if self.token_file is not None and insecure.keys() - {"peers"}:
            warning += "; tokens are sent unencrypted"
        return (warning,)

    @property
    def insecure_listeners(self) -> tuple[str, ...]:
        """The names of the plain-text listeners that are bound to a non-loopback address."""
        return tuple(self._insecure)

    @property
    def _insecure(self) -> dict[str, Address]:
        listeners = (
            ("clients", self.addr, self.tls),
            ("peers", self.peer_addr, self.peer_tls),
            ("administrators", self.admin_addr, self.tls),
        )
        if self.ca_dir is not None:
            return {}
        return {
            what: address
            for what, address, tls in listeners
            if tls is None and address is not None and not address.is_loopback
        }

    def node_settings(self, version: str) -> NodeSettings:
        """Return the `Node` settings, sized for the memory and volume. May raise OSError."""
        tick_ms = self.heartbeat_ms / _TICKS_PER_HEARTBEAT
        election_ticks = round(self.election_ms / tick_ms)
        total_bytes = volume_bytes(self.data)
        return NodeSettings(
            name=self.name,
            peer_url=str(self.advertise_peer),
            client_url=self.advertise_client,
            version=version,
            tick_seconds=tick_ms / 1000,
            heartbeat_ticks=_TICKS_PER_HEARTBEAT,
            election_ticks=election_ticks,
            election_jitter_ticks=int(election_ticks * _ELECTION_JITTER),
            quota_bytes=(
                budget.default_quota_bytes(total_bytes)
                if self.quota_bytes is None
                else self.quota_bytes
            ),
            quota_follows_volume=self.quota_bytes is None,
            segment_bytes=budget.segment_bytes(total_bytes),
            snapshot_keep_free_bytes=budget.margin_bytes(total_bytes),
            history_keep_ms=self.history_keep_ms,
            history_budget_bytes=self.history_budget_bytes,
            compacts_for_space=self.history_keep_ms > 0,
            snapshot_bytes_min=self.snapshot_bytes_min,
            finalize_after_seconds=self.finalize_after_seconds,
            log_bytes_max=log_bytes_max(memory_bytes()),
            pinned_bytes_max=admission_bytes(memory_bytes()) // 4,
            pending_bytes_max=admission_bytes(memory_bytes()) // 2,
        )

    def api_settings(self) -> ApiSettings:
        """Return the settings of the API listeners."""
        return ApiSettings(
            node_name=self.name,
            value_bytes_max=self.value_bytes_max,
            etcd_value_bytes_max=self.etcd_value_bytes_max,
            txn_ops_max=self.txn_ops_max,
            watchers_max=(
                watchers_max(memory_bytes()) if self.watchers_max is None else self.watchers_max
            ),
            admission_bytes=admission_bytes(memory_bytes()),
            token_ttl_seconds=self.token_ttl_seconds,
            strict_reconfig_check=self.strict_reconfig_check,
            strict_etcd=self.strict_etcd,
            etcd_progress_seconds=self.etcd_progress_seconds,
            warnings=self.warnings,
            insecure_listeners=self.insecure_listeners,
            serves_both_schemes=self.ca_dir is not None,
        )


def resolve(flags: Flags, hostname: str) -> ServerSettings:
    """Validate ``flags`` and fill in defaults. Raises SettingsError."""
    try:
        return _resolve(flags, hostname)
    except SettingsError:
        raise
    except ValueError as error:
        raise SettingsError(str(error)) from None


def _resolve(flags: Flags, hostname: str) -> ServerSettings:
    _check_numbers(flags)
    addr = _address("--addr", flags.addr)
    peer_addr = _optional_address("--peer-addr", flags.peer_addr) or _default_peer_addr(addr)
    admin_addr = _optional_address("--admin-addr", flags.admin_addr)
    metrics_addr = _optional_address("--metrics-addr", flags.metrics_addr)
    _check_distinct(addr, peer_addr, admin_addr, metrics_addr)
    name, peers, advertise_peer = _resolve_peers(flags, peer_addr, hostname)
    if _NAME.fullmatch(name) is None:
        raise SettingsError(f"--id {name!r} may contain only letters, digits and . _ -")
    tls = _tls_files("tls", flags.tls_cert, flags.tls_key, flags.tls_ca)
    peer_tls = _tls_files(
        "peer-tls", flags.peer_tls_cert, flags.peer_tls_key, flags.peer_tls_ca, needs_ca=True
    )
    if flags.authority is not None and peer_tls is not None:
        raise SettingsError(
            "--ca-dir (--authority) issues the peer certificate; omit --peer-tls-cert"
        )
    if flags.authority is None and flags.tls_names is not None:
        raise SettingsError("--tls-names requires --ca-dir (--authority)")
    scheme = "http" if tls is None else "https"
    advertise_client = _client_url(scheme, flags.advertise_client, _reachable(addr, hostname))
    jwt_key, jwt_ttl = _auth_token(flags.auth_token)
    ttl = jwt_ttl if flags.auth_token_ttl is None else flags.auth_token_ttl
    return ServerSettings(
        name=name,
        addr=addr,
        peer_addr=peer_addr,
        admin_addr=admin_addr,
        metrics_addr=metrics_addr,
        advertise_peer=advertise_peer,
        advertise_client=advertise_client,
        tls=tls,
        peer_tls=peer_tls,
        ca_dir=flags.authority,
        tls_names=_tls_names(advertise_client, flags.tls_names),
        token_file=flags.auth_token_file,
        access_file=flags.access_file,
        jwt_key=jwt_key,
        token_ttl_seconds=_token_ttl_seconds(ttl),
        audits_writes=flags.audit == "writes",
        strict_reconfig_check=flags.strict_reconfig_check,
        strict_etcd=flags.strict_etcd,
        etcd_progress_seconds=_progress_seconds(flags.watch_progress_notify_interval),
        peers=peers,
        data=flags.data,
        runtime_dir=flags.runtime_dir,
        rebuild=flags.rebuild,
        stop_at_eof=flags.stop_at_eof,
        heartbeat_ms=flags.heartbeat_ms,
        election_ms=flags.election_ms,
        drain_seconds=flags.drain_seconds,
        value_bytes_max=flags.max_value_bytes or VALUE_BYTES_MAX_DEFAULT,
        etcd_value_bytes_max=flags.max_value_bytes or ETCD_VALUE_BYTES_DEFAULT,
        txn_ops_max=flags.max_txn_ops,
        watchers_max=flags.max_watchers,
        quota_bytes=flags.quota_bytes,
        history_keep_ms=_history_keep_ms(flags.history_keep),
        history_budget_bytes=HISTORY_BUDGET_BYTES if flags.history_keep is None else 0,
        snapshot_bytes_min=flags.snapshot_min_bytes,
        finalize_after_seconds=_finalize_after_seconds(flags.finalize_after),
        log_format=flags.log_format,
        log_level=flags.log_level,
    )


def _address(flag: str, text: str) -> Address:
    try:
        return parse_address(text)
    except ValueError as error:
        raise SettingsError(f"{flag}: {error}") from None


def _optional_address(flag: str, text: str | None) -> Address | None:
    return None if text is None else _address(flag, text)


def _check_numbers(flags: Flags) -> None:
    if not 10 <= flags.heartbeat_ms <= 10_000:
        raise SettingsError("--heartbeat-ms must be between 10 and 10000")
    if flags.election_ms < 3 * flags.heartbeat_ms:
        # A single lost heartbeat must not start an election.
        raise SettingsError(
            f"--election-ms {flags.election_ms} is less than three heartbeats "
            f"of {flags.heartbeat_ms} ms"
        )
    if flags.election_ms > 60_000:
        raise SettingsError("--election-ms must be at most 60000")
    if not 0 <= flags.drain_seconds <= DRAIN_SECONDS_MAX:
        raise SettingsError(f"--drain-seconds must be between 0 and {DRAIN_SECONDS_MAX:g}")
    for flag, number, least, most in (
        (
            "--max-value-bytes",
            1 if flags.max_value_bytes is None else flags.max_value_bytes,
            1,
            VALUE_BYTES_MAX_MAX,
        ),
        ("--max-txn-ops", flags.max_txn_ops, 1, TXN_OPS_MAX_MAX),
        ("--max-watchers", flags.max_watchers or 0, 0, WATCHERS_MAX_MAX),
        (
            "--quota-bytes",
            QUOTA_BYTES_MIN if flags.quota_bytes is None else flags.quota_bytes,
            QUOTA_BYTES_MIN,
            QUOTA_BYTES_MAX,
        ),
        ("--snapshot-min-bytes", flags.snapshot_min_bytes, 1, SNAPSHOT_BYTES_MIN_MAX),
    ):
        if not least <= number <= most:
            raise SettingsError(f"{flag} must be between {least} and {most}")


def _auth_token(text: str | None) -> tuple[JwtKey | None, str | None]:
    """Parse etcd's `--auth-token`, and return the key and the ``ttl`` option."""
    if text is None or text == "simple":
        return None, None
    kind, *pairs = (part.strip() for part in text.split(","))
    options = {name: value for name, _, value in (pair.partition("=") for pair in pairs)}
    if kind != "jwt" or len(options) != len(pairs) or options.keys() - set(_JWT_OPTIONS):
        names = ", ".join(_JWT_OPTIONS)
        raise SettingsError(f"--auth-token must be 'simple', or 'jwt' with the options {names}")
    method = options.get("sign-method", "")
    if _JWT_METHOD.fullmatch(method) is None:
        raise SettingsError("--auth-token needs a sign-method such as RS256, ES256 or EdDSA")
    # An HMAC key is a secret, so a public key must never serve as one.
    is_secret = method.startswith("HS")
    path = (None if is_secret else options.get("pub-key")) or options.get("priv-key")
    if not path:
        raise SettingsError(f"--auth-token needs {'priv-key' if is_secret else 'pub-key'}=FILE")
    return JwtKey(method, Path(path)), options.get("ttl")


def _token_ttl_seconds(text: str | None) -> float | None:
    if text is None:
        return None
    try:
        # etcd's flag of the same name takes a number of seconds.
        seconds = parse_seconds(f"{text}s" if text.isdigit() else text)
    except ValueError as error:
        raise SettingsError(f"--auth-token-ttl: {error}") from None
    if seconds < 1:
        raise SettingsError(f"--auth-token-ttl must be at least 1s, not {text}")
    return seconds


def _progress_seconds(text: str) -> float:
    try:
        seconds = parse_seconds(text)
    except ValueError as error:
        raise SettingsError(f"--watch-progress-notify-interval: {error}") from None
    if not 0.1 <= seconds <= 3600:
        raise SettingsError("--watch-progress-notify-interval must be between 100ms and 1h")
    return seconds


def _history_keep_ms(text: str | None) -> int:
    if text is None:
        return HISTORY_KEEP_MS_DEFAULT
    if text == HISTORY_KEEP_FOREVER:
        return 0
    try:
        keep_ms = round(parse_seconds(text) * 1000)
    except ValueError as error:
        raise SettingsError(f"--history-retention (--history-keep): {error}") from None
    if not HISTORY_KEEP_MS_MIN <= keep_ms <= HISTORY_KEEP_MS_MAX:
        raise SettingsError(
            "--history-retention (--history-keep) must be between 1s and 7d, or 'forever'"
        )
    return keep_ms


def _finalize_after_seconds(text: str) -> float | None:
    try:
        return None if text == "never" else parse_seconds(text)
    except ValueError as error:
        raise SettingsError(f"--finalize-after: {error}, or 'never'") from None


def _tls_files(
    prefix: str, cert: Path | None, key: Path | None, ca: Path | None, *, needs_ca: bool = False
) -> TlsFiles | None:
    """Return a group of TLS files, which must be either complete or absent."""
    flags = {f"--{prefix}-cert": cert, f"--{prefix}-key": key, f"--{prefix}-ca": ca}
    given = [flag for flag, path in flags.items() if path is not None]
    if not given:
        return None
    if cert is None or key is None or (needs_ca and ca is None):
        needed = list(flags) if needs_ca else list(flags)[:2]
        missing = [flag for flag in needed if flags[flag] is None]
        raise SettingsError(f"{' and '.join(given)} must be used with {' and '.join(missing)}")
    return TlsFiles(cert, key, ca)


def _tls_names(advertise_client: str, more: str | None) -> tuple[str, ...]:
    """Return the names under which clients reach the node."""
    host = parse_address(advertise_client.rpartition("://")[2]).host
    listed = (more or "").removeprefix(BYTE_ORDER_MARK).split(",")
    return (host, *(name.strip() for name in listed if name.strip()))


def _default_peer_addr(addr: Address) -> Address:
    if addr.port == 65535:
        raise SettingsError("--peer-addr is required when the port of --addr is 65535")
    return Address(addr.host, addr.port + 1)


def _check_distinct(*addresses: Address | None) -> None:
    given = [address for address in addresses if address is not None]
    for address in given:
        if given.count(address) > 1:
            raise SettingsError(f"two listeners cannot share {address}")


def _resolve_peers(
    flags: Flags, peer_addr: Address, hostname: str
) -> tuple[str, PeerList | None, Address]:
    """Return the node's name, its peer list and its advertised peer address."""
    given = _optional_address("--advertise-peer", flags.advertise_peer)
    if given is not None and given.is_wildcard:
        raise SettingsError(
            f"--advertise-peer {given} is a wildcard, which peers cannot connect to"
        )
    advertised = given or _reachable(peer_addr, hostname)
    name = hostname if flags.id is None else flags.id
    if flags.peers is None:
        return name, None, advertised
    if not is_named(flags.peers):
        peers = parse_bare(flags.peers, advertised)
        # Nodes on one machine share a host name, so the address is the better default.
        return flags.id or peers.own.label, peers, peers.own.address
    peers = parse_named(flags.peers, name)
    listed = peers.own.address
    if given is None and listed.port != peer_addr.port:
        raise SettingsError(
            f"--peers lists {name} at {listed}, but it listens for peers at {peer_addr}; "
            "set --peer-addr, or --advertise-peer if the port is forwarded"
        )
    if given is not None and given != listed:
        raise SettingsError(f"--peers lists {name} at {listed}, but --advertise-peer is {given}")
    return name, peers, listed


def _reachable(address: Address, hostname: str) -> Address:
    return Address(hostname, address.port) if address.is_wildcard else address


def _client_url(scheme: str, given: str | None, default: Address) -> str:
    """Return the advertised client URL. ``scheme`` applies unless ``given`` has its own."""
    if given is None:
        return f"{scheme}://{default}"
    given_scheme, separator, rest = given.rpartition("://")
    if separator:
        scheme = given_scheme.lower()
    if scheme not in ("http", "https"):
        raise SettingsError(f"--advertise-client {given}: the scheme must be http or https")
    address = _address("--advertise-client", rest.removesuffix("/"))
    if address.is_wildcard:
        raise SettingsError(f"--advertise-client {given} is a wildcard, which clients cannot use")
    return f"{scheme}://{address}"
