"""Static files and cross-origin policy of the web console.

`page/` holds plain HTML, CSS and JavaScript modules that need no build step. Their URLs are
relative, so the console works behind a Service, a port-forward or a proxy that adds a path.

If the node that served the page fails, the page polls the other members. For this, its
Content-Security-Policy lists their addresses (`page_policy`), and each node allows pages served by
members to read its status (`origin_of_member`). All other cross-origin access is rejected.
"""

import gzip
import re
from functools import cache
from importlib.resources import files
from typing import Final, NamedTuple

from raftkv.node.status import ClusterStatus

PAGE: Final = "index.html"

_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}
# Limits the size of the policy header. Further members are not used for failover.
_MEMBERS_MAX: Final = 32
# Excludes characters that could end a directive of the policy.
_ORIGIN: Final = re.compile(r"https?://([A-Za-z0-9._-]+|\[[0-9A-Fa-f:.]+\])(:[0-9]{1,5})?")
# Comments and indentation only add to the download. Lines stay, so that errors name the right one.
_LAYOUT: Final = re.compile(rb"(?m)^ *(//.*$|/\*\*.*\*/$)?")
_LOOPBACK: Final = ("localhost", "127.0.0.1", "[::1]")


class File(NamedTuple):
    content_type: str
    body: bytes
    packed: bytes  # gzip-compressed body


@cache
def page_files() -> dict[str, File]:
    """Return the console's files by name."""
    by_name = {}
    for entry in files(__package__).joinpath("page").iterdir():
        content_type = _TYPES.get(entry.name.rpartition(".")[2])
        if content_type is not None:
            body = entry.read_bytes()
            if entry.name.endswith(".js"):
                body = _LAYOUT.sub(b"", body)
            by_name[entry.name] = File(content_type, body, gzip.compress(body, 9, mtime=0))
    return by_name


def page_policy(cluster: ClusterStatus | None) -> str:
    """Return the console's Content-Security-Policy.

    It allows only this node's scripts and styles, and connections to this node and the members.
    Trusted Types prevent keys and values from being parsed as markup.

    ``cluster`` is None if only authenticated callers may know the members. The page then narrows
    the policy itself, once it has read them (`allowOnly` in api.js).
    """
    origins = ("http:", "https:") if cluster is None else _origins(cluster)
    others = "".join(f" {origin}" for origin in origins)
    return (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        f"connect-src 'self'{others}; base-uri 'none'; form-action 'none'; "
        "frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
    )


def origin_of_member(origin: str | None, cluster: ClusterStatus) -> str | None:
    """Return ``origin`` if it belongs to a member of the cluster, otherwise None.

    All loopback names are equivalent, since users may type a different one than is advertised.
    """
    if origin is None:
        return None
    for known in _origins(cluster):
        scheme, _, address = known.partition("://")
        host = address[: address.index("]") + 1] if "]" in address else ""
        host = host or address.partition(":")[0]
        names = [known]
        if host in _LOOPBACK:
            names += [f"{scheme}://{name}{address[len(host) :]}" for name in _LOOPBACK]
        # Return our own string, so that the response never echoes client input.
        for name in names:
            if name == origin:
                return name
    return None


def _origins(cluster: ClusterStatus) -> list[str]:
    urls = (member.client_url.rstrip("/") for member in cluster.members[:_MEMBERS_MAX])
    return [url for url in dict.fromkeys(urls) if _ORIGIN.fullmatch(url)]
