"""Waiting in a lock's queue.

The queue is replicated, and has one place for each owner. A request that times out or disconnects
gives up that place, unless a later request of the same owner has taken it over. So the requests of
a long wait overlap:

    request 1  |---------------- 7.5 s ----------------|
    request 2                             |---------------- 7.5 s ----------------|

They are that short because the connections of a frozen process stay open. Each of its waiters would
get the lock in turn, and keep it for a whole TTL. A semaphore goes further: its node does not grant
a permit after a wait, but has the waiter ask again.

A waiting request is silent, and so is a dead node. The waiter therefore also reads the lock
regularly, and sends a new request if it is missing from the queue. That returns the lock if it was
granted in the meantime.

`places` decides which waiters of a client may be in the queue at all.
"""

import asyncio
import logging
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final

from raftkv.client.errors import (
    ClientError,
    ConditionFailedError,
    LockHeldError,
    LockLostError,
    NotFoundError,
)
from raftkv.client.keepalive import retry_seconds_for
from raftkv.client.locks.requests import LockRequests
from raftkv.client.model import LockInfo
from raftkv.client.runtime.clock import lease_time
from raftkv.client.runtime.home import Home

_WAIT_SECONDS_MAX: Final = 30.0
_WAIT_SECONDS_MIN: Final = 2.0
# Each request rewrites the whole queue, so waiters far from its head send longer ones.
_WAIT_SECONDS_PER_PLACE: Final = 0.02
_OVERLAP: Final = 1 / 3
_CHECK_SECONDS: Final = 1.0
# A response lists the whole queue, so waiters far from its head check less often.
_CHECK_SECONDS_PER_PLACE: Final = 0.1
# After its deadline, a waiter gives the node this long before it also asks without waiting.
_RESPONSE_SECONDS: Final = 0.25
_RETRY_SECONDS: Final = 0.2
_WARN_EVERY_SECONDS: Final = 60.0

_log: Final = logging.getLogger("raftkv.client")

Held = tuple[LockInfo, float]  # a held lock, and a time before its TTL started


class AskAgainError(Exception):
    """The node has kept the waiter's place, and wants another request to show that it is alive."""


class Waiter:
    """One acquisition of a lock or permit."""

    def __init__(self, requests: LockRequests, home: Home, owner: str, *, is_unique: bool) -> None:
        self._calls = requests
        self._home = home
        self._now = partial(lease_time, home.loop)
        self._owner = owner
        self._is_unique = is_unique
        self._requests: set[asyncio.Task[Held]] = set()
        self._place = 0  # in the queue, at the last check
        self._check_at = -inf
        self._warned_at = -inf
        self.has_asked = False
        # Whether a failed `acquire` may have left this owner in the queue, or holding the lock.
        self.may_be_queued = False

    async def acquire(self, deadline: float, *, is_blocking: bool, fail_fast: bool) -> Held:
        """Wait for the lock, also through an outage, or raise the last error at ``deadline``."""
        # With fail_fast, the first attempt does not queue, so that a wrong address fails promptly.
        is_probe = fail_fast
        place = self._calls.place_for(
            self._owner, is_owner_unique=self._is_unique, wait_seconds=deadline - self._now()
        )
        try:
            while True:
                may_wait = not is_probe and await place.take(deadline - self._now())
                try:
                    if not may_wait:
                        # A non-blocking call has only this attempt, and its deadline has passed
                        # already. So it gets the client's usual timeout.
                        return await self._confirm(
                            await self._try(deadline if is_blocking else inf)
                        )
                    if held := await self._wait(deadline):
                        return await self._confirm(held)
                    continue
                except AskAgainError:
                    self.may_be_queued, needs_pause = True, False
                except LockHeldError as error:
                    # A semaphore's first waiter that has repeated its request has no ticket, so
                    # only a request without a wait removes it.
                    self.may_be_queued &= self._calls.of_permit is not None
                    self.may_be_queued |= bool(self._requests)
                    if self._now() >= deadline - 0.001:
                        raise
                    if "queue is full" in error.detail:
                        self._warn(error)
                    needs_pause = may_wait
                except ClientError as error:
                    self.may_be_queued |= error.outcome == "unknown"
                    is_unconnected = is_probe and not error.status
                    if is_unconnected or not error.is_transient or self._now() >= deadline:
                        raise
                    self._warn(error)
                    needs_pause = not is_probe
                if needs_pause:
                    await asyncio.sleep(min(_RETRY_SECONDS, deadline - self._now()))
                is_probe = False
        finally:
            for request in self._requests:
                self._home.cancel(request)
            place.leave()

    async def withdraw(self) -> None:
        """Leave the queue, or release the lock if it has been granted.

        Disconnecting is not enough, because the grant may already be on its way. A request without
        a wait settles both cases on any node: it takes over the place and gives it up at once, or
        it returns the token.
        """
        with suppress(ClientError):
            held, _ = await self._request(0.0)
            await self._calls.upkeep_of(held.name, held.token).release()

    async def _wait(self, deadline: float) -> Held | None:
        """Send a waiting request. Return None when it is time for the next one."""
        least = max(_WAIT_SECONDS_MIN, self._place * _WAIT_SECONDS_PER_PLACE)
        most = min(max(self._calls.place_seconds, least), _WAIT_SECONDS_MAX)
        wait_seconds = max(min(most, deadline - self._now()), 0.001)
        latest = asyncio.create_task(self._request(wait_seconds))
        self._requests.add(latest)
        if wait_seconds < most:
            ends_at = deadline + _RESPONSE_SECONDS + self._calls.link_seconds()
        else:
            ends_at = self._now() + wait_seconds * (1 - _OVERLAP)
        # Most locks are granted at once, and need no check.
        first_seconds = min(ends_at - self._now(), _CHECK_SECONDS)
        await asyncio.wait(
            self._requests, timeout=first_seconds, return_when=asyncio.FIRST_COMPLETED
        )
        if held := self._take_result(latest, deadline):
            return held
        checking = asyncio.create_task(self._until_missing())
        try:
            while not checking.done() and (left := ends_at - self._now()) > 0:
                await asyncio.wait(
                    [checking, *self._requests], timeout=left, return_when=asyncio.FIRST_COMPLETED
                )
                if held := self._take_result(latest, deadline):
                    return held
        finally:
            self._home.cancel(checking)
        self.may_be_queued = True
        return None

    async def _try(self, deadline: float) -> Held:
        """Ask without waiting. On a slow link, an earlier request may still respond first."""
        request = self._request(0.0, deadline - self._now())
        if not self._requests:
            return await request
        latest = asyncio.create_task(request)
        self._requests.add(latest)
        while not (held := self._take_result(latest, deadline)):
            await asyncio.wait(self._requests, return_when=asyncio.FIRST_COMPLETED)
        return held

    def _take_result(self, latest: asyncio.Task[Held], deadline: float) -> Held | None:
        """Return the lock if any request has got it. Raise an error that decides the attempt."""
        for request in [each for each in self._requests if each.done()]:
            self._requests.remove(request)
            error = request.exception()
            # An earlier request fails once the latest has taken over its place.
            is_final = isinstance(error, LockHeldError) and self._now() >= deadline
            if request is latest or error is None or is_final:
                return request.result()
            if isinstance(error, ClientError) and error.is_transient:
                self._warn(error)
        return None

    async def _until_missing(self) -> None:
        """Return once this owner is seen not to be in the queue."""
        while True:
            await asyncio.sleep(self._check_at - self._now())
            try:
                lock = await self._calls.read()
            except ClientError as error:
                if error.is_transient:
                    self._warn(error)
            else:
                if lock is None or self._owner not in lock.waiters:
                    return
                self._place = lock.waiters.index(self._owner)
            self._check_at = self._now() + _CHECK_SECONDS + self._place * _CHECK_SECONDS_PER_PLACE

    async def _request(self, wait_seconds: float, seconds_left: float = inf) -> Held:
        sent_at, self.has_asked = self._now(), True
        held = await self._calls.acquire(
            owner=self._owner, wait_seconds=wait_seconds, seconds_left=seconds_left
        )
        return held, sent_at

    async def _confirm(self, granted: Held) -> Held:
        """Return the lock with a recent start of its TTL.

        After a wait, we know only that the TTL started after the request was sent. If that was long
        ago, the lock would soon count as lost, so renew it first.
        """
        held, sent_at = granted
        self.may_be_queued = True
        if self._now() - sent_at > held.ttl_seconds / 4:
            sent_at = self._now()
            try:
                upkeep = self._calls.upkeep_of(held.name, held.token)
                await upkeep.renew(retry_seconds_for(held.ttl_seconds))
            except (ConditionFailedError, NotFoundError) as error:
                raise LockLostError(
                    f"the lock {held.name!r} expired right after it was granted: {error}"
                ) from None
            if self._now() - sent_at >= held.ttl_seconds:
                raise LockLostError(f"renewing the lock {held.name!r} took longer than its TTL")
        return held, sent_at

    def _warn(self, error: ClientError) -> None:
        if self._now() - self._warned_at >= _WARN_EVERY_SECONDS:
            self._warned_at = self._now()
            _log.warning("still waiting for %s: %s", self._calls.what, error)
