"""Endpoint selection and backoff. Timeouts are in `raftkv.client.transport`."""

from random import Random
from typing import Final

from yarl import URL

_BACKOFF_SECONDS: Final = 0.05
_BACKOFF_SECONDS_MAX: Final = 1.0


class Endpoint:
    """A node's address and its backoff state."""

    def __init__(self, url: URL) -> None:
        self.url = url
        self.failures = 0  # consecutive
        self.not_before = 0.0  # end of the backoff period


class EndpointPool:
    """Sticks to an endpoint while it works, and moves to the next when it fails.

    Backoff is exponential with full jitter: after n failures, a random time of up to 50 ms * 2^n,
    capped at 1 s, but never less than the Retry-After header. The caller supplies the time.
    """

    def __init__(self, urls: tuple[URL, ...], random: Random) -> None:
        self._endpoints = [Endpoint(url) for url in urls]
        self._random = random
        self._preferred = 0  # index of the endpoint that responded last
        # Preferred for writes. It need not be one of the configured endpoints.
        self.leader: Endpoint | None = None

    def __len__(self) -> int:
        return len(self._endpoints)

    def pick(self, now: float, *, for_write: bool = False) -> tuple[Endpoint, float]:
        """Return the next endpoint and the seconds to wait before using it."""
        if for_write and self.leader is not None and self.leader.not_before <= now:
            return self.leader, 0.0
        count = len(self._endpoints)
        rotated = [self._endpoints[(self._preferred + step) % count] for step in range(count)]
        first = min(rotated, key=lambda endpoint: max(endpoint.not_before, now))
        return first, max(0.0, first.not_before - now)

    def succeeded(self, endpoint: Endpoint) -> None:
        """Reset the endpoint's backoff and keep using it."""
        endpoint.failures = 0
        endpoint.not_before = 0.0
        if endpoint in self._endpoints:
            self._preferred = self._endpoints.index(endpoint)

    def failed(self, endpoint: Endpoint, now: float, retry_after_seconds: float = 0.0) -> None:
        """Back off from the endpoint and prefer the next one."""
        endpoint.failures += 1
        ceiling = min(_BACKOFF_SECONDS_MAX, _BACKOFF_SECONDS * 2 ** min(endpoint.failures, 10))
        endpoint.not_before = now + max(retry_after_seconds, self._random.uniform(0, ceiling))
        self.avoid(endpoint)

    def avoid(self, endpoint: Endpoint) -> None:
        """Prefer the next endpoint."""
        if endpoint is self.leader:
            self.leader = None
        if endpoint in self._endpoints:
            self._preferred = (self._endpoints.index(endpoint) + 1) % len(self._endpoints)

    def learned_leader(self, url: URL | None) -> None:
        """Prefer ``url`` for writes, or clear the preference if it is None."""
        if url is None:
            self.leader = None
            return
        origin = url.origin()
        known = (each for each in self._endpoints if each.url.origin() == origin)
        self.leader = next(known, None) or Endpoint(origin)
