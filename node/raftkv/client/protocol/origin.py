"""The address of a node. It is not a `yarl.URL`, whose import takes a tenth of a script's time."""

__lazy_modules__ = ["yarl"]

import re
from typing import Final, NamedTuple, override
from urllib.parse import urlsplit

from yarl import URL

_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_HOST: Final = re.compile(r"[\w.:%~-]+")


class Origin(NamedTuple):
    """Such as ``Origin("https", "::1", 7400)``, whose text is "https://[::1]:7400"."""

    scheme: str
    host: str  # in ASCII
    port: int

    @property
    def authority(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.port == _DEFAULT_PORTS[self.scheme] else f"{host}:{self.port}"

    @override
    def __str__(self) -> str:
        return f"{self.scheme}://{self.authority}"


def parse_endpoint(text: str, scheme: str = "http") -> Origin:
    """Parse "http://host:port" or "host:port", which gets ``scheme``, or raise ValueError."""
    try:
        parts = urlsplit(text if "://" in text else f"{scheme}://{text}")
        host, default_port = parts.hostname or "", _DEFAULT_PORTS.get(parts.scheme)
        if default_port and _HOST.fullmatch(host) and parts.path in ("", "/"):
            port = default_port if parts.port is None else parts.port
            return Origin(parts.scheme, _to_ascii(host), port)
    except ValueError:
        pass
    raise ValueError(f"{text!r} is not an endpoint such as http://127.0.0.1:7400")


def _to_ascii(host: str) -> str:
    if host.isascii():
        return host
    # Python's own codec has the outdated rules of IDNA 2003.
    return URL.build(host=host).raw_host or host
