"""Endpoint selection and backoff. Timeouts are in `raftkv.client.protocol.retries`."""

from random import Random
from typing import Final

from raftkv.client.protocol.origin import Origin

_BACKOFF_SECONDS: Final = 0.05
_BACKOFF_SECONDS_MAX: Final = 1.0
_REFUSALS_MAX: Final = 32  # a watch may be refused for ever
# How long a slow response is remembered. With the default TTL, this spans several renewals.
_REMEMBER_SECONDS: Final = 10.0


class Endpoint:
    """A node's address, and what the client has learned about it."""

    def __init__(self, origin: Origin) -> None:
        self.origin = origin
        self.host_header = origin.authority
        self.has_responded = False
        self.failures = 0  # consecutive
        self.not_before = 0.0  # end of the backoff period
        #: Idle connections of an earlier generation are not used again. A machine that loses power
        #: closes none, and behind a load balancer only a new connection reaches another node.
        self.generation = 0
        self._patience_seconds = 0.0
        self._patient_until = 0.0

    def patience_seconds(self, now: float) -> float:
        """Return how long a silence is normal here: twice the slowest recent response."""
        return self._patience_seconds if now < self._patient_until else 0.0

    def saw_delay(self, seconds: float, now: float) -> None:
        """Note that data has arrived ``seconds`` after its request was sent."""
        if 2 * seconds >= self.patience_seconds(now):
            self._patience_seconds = 2 * seconds
            self._patient_until = now + self._patience_seconds + _REMEMBER_SECONDS


#: The 429 responses to one request: who sent each, and when that request may ask it again.
Refusals = list[tuple[Endpoint, float]]


class Endpoints:
    """Sticks to an endpoint while it works, and moves to the next when it fails.

    Backoff is exponential with full jitter: after n failures, a random time of up to 50 ms * 2^n,
    capped at 1 s, but never less than the Retry-After header. The caller supplies the time.

    Threads share this without a lock. A race can only make an attempt choose another endpoint.
    """

    def __init__(self, origins: tuple[Origin, ...], random: Random) -> None:
        self._endpoints = [Endpoint(origin) for origin in origins]
        self._by_origin = {endpoint.origin: endpoint for endpoint in self._endpoints}
        self._random = random
        self._preferred = self._endpoints[0]  # the one that responded last
        self.count = len(origins)
        # Preferred for writes. It need not be one of the configured endpoints.
        self.leader: Endpoint | None = None

    def at(self, origin: Origin) -> Endpoint:
        """Return the endpoint for any address, whether or not it is configured."""
        return self._by_origin.setdefault(origin, Endpoint(origin))

    def patience_seconds(self, now: float) -> float:
        return max(each.patience_seconds(now) for each in tuple(self._by_origin.values()))

    def pick(
        self, now: float, *, for_write: bool = False, refusals: Refusals | None = None
    ) -> tuple[Endpoint, float]:
        """Return the next endpoint and the seconds to wait before using it."""
        if not refusals:
            leader = self.leader
            if for_write and leader is not None and leader.not_before <= now:
                return leader, 0.0
            if self._preferred.not_before <= now:
                return self._preferred, 0.0
        start = self._endpoints.index(self._preferred)
        rotated = self._endpoints[start:] + self._endpoints[:start]
        own = dict(refusals or ())
        ready_at = {each: max(now, each.not_before, own.get(each, now)) for each in rotated}
        first = min(rotated, key=ready_at.__getitem__)
        return first, ready_at[first] - now

    def _backoff_seconds(self, failures: int, retry_after_seconds: float) -> float:
        ceiling = min(_BACKOFF_SECONDS_MAX, _BACKOFF_SECONDS * 2 ** min(failures, 10))
        return max(retry_after_seconds, self._random.uniform(0, ceiling))

    def succeeded(self, endpoint: Endpoint) -> None:
        """Reset the endpoint's backoff and keep using it."""
        endpoint.failures = 0
        endpoint.not_before = 0.0
        if endpoint in self._endpoints:
            self._preferred = endpoint

    def failed(self, endpoint: Endpoint, now: float, retry_after_seconds: float = 0.0) -> None:
        """Back off from the endpoint and prefer the next one."""
        endpoint.failures += 1
        endpoint.not_before = now + self._backoff_seconds(endpoint.failures, retry_after_seconds)
        self.avoid(endpoint)

    def refused(
        self, endpoint: Endpoint, now: float, retry_after_seconds: float, refusals: Refusals
    ) -> None:
        """Make one request back off. A node that is too busy for it may still serve the others."""
        seconds = self._backoff_seconds(len(refusals) + 1, retry_after_seconds)
        refusals.append((endpoint, now + seconds))
        del refusals[:-_REFUSALS_MAX]

    def avoid(self, endpoint: Endpoint) -> None:
        """Prefer the next endpoint."""
        if endpoint is self.leader:
            self.leader = None
        if endpoint in self._endpoints:
            self._preferred = self._endpoints[(self._endpoints.index(endpoint) + 1) % self.count]
