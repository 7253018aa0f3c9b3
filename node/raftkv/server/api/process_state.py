"""The parts of a node's status that come from its process, and change while it runs."""

from collections.abc import Callable, Iterable
from typing import NamedTuple

import msgspec

from raftkv.node.problems import NodeProblem
from raftkv.server.auth.closed import Anonymous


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


class ProcessState(NamedTuple):
    """Functions that return the current values."""

    file_problems: Callable[[], Iterable[NodeProblem]] = tuple
    tls_status: Callable[[], TlsStatus | None] = lambda: None
    certificates: Callable[[], tuple[CertificateStatus, ...]] = tuple
    #: Whether the node's peers say that it is not a member (`process.removal`).
    is_unlisted: Callable[[], bool] = lambda: False
    #: Which callers the client port serves without credentials.
    anonymous: Callable[[], Anonymous] = lambda: Anonymous.LOCAL
    #: Why it serves no client at all, or an empty string (`auth.closed.lacks_credentials`).
    missing_credentials: Callable[[], str] = str
