"""Choose the proxy for the API server from the environment, by kubectl's rules.

aiohttp's own rules lack CIDR ranges in NO_PROXY, which is how clusters exempt the Service network.
"""

import re
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

from yarl import URL

from raftkv_operator.model.errors import KubeError

_RANGE = re.compile(r".+/\d+")
_HOST_AND_PORT = re.compile(r"(?:\[(.+)\]|([^:]+)):(\d*)")


def proxy_for(server: str, environment: Mapping[str, str]) -> str | None:
    """Return the proxy's URL, or None to connect directly. Raise KubeError if it is unusable."""

    def variable(name: str) -> str:
        return environment.get(name) or environment.get(name.lower(), "")

    url = URL(server)
    name = f"{url.scheme.upper()}_PROXY"
    proxy = variable(name)
    if not proxy or _is_local(url):
        return None
    if any(_matches(entry.strip(), url) for entry in variable("NO_PROXY").lower().split(",")):
        return None
    if "://" not in proxy:
        proxy = f"http://{proxy}"
    with suppress(ValueError):
        if URL(proxy).scheme in ("http", "https") and URL(proxy).host:
            return proxy
    # The value is not shown, because it may contain a password.
    raise KubeError(f"{name} must be an http:// or https:// URL, or HOST:PORT")


def _is_local(url: URL) -> bool:
    address = _address(url.host or "")
    return url.host == "localhost" if address is None else address.is_loopback


def _matches(entry: str, url: URL) -> bool:
    """Return whether an entry of NO_PROXY covers ``url``. A malformed entry covers nothing."""
    if entry == "*":
        return True
    host = url.host or ""
    address = _address(host)
    if _RANGE.fullmatch(entry):
        try:
            return address is not None and address in ip_network(entry, strict=False)
        except ValueError:
            return False
    if parts := _HOST_AND_PORT.fullmatch(entry):
        if parts[3] not in ("", str(url.port)):
            return False
        entry = parts[1] or parts[2]
    if address is not None:
        return address == _address(entry)
    if entry.startswith((".", "*.")):  # subdomains only
        return host.endswith(entry.removeprefix("*"))
    return bool(entry) and f".{host}".endswith(f".{entry}")


def _address(text: str) -> IPv4Address | IPv6Address | None:
    try:
        address = ip_address(text)
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address
