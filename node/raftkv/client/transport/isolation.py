"""Keeps an application's tests away from the store that its developer normally uses.

A client reads RAFTKV_ENDPOINTS when it is created. One that is created at import time therefore
misses the temporary store of a pytest fixture, and its tests would pass against the real one.
"""

import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from raftkv.client.defaults import default_endpoints
from raftkv.client.protocol.origin import Origin, parse_endpoint

_Addresses = frozenset[tuple[str | None, int | None]]

_ADVICE: Final = (
    "create the client during the test, or set `raftkv_session_store = true` in pytest's"
    " configuration to start the test store before the application is imported"
)


class _TestStore(NamedTuple):
    addresses: _Addresses
    replaced: _Addresses  # those that the environment named before


_test_stores: Final[list[_TestStore]] = []  # the innermost is last


@contextmanager
def isolated(endpoints: Iterable[str]) -> Iterator[None]:
    """Guard the store that the environment names, while a test store replaces it."""
    store = _TestStore(_addresses(endpoints), _addresses(default_endpoints()))
    _test_stores.append(store)
    try:
        yield
    finally:
        _test_stores.remove(store)


class Guard:
    """Checks the requests of one client."""

    def __init__(self, urls: Iterable[Origin], *, is_from_environment: bool) -> None:
        self._urls = tuple(urls)
        self._is_from_environment = is_from_environment
        self._created_under = _test_stores[-1:]

    def check(self, *, is_write: bool) -> None:
        """Refuse a write that misses the test store by accident, and warn about other requests."""
        if not _test_stores or self._created_under == _test_stores[-1:]:
            return
        addresses = _addresses(map(str, self._urls))
        if addresses & _test_stores[-1].addresses:
            return
        problem = f"this client was created before the test's store, and uses {self._urls[0]}"
        if self._is_from_environment and is_write:
            raise RuntimeError(f"{problem}, so the write was not sent; {_ADVICE}")
        if self._is_from_environment or addresses & _test_stores[0].replaced:
            warnings.warn(f"{problem}; {_ADVICE}", RuntimeWarning, stacklevel=1)


def _addresses(endpoints: Iterable[str]) -> _Addresses:
    with suppress(ValueError):
        urls = list(map(parse_endpoint, endpoints))
        return frozenset(("127.0.0.1" if u.host == "localhost" else u.host, u.port) for u in urls)
    return frozenset()
