"""Parsing and formatting of "HOST:PORT" addresses."""

from dataclasses import dataclass
from typing import override

_LOOPBACK_NAMES = frozenset({"localhost", "ip6-localhost"})


@dataclass(frozen=True, slots=True, order=True)
class Address:
    """A host name or IP address with a port. ``str()`` is the inverse of `parse_address`."""

    host: str
    port: int

    @override
    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        return self.host in _LOOPBACK_NAMES or self.host == "::1" or self.host.startswith("127.")

    @property
    def is_wildcard(self) -> bool:
        """Whether this is the all-interfaces address, which can be bound but not advertised."""
        return self.host in {"0.0.0.0", "::"}  # noqa: S104


def parse_address(text: str) -> Address:
    """Parse "HOST:PORT", with an IPv6 host in brackets. Raises ValueError."""
    host, colon, port_text = text.strip().rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f"{text!r} is not HOST:PORT (put an IPv6 address in brackets)")
    if not colon or not host or any(char.isspace() or char in "/,=@[]" for char in host):
        raise ValueError(f"{text!r} is not HOST:PORT")
    if not (port_text.isascii() and port_text.isdigit() and 0 < int(port_text[:6]) < 65536):
        raise ValueError(f"{text!r} has no port between 1 and 65535")
    return Address(host, int(port_text))
