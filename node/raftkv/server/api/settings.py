"""What the HTTP listeners of a node need to know: limits, and what to say of the node."""

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass

import msgspec

from raftkv.server.http.plain_clients import PlainClients

# etcd's defaults.
ETCD_VALUE_BYTES_DEFAULT = 1536 << 10
TXN_OPS_DEFAULT = 128

#: Takes a backup for a new cluster: its id, the size if that is known, the bytes. Raises Refused.
TakeBackup = Callable[[str, int | None, AsyncIterator[bytes]], Awaitable[None]]

#: Leaves a cluster without a majority for a new one of this id. Raises Refused.
BeginAnew = Callable[[str], Awaitable[None]]


class TlsStatus(msgspec.Struct, frozen=True):
    """How far a node is on the way to encrypted connections, for who leads it there."""

    step: int  # see `raftkv.server.auth.access_file`
    clients: str  # "Optional", "Required" or "Disabled"
    authorities: tuple[str, ...]  # whom it trusts as peers: SHA-256 of their certificates
    issued_by: str  # of whom its own certificate is, alike
    plain_links: int  # connections with peers that are not encrypted
    plain_clients: int  # clients that came without TLS within the last ten minutes
    access_sha256: str | None = None  # SHA-256 of the access file in force


class CertificateStatus(msgspec.Struct, frozen=True):
    """A certificate in use. Of a chain or CA bundle, the one that needs renewal first."""

    use: str  # "tls", "tls_ca", "peer_tls", "peer_tls_ca", "node" or "cluster_ca"
    subject: str
    not_after: str  # RFC 3339
    expiring: bool


@dataclass(frozen=True, slots=True)
class HttpSettings:
    """What the listeners of a node need to know. Times in seconds, sizes in bytes."""

    node_name: str  # visible ASCII: stands in a header of every answer
    value_bytes_max: int = 1 << 20
    etcd_value_bytes_max: int = ETCD_VALUE_BYTES_DEFAULT
    txn_ops_max: int = TXN_OPS_DEFAULT  # in each list of a transaction
    watchers_max: int = 10_000
    token_ttl_seconds: float | None = None  # of etcd users' tokens; None: they do not expire
    watch_progress_seconds: float = 8.0  # clients are promised 10
    # For `/v1/status`, what an administrator should know: always, and since something happened.
    warnings: tuple[str, ...] = ()
    more_warnings: Callable[[], tuple[str, ...]] = tuple
    insecure_listeners: tuple[str, ...] = ()  # beyond loopback and without TLS: their names

    # Clients may come by http or https: members are named to each as it came itself.
    takes_both: bool = False
    plain_clients: PlainClients | None = None  # counts those who come by http
    tls_status: Callable[[], TlsStatus | None] = lambda: None
    certificates: Callable[[], tuple[CertificateStatus, ...]] = tuple

    # None: nothing can be restored here.
    take_backup: TakeBackup | None = None
    begin_anew: BeginAnew | None = None

    # Limits against slow and greedy clients, who may be hostile or just broken.
    head_seconds_max: float = 10.0  # from connecting, or a head's first byte, to its last
    body_seconds_max: float = 30.0
    unread_seconds_max: float = 30.0  # an answer that the client does not take
    # How long the rest of a refused body is discarded, so that the client sees the refusal.
    linger_seconds: float = 2.0
    # Above the 600 s that the longest-lived common proxies keep their connections.
    keepalive_seconds: float = 620.0
    connections_max: int = 16384  # a node sets it by `raftkv.server.capacity`

    @property
    def etcd_request_bytes_max(self) -> int:
        """The largest request of etcd's API. Like etcd, it allows 512 KiB of overhead."""
        return max(self.etcd_value_bytes_max, ETCD_VALUE_BYTES_DEFAULT) + (512 << 10)

    def __post_init__(self) -> None:
        if not (self.node_name and self.node_name.isascii() and self.node_name.isprintable()):
            raise ValueError(f"a node's name is visible ASCII, not {self.node_name!r}")
