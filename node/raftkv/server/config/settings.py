"""Checks how the flags of `raftkv node` combine, and derives the settings that follow from them.

Contradictory settings are rejected here, before any file is touched.
"""

import re
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path
from typing import Final

from raftkv.node.settings import NodeSettings
from raftkv.node.space import budget
from raftkv.server.config.capacity import (
    admission_bytes,
    log_bytes_max,
    memory_bytes,
)
from raftkv.server.config.declaration import SettingsError
from raftkv.server.config.flags import (
    HISTORY_BUDGET_BYTES,
    HISTORY_SECONDS_DEFAULT,
    Flags,
    parse_flags,
)
from raftkv.server.driver.volume import volume_bytes
from raftkv.server.net.addresses import Address, parse_address
from raftkv.server.peers.peer_list import PeerList, is_named, parse_bare, parse_named
from raftkv.server.tls.contexts import TlsFiles
from raftkv.text_files import BYTE_ORDER_MARK

_TICKS_PER_HEARTBEAT: Final = 4
# Election timeouts are drawn from [election, election * 11/6): by default 300 to 550 ms.
_ELECTION_JITTER: Final = 5 / 6
_JWT_METHOD: Final = re.compile(r"(?:RS|PS|ES|HS)(?:256|384|512)|EdDSA")
_JWT_OPTIONS: Final = ("sign-method", "pub-key", "priv-key", "ttl")
_NAME: Final = re.compile(r"[A-Za-z0-9._:\[\]-]{1,253}")


@dataclass(frozen=True, slots=True)
class JwtKey:
    """The algorithm and key file that verify etcd users' JWTs."""

    method: str
    path: Path


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerSettings:
    """The flags of a node process, and the values that depend on several of them."""

    flags: Flags
    name: str
    peer_addr: Address
    advertise_peer: Address  # the address that peers connect to
    advertise_client: str  # "http(s)://host:port", the target of redirects
    peers: PeerList | None  # None: wait for bootstrap, or to be added
    tls: TlsFiles | None  # None: the client and admin listeners use plain text
    peer_tls: TlsFiles | None  # None: peer connections are unencrypted and unauthenticated
    tls_names: tuple[str, ...]  # for the certificate that the node issues, besides the peer host
    jwt_key: JwtKey | None

    @property
    def warnings(self) -> tuple[str, ...]:
        """Warnings about the settings, logged at startup and shown in `/v1/status`."""
        insecure = self._insecure
        if not insecure:
            return ()
        listed = ", ".join(f"{what} ({address})" for what, address in insecure.items())
        warning = f"listening beyond loopback without TLS for {listed}"
        if self.flags.auth_token_file is not None and insecure.keys() - {"peers"}:
            warning += "; tokens are sent unencrypted"
        return (warning,)

    @property
    def insecure_listeners(self) -> tuple[str, ...]:
        """The names of the plain-text listeners that are bound to a non-loopback address."""
        return tuple(self._insecure)

    @property
    def _insecure(self) -> dict[str, Address]:
        listeners = (
            ("clients", self.flags.addr, self.tls),
            ("peers", self.peer_addr, self.peer_tls),
            ("administrators", self.flags.admin_addr, self.tls),
        )
        if self.flags.ca_dir is not None:
            return {}
        return {
            what: address
            for what, address, tls in listeners
            if tls is None and address is not None and not address.is_loopback
        }

    def node_settings(self, version: str) -> NodeSettings:
        """Return the `Node` settings, sized for the memory and volume. May raise OSError."""
        flags = self.flags
        retention = flags.history_retention or HISTORY_SECONDS_DEFAULT
        tick_ms = flags.heartbeat_ms / _TICKS_PER_HEARTBEAT
        election_ticks = round(flags.election_ms / tick_ms)
        total_bytes = volume_bytes(flags.data)
        return NodeSettings(
            name=self.name,
            peer_url=str(self.advertise_peer),
            client_url=self.advertise_client,
            version=version,
            tick_seconds=tick_ms / 1000,
            heartbeat_ticks=_TICKS_PER_HEARTBEAT,
            election_ticks=election_ticks,
            election_jitter_ticks=int(election_ticks * _ELECTION_JITTER),
            quota_bytes=flags.quota_bytes or budget.default_quota_bytes(total_bytes),
            quota_follows_volume=flags.quota_bytes is None,
            segment_bytes=budget.segment_bytes(total_bytes),
            snapshot_keep_free_bytes=budget.margin_bytes(total_bytes),
            history_keep_ms=round(retention * 1000) if retention < inf else 0,
            history_budget_bytes=HISTORY_BUDGET_BYTES if flags.history_retention is None else 0,
            compacts_for_space=retention < inf,
            snapshot_bytes_min=flags.snapshot_min_bytes,
            finalize_after_seconds=flags.finalize_after if flags.finalize_after < inf else None,
            log_bytes_max=log_bytes_max(memory_bytes()),
            pinned_bytes_max=admission_bytes(memory_bytes()) // 4,
            pending_bytes_max=admission_bytes(memory_bytes()) // 2,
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
    if flags.election_ms < 3 * flags.heartbeat_ms:
        # A single lost heartbeat must not start an election.
        raise SettingsError(
            f"--election-ms {flags.election_ms} is less than three heartbeats "
            f"of {flags.heartbeat_ms} ms"
        )
    peer_addr = flags.peer_addr or _default_peer_addr(flags.addr)
    _check_distinct(flags.addr, peer_addr, flags.admin_addr, flags.metrics_addr)
    name, peers, advertise_peer = _resolve_peers(flags, peer_addr, hostname)
    if _NAME.fullmatch(name) is None:
        raise SettingsError(f"--id {name!r} may contain only letters, digits and . _ -")
    tls = _tls_files("tls", flags.tls_cert, flags.tls_key, flags.tls_ca)
    peer_tls = _tls_files(
        "peer-tls", flags.peer_tls_cert, flags.peer_tls_key, flags.peer_tls_ca, needs_ca=True
    )
    if flags.ca_dir is not None and peer_tls is not None:
        raise SettingsError(
            "--ca-dir (--authority) issues the peer certificate; omit --peer-tls-cert"
        )
    is_encrypted = flags.ca_dir is not None or peer_tls is not None
    if not (is_encrypted or peer_addr.is_loopback or flags.allow_plain_peers):
        raise SettingsError(
            f"the peer port {peer_addr} has no TLS, so everyone who can reach it could read and "
            "change all data. Set --ca-dir (see `raftkv certs`), or for a single node "
            f"--peer-addr 127.0.0.1:{peer_addr.port}. If you trust the network, set "
            "--allow-plain-peers"
        )
    if flags.ca_dir is None and flags.tls_names is not None:
        raise SettingsError("--tls-names requires --ca-dir (--authority)")
    scheme = "http" if tls is None else "https"
    advertise_client = _client_url(scheme, flags.advertise_client, _reachable(flags.addr, hostname))
    jwt_key, jwt_ttl = _auth_token(flags.auth_token)
    if flags.auth_token_ttl is None and jwt_ttl is not None:
        flags = replace(flags, auth_token_ttl=parse_flags(auth_token_ttl=jwt_ttl).auth_token_ttl)
    return ServerSettings(
        flags=flags,
        name=name,
        peer_addr=peer_addr,
        advertise_peer=advertise_peer,
        advertise_client=advertise_client,
        peers=peers,
        tls=tls,
        peer_tls=peer_tls,
        tls_names=_tls_names(advertise_client, flags.tls_names),
        jwt_key=jwt_key,
    )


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
    given = flags.advertise_peer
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
    try:
        address = parse_address(rest.removesuffix("/"))
    except ValueError as error:
        raise SettingsError(f"--advertise-client: {error}") from None
    if address.is_wildcard:
        raise SettingsError(f"--advertise-client {given} is a wildcard, which clients cannot use")
    return f"{scheme}://{address}"
