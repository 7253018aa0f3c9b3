"""The permission checks that have to wait, or that are repeated.

Most requests need none of this: the node calls `Caller.authorize` with its user data when it serves
them. But that data is replicated, and may be out of date on this node; a lease's keys have to be
looked up; and a request may lose its permission while it waits.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final, Protocol

from raftkv.kv.listing import LeaseFound
from raftkv.kv.users import NO_USERS, Users
from raftkv.node.events import Consistency
from raftkv.node.waits import HandlerWait
from raftkv.server.api.replies import EMPTY_RANGE, Reading, unless_failed
from raftkv.server.auth.access import (
    Caller,
    ReadLease,
    ReadRange,
    WriteLease,
    WriteRange,
    has_every_prefix,
)
from raftkv.server.driver.driver import LINEARIZABLE, TIMEOUT_SECONDS_DEFAULT, Driver, HowToRead
from raftkv.server.problems import (
    CREDENTIALS_MISSING,
    DEADLINE,
    FORBIDDEN,
    LOCAL_ONLY,
    UNAUTHENTICATED,
    UNINITIALISED,
    ApiProblem,
    Refused,
)

# How long a node waits for up-to-date user data before it relies on its own copy.
_CATCH_UP_SECONDS: Final = 2.0
# How often waiting requests are checked against the token files.
_RECHECK_SECONDS: Final = 1.0
# The refusals that outdated user data can cause.
_DENIALS: Final = (UNAUTHENTICATED, FORBIDDEN, LOCAL_ONLY, CREDENTIALS_MISSING)


class Queries(Protocol):
    """The part of `Service` that authorization uses."""

    async def barrier(self, timeout_seconds: float) -> int: ...
    async def lease(self, lease: int, how: HowToRead, caller: Caller) -> Reading[LeaseFound]: ...
    async def until(
        self, condition: Callable[[], bool], reason: HandlerWait, seconds: float
    ) -> bool: ...


class Authorizer:
    """Checks callers against current user data. A node has one."""

    def __init__(self, driver: Driver, service: Queries) -> None:
        self._driver = driver
        self._service = service
        self._rechecks: dict[Callable[[], None], asyncio.TimerHandle] = {}
        driver.on_users.append(self._recheck_waiting)

    def must_confirm_users(self, caller: Caller) -> bool:
        """Return whether `confirm_users` would wait."""
        driver = self._driver
        if caller.is_exempt:
            return False
        return (
            driver.view.users is None
            or driver.view.users.auth_enabled
            or not driver.view.knows_users()
        )

    async def confirm_users(
        self, caller: Caller, timeout_seconds: float = TIMEOUT_SECONDS_DEFAULT
    ) -> None:
        """Wait until this node's user data is current. Call this before authorizing a stream."""
        if self.must_confirm_users(caller):
            # A local read with an `Authorize` callback waits for current user data.
            how = HowToRead(Consistency.LOCAL, timeout_seconds=timeout_seconds)
            request = self._driver.read_request(EMPTY_RANGE, how, authorize=lambda _: None)
            unless_failed(await self._driver.ask(request))

    async def authorize_on_node(self, caller: Caller) -> None:
        """Authorize an operation that affects only this node, and must work without a quorum."""
        if not self.must_confirm_users(caller):
            return
        driver = self._driver
        identity = driver.view.identity
        if identity is not None and identity.cluster_id is None:
            return
        if driver.view.status().leader is not None:
            with suppress(Refused):
                await self._service.barrier(_CATCH_UP_SECONDS)
        knows_users = driver.view.knows_users
        if not await self._service.until(knows_users, HandlerWait.USERS, _CATCH_UP_SECONDS):
            raise Refused(UNINITIALISED, "this node does not know the cluster's users yet")
        assert driver.view.users is not None
        if caller.authorize is not None:
            unless_failed(caller.authorize(driver.view.users))

    async def retry_if_outdated[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Return the result of ``attempt``, retrying once if stale user data caused a denial."""
        users = self._driver.view.users
        try:
            return await attempt()
        except Refused as refused:
            if not await self.may_retry(refused, users):
                raise
        return await attempt()

    async def may_retry(self, refused: Refused, users: Users | None) -> bool:
        """Try to refresh ``users`` after a denial, and return whether they were out of date.

        Without this, a lagging member would reject a user who was just created or given a role.
        """
        if refused.problem.kind not in _DENIALS:
            return False
        driver = self._driver
        status = driver.view.status()
        has_leader, is_behind = status.leader is not None, not status.caught_up
        has_users = users is not None and users is not NO_USERS
        should_catch_up = (has_leader or is_behind) if has_users else (has_leader and is_behind)
        if driver.view.users is users and should_catch_up:
            try:
                await self._service.barrier(_CATCH_UP_SECONDS)
            except Refused as failed:
                if failed.problem.kind is DEADLINE and is_behind:
                    raise
        return driver.view.users is not users

    async def must_be_allowed_lease(
        self, caller: Caller, lease: int, access: type[ReadLease | WriteLease]
    ) -> tuple[bytes, ...]:
        """Raise Refused unless the caller may access all keys of ``lease``, and its lock.

        Return their names if they had to be looked up. A key may be attached after the lookup:
        `RevokeLease` checks that when it is applied, and other operations do not affect such a key.
        """
        if caller.identify is None:
            return ()
        caller.must_be_allowed(access(()))
        if has_every_prefix(caller.grants(), access):
            # The caller may access every key, so the lookup is skipped. Declare that access, so
            # that later checks fail if the caller loses it.
            caller.must_be_allowed((ReadRange if access is ReadLease else WriteRange)(b"", None))
            return ()
        found = (await self._service.lease(lease, LINEARIZABLE, caller)).found.lease
        keys = () if found is None else found.names
        caller.must_be_allowed(access(keys))
        return keys

    @asynccontextmanager
    async def until_revoked(self, caller: Caller) -> AsyncIterator[None]:
        """Cancel the block and raise Refused as soon as ``caller`` loses permission."""
        refusals: list[ApiProblem] = []

        def recheck() -> None:
            try:
                if not refusals:
                    caller.recheck()
            except Refused as refused:
                refusals.append(refused.problem)
                scope.reschedule(0)

        try:
            async with asyncio.timeout(None) as scope:
                self._recheck_later(recheck)
                try:
                    yield
                finally:
                    self._rechecks.pop(recheck).cancel()
        except TimeoutError:
            if refusals:
                raise Refused.because(refusals[0]) from None
            raise

    def _recheck_later(self, recheck: Callable[[], None]) -> None:
        """Repeat ``recheck``. A closure that scheduled itself would be a reference cycle."""

        def run() -> None:
            self._recheck_later(recheck)
            recheck()

        self._rechecks[recheck] = asyncio.get_running_loop().call_later(_RECHECK_SECONDS, run)

    def _recheck_waiting(self, _users: Users) -> None:
        for recheck in list(self._rechecks):
            recheck()
