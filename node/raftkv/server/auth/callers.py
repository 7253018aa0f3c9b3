"""Who may use a listener: tokens of the node's own files, and the cluster's users.

Nobody is asked for anything as long as there are neither. Once users are enabled by etcd's API,
whoever comes to the port for clients is one of them, by a token or by the common name of a
certificate, or has a token of the files: whatever protocol is spoken, as the keys are the same.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from raftkv.kv.users import NO_USERS, Users
from raftkv.server.api.problems import UNAUTHENTICATED, UNINITIALISED, Refused
from raftkv.server.auth.access import Authenticate, Grant, Role
from raftkv.server.auth.users import grants_of, user_of_token
from raftkv.server.driver import Driver

_EVERYTHING: Final = (Grant(Role.ADMIN),)


class Callers:
    """Tells what the senders of calls may do."""

    def __init__(self, authenticate: Authenticate | None, driver: Driver | None = None) -> None:
        """``authenticate`` knows the tokens of the files; None: there are none.

        ``driver`` knows the users of the cluster; None: they do not matter here.
        """
        self._authenticate = authenticate
        self._needs_token = authenticate is not None
        #: Of the cluster, as this node knows them now; None: it is starting.
        self.users: Users | None = NO_USERS if driver is None else driver.users
        self._known = asyncio.Event()
        if driver is not None:
            driver.on_users.append(self._take)
        #: Whether anybody may do everything.
        self.are_free = False
        self._look()
        self._grants: tuple[Users, dict[str, tuple[Grant, ...]]] = NO_USERS, {}

    def need_token(self, *, needed: bool) -> None:
        """Whether the files ask for a token may change while the node runs."""
        self._needs_token = needed
        self._look()

    def _take(self, users: Users) -> None:
        self.users = users
        self._known.set()
        self._look()

    def _look(self) -> None:
        self.are_free = self.users is not None and not self._is_anybody_asked

    @property
    def must_be_users(self) -> bool:
        """Whether the cluster has users, and nobody else may come."""
        return self.users is not None and self.users.are_needed

    @property
    def _is_anybody_asked(self) -> bool:
        return self._needs_token or self.must_be_users

    async def know(self, seconds_max: float) -> None:
        """Wait until the node has started far enough to know the users. Raises Refused."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds_max):
                await self._known.wait()
        self.must_know()

    def must_know(self) -> None:
        """Refuse what depends on the users as long as the node does not know them."""
        if self.users is None:
            raise Refused(UNINITIALISED, "the node is starting")

    def user(self, lines: Sequence[str], certified: str | None) -> str | None:
        """Who sent a call with these Authorization ``lines``; None: no user of the cluster.

        ``certified`` is the common name in the client's certificate, which counts without a token.
        """
        if not lines:
            return certified
        scheme, _, token = lines[0].partition(" ")
        if len(lines) > 1 or scheme.lower() != "bearer":
            return None
        return None if self.users is None else user_of_token(self.users, token)

    def grants(
        self, lines: Sequence[str], certified: str | None = None
    ) -> Callable[[], Sequence[Grant]]:
        """What the sender of a call may do, whenever it is asked. Raises Refused (401, 403).

        Users are nobody's concern while the node starts: what they may ask waits (`know`).
        """
        if not self._is_anybody_asked:
            return self._of_anybody
        if self.must_be_users and self.user(lines, certified) is not None:
            return partial(self._of_user, lines, certified)
        if self._authenticate is None or not self._needs_token:
            raise _unauthenticated(lines)
        return self._authenticate(lines)

    def _of_anybody(self) -> Sequence[Grant]:
        """A watch asks again, and one may have to show who it is by then."""
        if not self._is_anybody_asked:
            return _EVERYTHING
        raise _unauthenticated(())

    def _of_user(self, lines: Sequence[str], certified: str | None) -> Sequence[Grant]:
        users, name = self.users, self.user(lines, certified)
        if users is None or name is None:
            raise _unauthenticated(lines)
        return self._grants_of(users, name)

    def _grants_of(self, users: Users, name: str) -> Sequence[Grant]:
        known, grants = self._grants
        if known is not users:
            grants = {}
            self._grants = users, grants
        if name not in grants:
            grants[name] = grants_of(users, name)
        return grants[name]


def _unauthenticated(lines: Sequence[str]) -> Refused:
    detail = "the token is not valid" if lines else "a token is needed: Authorization: Bearer TOKEN"
    return Refused(UNAUTHENTICATED, detail)
