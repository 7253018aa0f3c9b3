"""Lets a subclass see the requests of lock objects, without being able to break a lock.

A lock object calls `acquire_lock` and `release_lock`, so that an override can log, delay or refuse
them. Mutual exclusion depends on the name, the owner and the outcome, so it changes none of those:

    lock object -> override -> the base method, which recognizes the call -> the object's request

If the override does not pass the call on, or takes other arguments, the request is sent directly.
If it changes both the name and the owner, its call looks like a manual one and takes another lock.
The lock object then raises, because that lock would be neither renewed nor released.
"""

import logging
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from typing import Any, Final

from raftkv.client.errors import OutcomeUnknownError

_log: Final = logging.getLogger("raftkv.client")

# The base method must find the lock object's request, but an override would not pass on an extra
# argument. So the request travels in the context.
_current: Final[ContextVar[OwnRequest[Any] | None]] = ContextVar("own_request", default=None)


class OwnRequest[T]:
    """A request of a lock object.

    ``matches`` recognizes it by the base method's arguments: the name, and either the owner of
    `acquire_lock` or the token of `release_lock`.
    """

    def __init__(
        self, send: Callable[[], Awaitable[T]], matches: Callable[[str, str | int], bool]
    ) -> None:
        self._send = send
        self.matches = matches
        self._result: list[T] = []  # empty until the request has succeeded
        self._error: Exception | None = None
        self.is_over = False

    async def send_through(self, call_override: Callable[[], Coroutine[Any, Any, object]]) -> T:
        earlier = _current.get()
        _current.set(self)
        try:
            await call_override()
        except Exception as error:
            if self._result:
                _log.exception("an override has failed after a lock's request had succeeded")
            elif self._error is None and not isinstance(error, TypeError):
                raise
        finally:
            # Tasks that the override has started still see this request. They must not use it.
            self.is_over = True
            # The garbage collector may end this call in another context, where `reset` would fail.
            _current.set(earlier)
        try:
            if self._error is not None:
                raise self._error
            return await self.send()
        finally:
            self._error = None  # its traceback refers to this object

    async def send(self) -> T:
        """Send the request, unless it has succeeded already. An override may retry it."""
        if not self._result:
            try:
                self._result.append(await self._send())
            except Exception as error:
                # A release with an unknown outcome may have taken effect, and its retry then fails.
                # That is no loss of the lock, so keep the first error.
                if not isinstance(self._error, OutcomeUnknownError):
                    self._error = error
                raise
            self._error = None
        return self._result[0]


def own_request(name: str, owner_or_token: str | int) -> OwnRequest[Any] | None:
    """Return the request that a call of the base method stands for, or None if it is manual."""
    request = _current.get()
    if request is None or request.is_over or not request.matches(name, owner_or_token):
        return None
    return request
