"""Clients that read and write on all nodes during faults, and record the history.

Each client sends one request at a time to a random node. Most requests use a few contested keys.
Some write a unique key once, so that the loss of any acknowledged write is visible at the end.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random
from time import monotonic_ns
from types import TracebackType
from typing import Self

import aiohttp

from tests.linearizability.history import Certainty, Operation, OpKind
from tests.linearizability.recorder import attempt, recording_session
from tests.support.waiting import until

_WEIGHTS = {OpKind.PUT: 20, OpKind.GET: 40, OpKind.DELETE: 6, OpKind.APPEND: 16, OpKind.CAS: 18}
_LEDGER_SHARE = 0.05
_REQUEST_SECONDS_MAX = 4.0
_READ_BACK_SECONDS_MAX = 30.0  # for each key


@dataclass
class Load:
    """``clients`` on ``keys`` contested keys; runs while the context is entered."""

    urls: Sequence[str]
    clients: int = 8
    keys: int = 5
    pause_seconds: float = 0.008  # between a client's requests
    seed: int = 0
    consistency: str | None = None  # for reads during the run; None is linearizable
    history: list[Operation] = field(default_factory=list)
    _stopping: asyncio.Event = field(default_factory=asyncio.Event)
    _tasks: list[asyncio.Task[None]] = field(default_factory=list)

    async def __aenter__(self) -> Self:
        self._tasks = [asyncio.create_task(self._client(n)) for n in range(self.clients)]
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._stopping.set()
        await asyncio.gather(*self._tasks, return_exceptions=kind is not None)

    def acknowledged_writes(self) -> list[Operation]:
        """The acknowledged writes, in order of acknowledgement."""
        return [operation for operation in self.history if operation.is_effective_write]

    def first_write_called_after(self, time_ns: int) -> Operation | None:
        """Return the first write to be acknowledged among those sent after ``time_ns``."""
        for place in range(len(self.history) - 1, -1, -1):
            returned_ns = self.history[place].return_ns
            if returned_ns is not None and returned_ns < time_ns:
                break
        else:
            place = 0
        return next(
            (
                operation
                for operation in self.history[place:]
                if operation.is_effective_write and operation.call_ns > time_ns
            ),
            None,
        )

    async def read_back(self) -> None:
        """Read back every written key, spread over the nodes, and add the reads to the history."""
        keys = sorted({operation.key for operation in self.history})
        shares = [keys[number :: self.clients] for number in range(self.clients)]
        async with recording_session(_REQUEST_SECONDS_MAX) as session:
            await asyncio.gather(
                *(self._read_share(session, n, share) for n, share in enumerate(shares))
            )

    async def _read_share(
        self, session: aiohttp.ClientSession, client: int, keys: Sequence[str]
    ) -> None:
        async def read(url: str, key: str) -> Operation | None:
            # An election can fail a read even after the faults have stopped.
            done = await attempt(session, url, Operation(client, key, OpKind.GET, 0))
            return done if done.certainty is Certainty.KNOWN else None

        for place, key in enumerate(keys):
            url = self.urls[(client + place) % len(self.urls)]
            what = f"{url} responds for {key}"
            self.history.append(
                await until(partial(read, url, key), _READ_BACK_SECONDS_MAX, what=what)
            )

    async def _client(self, client: int) -> None:
        random = Random(self.seed * 1000 + client)
        seen: dict[str, int] = {}  # the mod revisions this client knows, for preconditions
        async with recording_session(_REQUEST_SECONDS_MAX) as session:
            count = 0
            while not self._stopping.is_set():
                count += 1
                asked = self._next(random, client, count, seen)
                done = await attempt(
                    session, random.choice(self.urls), asked, consistency=self.consistency
                )
                self.history.append(done)
                shown = done.revision if done.is_effective_write else done.mod_revision
                if shown is not None:
                    seen[done.key] = 0 if done.kind is OpKind.DELETE else shown
                await asyncio.sleep(self.pause_seconds)

    def _next(self, random: Random, client: int, count: int, seen: dict[str, int]) -> Operation:
        if random.random() < _LEDGER_SHARE:
            key = f"ledger/{client}/{count}"
            return Operation(client, key, OpKind.PUT, 0, argument=f"{client}.{count};")
        key = f"contested/{random.randrange(self.keys)}"
        kind = random.choices(list(_WEIGHTS), list(_WEIGHTS.values()))[0]
        argument = "" if kind in (OpKind.GET, OpKind.DELETE) else f"{client}.{count};"
        expected = seen.get(key, 0) if kind is OpKind.CAS else 0
        return Operation(client, key, kind, 0, argument=argument, expected_revision=expected)


async def wait_for_failover(load: Load) -> Operation:
    """Wait for the first acknowledged write that was sent after this call."""
    now_ns = monotonic_ns()

    async def poll() -> Operation | None:
        return load.first_write_called_after(now_ns)

    return await until(poll, 15.0, what="a write accepted by a new leader")


async def wait_for_traffic(load: Load) -> None:
    """Wait until every client has sent some requests, so that each kill hits a busy cluster."""
    enough = len(load.history) + 20 * load.clients

    async def poll() -> bool:
        return len(load.history) >= enough

    await until(poll, 15.0, what="the load makes progress")
