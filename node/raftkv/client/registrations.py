"""Registrations: keys that exist for as long as a process runs."""

import asyncio
import logging
from math import inf
from types import TracebackType
from typing import Final, Self, override

from raftkv.client.arguments import checked_bytes, checked_seconds
from raftkv.client.errors import ClientError
from raftkv.client.kept_keys import RESTART_SECONDS, KeptKey, keep_key
from raftkv.client.keys import KeyCalls
from raftkv.client.leases import Lease, LeaseCalls
from raftkv.client.model import Data, Written
from raftkv.client.runtime.home import Home, LoopBound
from raftkv.client.runtime.threads import ClosedError
from raftkv.client.watch import WatchCalls

_WARN_EVERY_SECONDS: Final = 60.0

_log: Final = logging.getLogger("raftkv.client")


class Background(LoopBound):
    """Base class of blocks that run `_run` in a task of their own, and never cancel the caller."""

    def __init__(self, what: str, calls: RegistrationCalls) -> None:
        """``what`` describes the block in messages."""
        super().__init__(calls._check_loop)  # noqa: SLF001
        self._what = what
        self._task: asyncio.Task[object] | None = None

    @property
    def _is_running(self) -> bool:
        return self._task is not None and not self._task.done()

    def _warn_of_closing(self, place: str) -> None:
        if self._is_running:
            _log.warning("%s has ended, because the client was closed at %s", self._what, place)

    async def _run(self) -> None:
        raise NotImplementedError

    async def _stop(self, task: asyncio.Task[object]) -> None:
        task.cancel()
        await asyncio.wait([task])

    async def __aenter__(self) -> Self:
        home = self._check_loop()
        if self._is_running:
            raise RuntimeError(f"{self._what} is already open")
        self._task = home.start(self._run_until_closed(home))
        return self

    async def _run_until_closed(self, home: Home) -> None:
        block = home.holders.enter()
        block.make_internal(inf)
        try:
            await self._run()
        finally:
            home.holders.exit(block)

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._should_close() and self._task is not None:
            await self._stop(self._task)


class Registration(Background):
    """A key that is kept present: ``async with client.register("services/web/a", address)``.

    It is written again after an outage, an expired lease, a delete or a put, and deleted when the
    block exits. Entering waits for the first attempt, and raises only if retrying cannot help.
    """

    def __init__(
        self, calls: RegistrationCalls, key: bytes, value: bytes, ttl_seconds: float
    ) -> None:
        super().__init__(f"the registration of {key.decode(errors='replace')!r}", calls)
        self._calls = calls
        self._key = key
        self._value = value
        self._ttl_seconds = ttl_seconds
        self._lease: Lease | None = None  # set while the key is attached to it
        self._keeping: asyncio.Task[None] | None = None  # one value, under one lease
        # The result of the first attempt to store the current value.
        self._first_attempt: asyncio.Future[ClientError | None] | None = None
        self._updating = asyncio.Lock()
        self._warned_at = -inf

    @property
    def is_registered(self) -> bool:
        """Whether the key is present with this value, as far as the client knows."""
        lease = self._lease
        return lease is not None and not self._is_inherited and not lease.is_lost

    @override
    async def __aenter__(self) -> Self:
        await super().__aenter__()
        try:
            await self._await_first_attempt()
        except BaseException:
            await self.__aexit__(None, None, None)
            raise
        return self

    async def update(self, value: Data) -> None:
        """Change the value, such as from "starting" to "ready".

        Like entering, this waits for the first attempt. After an outage, the new value is written.

        Raises:
            ClientError: retrying cannot help, as with a value that is too large. The registration
                keeps its previous value.
            RuntimeError: the registration is not open.
        """
        value = checked_bytes("value", value)
        self._check_loop()
        async with self._updating:
            if not self._is_running:
                raise RuntimeError(f"{self._what} is not open")
            previous = self._value
            self._change_value(value)
            try:
                await self._await_first_attempt()
            except ClientError:
                self._change_value(previous)
                raise

    def _change_value(self, value: bytes) -> None:
        self._value = value
        if self._keeping is not None:
            self._keeping.cancel()  # `_register` starts it again

    async def _await_first_attempt(self) -> None:
        task = self._task
        assert task is not None
        attempt = self._first_attempt = task.get_loop().create_future()
        await asyncio.wait([attempt, task], return_when=asyncio.FIRST_COMPLETED)
        if not attempt.done():
            raise ClosedError if task.cancelled() else task.exception() or ClosedError
        if (error := attempt.result()) is not None and not is_temporary(error):
            raise error

    @override
    async def _run(self) -> None:
        while True:
            try:
                await self._register()
            except ClientError as error:
                self._report(error)
            await asyncio.sleep(RESTART_SECONDS)

    async def _register(self) -> None:
        """Keep the key present for the lifetime of one lease."""

        def on_status(status: bool | ClientError) -> None:
            if isinstance(status, ClientError):
                self._report(status)
                return
            self._lease = lease if status else None
            if status:
                self._report(None)

        home = self._check_loop()
        async with self._calls.lease(self._ttl_seconds) as lease:
            lease._make_internal(inf)  # noqa: SLF001
            while True:
                kept = KeptKey(self._key, self._value, lease.id)
                keeping = self._keeping = asyncio.create_task(
                    keep_key(self._calls, kept, self._write, on_status, self._warn_of_put)
                )
                try:
                    await asyncio.wait([keeping])
                finally:
                    home.cancel(keeping)
                    self._lease = self._keeping = None
                if not keeping.cancelled():
                    keeping.result()

    async def _write(self, kept: KeptKey) -> Written:
        return await self._calls.put(kept.key, kept.value, lease=kept.lease)

    def _warn_of_put(self) -> None:
        _log.warning("%s reverts a write to its key; change its value with update()", self._what)

    def _report(self, error: ClientError | None) -> None:
        if self._first_attempt is not None and not self._first_attempt.done():
            self._first_attempt.set_result(error)
            if error is not None and not is_temporary(error):
                return
        now = asyncio.get_running_loop().time()
        if error is None:
            if self._warned_at > -inf:
                _log.warning("%s is restored", self._what)
            self._warned_at = -inf
        elif now - self._warned_at >= _WARN_EVERY_SECONDS:
            self._warned_at = now
            _log.warning("%s has failed, and will be retried: %s", self._what, error)


class RegistrationCalls(KeyCalls, LeaseCalls, WatchCalls):
    """Registrations."""

    def register(self, key: Data, value: Data = b"", *, ttl_seconds: float = 10.0) -> Registration:
        """Keep ``key`` present for the duration of a ``with`` block, which is never canceled.

        Args:
            key: should be unique to this process. If several register it, the latest one's value
                is stored, and another takes over when that one leaves.
            value: such as the address of this process. `Registration.update` changes it.
            ttl_seconds: how long the key outlives this process after a crash.
        """
        return Registration(
            self,
            checked_bytes("key", key),
            checked_bytes("value", value),
            checked_seconds("ttl_seconds", ttl_seconds),
        )


def is_temporary(error: BaseException) -> bool:
    """Return whether starting over with a new lease or lock can succeed."""
    if isinstance(error, ExceptionGroup):
        return all(map(is_temporary, error.exceptions))
    return isinstance(error, ClientError) and (
        error.is_transient or error.code in ("lock_lost", "lease_not_found")
    )
