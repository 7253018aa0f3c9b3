"""The limits of a node's API, and the parts of its status that come from the process."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Flag
from typing import Final

import msgspec

from raftkv.node.problems import NodeProblem
from raftkv.server.net.plain_clients import PlainClients

# etcd's defaults.
ETCD_VALUE_BYTES_DEFAULT = 1536 << 10
TXN_OPS_DEFAULT = 128
ADMISSION_BYTES_MAX = 128 << 20


class Listener(Flag):
    """The listeners that serve a route. One socket can have several of these roles."""

    CLIENT = 1  # --addr
    ADMIN = 2  # --admin-addr; the client listener when that is not set
    METRICS = 4  # --metrics-addr


CLIENT: Final = Listener.CLIENT
ADMIN: Final = Listener.ADMIN
ANY: Final = Listener.CLIENT | Listener.ADMIN | Listener.METRICS


class TlsStatus(msgspec.Struct, frozen=True):
    """The progress of a node's migration to TLS, which the operator follows."""

    step: int  # see `raftkv.server.auth.access_file`
    clients: str  # "Optional", "Required" or "Disabled"
    authorities: tuple[str, ...]  # SHA-256 of each CA that is trusted for peers
    issued_by: str  # SHA-256 of the CA that issued this node's certificate
    plain_links: int  # unencrypted peer connections
    plain_clients: int  # clients that used plain text in the last ten minutes
    access_sha256: str | None = None  # SHA-256 of the access file in use


class CertificateStatus(msgspec.Struct, frozen=True):
    """A certificate in use. For a chain or CA bundle, this is the one that needs renewal first."""

    use: str  # "tls", "tls_ca", "peer_tls", "peer_tls_ca", "node" or "cluster_ca"
    subject: str
    not_after: str  # RFC 3339
    expiring: bool


@dataclass(frozen=True, slots=True)
class ApiSettings:
    """The settings for all protocols. Listeners differ only in those for their connections."""

    node_name: str  # printable ASCII, because it is sent in a header of every response
    value_bytes_max: int = 1 << 20
    etcd_value_bytes_max: int = ETCD_VALUE_BYTES_DEFAULT
    txn_ops_max: int = TXN_OPS_DEFAULT  # in each list of a transaction
    watchers_max: int = 10_000
    admission_bytes: int = ADMISSION_BYTES_MAX  # see `raftkv.server.api.admission`
    token_ttl_seconds: float | None = None  # lifetime of etcd user tokens; None means no expiry
    strict_reconfig_check: bool = False  # see `raftkv.server.etcd.members`
    strict_etcd: bool = False  # see `raftkv.server.etcd.strict`
    watch_progress_seconds: float = 8.0  # the API guarantees at most 10 s
    etcd_progress_seconds: float = 5.0  # for etcd watches that request progress notifications
    # For `/v1/status`: the warnings about insecure listeners, and the problems of watched files.
    warnings: tuple[str, ...] = ()
    file_problems: Callable[[], Iterable[NodeProblem]] = tuple
    insecure_listeners: tuple[str, ...] = ()  # plain-text listeners on non-loopback addresses

    #: Returns whether the node's peers say that it is not a member (`process.removal`).
    is_unlisted: Callable[[], bool] = lambda: False

    # The port serves both http and https, so member URLs use the scheme of each caller.
    serves_both_schemes: bool = False
    plain_clients: PlainClients | None = None  # counts the clients that use http
    tls_status: Callable[[], TlsStatus | None] = lambda: None
    certificates: Callable[[], tuple[CertificateStatus, ...]] = tuple

    # Limits that protect against slow or misbehaving clients.
    header_seconds_max: float = 10.0  # time to send the headers, from connect or their first byte
    body_seconds_max: float = 30.0
    unread_seconds_max: float = 30.0  # how long a client may leave a response unread
    # How long the rest of a rejected body is discarded, so that the client sees the error.
    linger_seconds: float = 2.0
    # Longer than any common proxy keeps an idle connection (600 s).
    keepalive_seconds: float = 620.0
    connections_max: int = 16384  # a real node derives this in `raftkv.server.config.capacity`

    @property
    def etcd_request_bytes_max(self) -> int:
        """The maximum size of an etcd API request. As in etcd, it includes 512 KiB of overhead."""
        return max(self.etcd_value_bytes_max, ETCD_VALUE_BYTES_DEFAULT) + (512 << 10)

    def __post_init__(self) -> None:
        if not (self.node_name and self.node_name.isascii() and self.node_name.isprintable()):
            raise ValueError(f"the node name must be printable ASCII, not {self.node_name!r}")
