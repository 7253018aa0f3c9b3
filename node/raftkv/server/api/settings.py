"""The listeners of a node's API, and their limits."""

from dataclasses import dataclass, field
from enum import Flag
from functools import cached_property
from typing import Final, Self

from raftkv.server.config.capacity import (
    ADMISSION_BYTES_MAX,
    CONNECTIONS_MAX,
    admission_bytes,
    memory_bytes,
    unsent_bytes_max,
)
from raftkv.server.config.flags import ETCD_VALUE_BYTES_DEFAULT, VALUE_BYTES_DEFAULT, Flags
from raftkv.server.config.settings import ServerSettings


class Listener(Flag):
    """The listeners that serve a route. One socket can have several of these roles."""

    CLIENT = 1  # --addr
    ADMIN = 2  # --admin-addr; the client listener when that is not set
    METRICS = 4  # --metrics-addr


CLIENT: Final = Listener.CLIENT
ADMIN: Final = Listener.ADMIN
ANY: Final = Listener.CLIENT | Listener.ADMIN | Listener.METRICS


@dataclass(frozen=True)
class ApiSettings:
    """The settings for all protocols. Listeners differ only in those for their connections."""

    node_name: str  # printable ASCII, because it is sent in a header of every response
    flags: Flags = field(default_factory=Flags)
    admission_bytes: int = ADMISSION_BYTES_MAX  # see `raftkv.server.admission`
    watch_progress_seconds: float = 8.0  # the HTTP API guarantees at most 10 s
    # For `/v1/status`: the plain-text listeners on non-loopback addresses, and their warning.
    insecure_listeners: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()

    # Limits that protect against slow or misbehaving clients.
    header_seconds_max: float = 10.0  # time to send the headers, from connect or their first byte
    body_seconds_max: float = 30.0
    unread_seconds_max: float = 30.0  # how long a client may leave a response unread
    unsent_bytes_max: int = 1 << 30  # see `raftkv.server.net.unsent`
    # How long the rest of a rejected body is discarded, so that the client sees the error.
    linger_seconds: float = 2.0
    # Longer than any common proxy keeps an idle connection (600 s).
    keepalive_seconds: float = 620.0
    connections_max: int = CONNECTIONS_MAX

    @classmethod
    def of(cls, server: ServerSettings) -> Self:
        return cls(
            server.name,
            server.flags,
            admission_bytes=admission_bytes(memory_bytes()),
            unsent_bytes_max=unsent_bytes_max(memory_bytes()),
            insecure_listeners=server.insecure_listeners,
            warnings=server.warnings,
        )

    @cached_property
    def serves_both_schemes(self) -> bool:
        """Whether the port serves http and https, so that member URLs use each caller's scheme."""
        return self.flags.ca_dir is not None

    @cached_property
    def value_bytes_max(self) -> int:
        return self.flags.max_value_bytes or VALUE_BYTES_DEFAULT

    @cached_property
    def etcd_value_bytes_max(self) -> int:
        return self.flags.max_value_bytes or ETCD_VALUE_BYTES_DEFAULT

    @cached_property
    def etcd_request_bytes_max(self) -> int:
        """The maximum size of an etcd API request. As in etcd, it includes 512 KiB of overhead."""
        return max(self.etcd_value_bytes_max, ETCD_VALUE_BYTES_DEFAULT) + (512 << 10)

    def __post_init__(self) -> None:
        if not (self.node_name and self.node_name.isascii() and self.node_name.isprintable()):
            raise ValueError(f"the node name must be printable ASCII, not {self.node_name!r}")
