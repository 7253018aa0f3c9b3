"""Keeps foreign web pages and encoded bodies away from both APIs."""

import ipaddress
from functools import lru_cache
from typing import Final

from multidict import istr

from raftkv.server.auth.closed import PROXY_HEADERS
from raftkv.server.problems import (
    CONTENT_ENCODING,
    FOREIGN_HOST,
    FOREIGN_ORIGIN,
    Refused,
    quoted,
)
from raftkv.server.web.calls import Headers

# An istr is already case-folded, which makes header lookups cheaper.
_CONTENT_ENCODING: Final = istr("Content-Encoding")
_HOST: Final = istr("Host")
_ORIGIN: Final = istr("Origin")
_PROXY_HEADERS: Final = tuple(map(istr, PROXY_HEADERS))
_TRANSFER_ENCODING: Final = istr("Transfer-Encoding")


def check_headers(headers: Headers, *, is_write: bool, must_be_local: bool) -> None:
    """Reject foreign hosts, cross-origin writes and encoded bodies.

    ``must_be_local`` is set on a loopback listener. There the Host header must be a local name,
    because a web page can resolve its own name to 127.0.0.1 (DNS rebinding).
    """
    host = headers.get(_HOST)
    if must_be_local and not _has_local_host(headers):
        detail = f"this listener is on loopback, and {quoted(host or '')} is not a local name"
        raise Refused(FOREIGN_HOST, detail)
    if not is_write:
        return
    origin = headers.get(_ORIGIN)
    if origin is not None and not is_own_origin(origin, host):
        raise Refused(FOREIGN_ORIGIN, f"pages of {quoted(origin)} may not write here")
    framing = headers.get(_TRANSFER_ENCODING)
    if headers.get(_CONTENT_ENCODING) is not None or (framing and framing.lower() != "chunked"):
        raise Refused(
            CONTENT_ENCODING, "encoded bodies are not supported; values are stored as sent"
        )


def has_local_headers(headers: Headers) -> bool:
    """Return whether these may be the headers of a local caller: see `auth.closed`."""
    return _has_local_host(headers) and not any(map(headers.__contains__, _PROXY_HEADERS))


def _has_local_host(headers: Headers) -> bool:
    """Return whether a request is addressed to this machine by a name that no web page has."""
    host = headers.get(_HOST)
    # Only HTTP/1.0 may omit Host, and browsers do not use it.
    return host is None or is_local_host(host)


@lru_cache(maxsize=256)
def is_local_host(host: str) -> bool:
    """Return whether a Host header is localhost or a loopback address."""
    name = host.lower()
    if name.startswith("["):
        name, _, _ = name[1:].partition("]")
    else:
        name, _, _ = name.partition(":")
    name = name.removesuffix(".")
    if name == "localhost" or name.endswith(".localhost"):
        return True
    try:
        return ipaddress.ip_address(name).is_loopback
    except ValueError:
        return False


def is_own_origin(origin: str, host: str | None) -> bool:
    """Return whether ``origin`` has the same host and port as the Host header."""
    scheme, _, authority = origin.lower().partition("://")
    default_port = {"http": ":80", "https": ":443"}.get(scheme)
    if default_port is None or host is None or not authority:
        return False
    return authority.removesuffix(default_port) == host.lower().removesuffix(default_port)
