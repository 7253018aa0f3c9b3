"""Chaos workloads for counters, locks, leases and watches, with their invariants.

Each is a task that keeps running through node failures until it is stopped. `check` then compares
its records with the cluster's state. They use the client library, so its retries are tested too.
"""

import asyncio
import secrets
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from time import monotonic
from typing import Protocol

from raftkv.client import Client, ClientError, Event, LeaseLostError
from tests.linearizability.history import Certainty, Operation, OpKind, describe
from tests.support.timing import time_limit

_LAST_SECONDS = time_limit(60.0)  # to resolve unknown outcomes once the cluster has healed


class Session(Protocol):
    """A workload. `run` returns soon after ``stopping`` is set."""

    async def run(self, client: Client, stopping: asyncio.Event) -> None:
        """Send requests until stopped."""
        ...

    async def check(self, client: Client) -> str:
        """Assert the invariants and return a summary of the work done."""
        ...


async def pause(stopping: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(stopping.wait(), seconds)


@dataclass
class Counting:
    """Increments, each retried with its idempotency key until the outcome is known."""

    key: bytes = b"counter"
    clients: int = 2
    sums: list[int] = field(default_factory=list)

    async def run(self, client: Client, stopping: asyncio.Event) -> None:
        async with asyncio.TaskGroup() as group:
            for _ in range(self.clients):
                group.create_task(self._count(client, stopping))

    async def _count(self, client: Client, stopping: asyncio.Event) -> None:
        while not stopping.is_set():
            once, give_up_at = secrets.token_hex(8), float("inf")
            while True:
                try:
                    self.sums.append(await client.increment(self.key, idempotency_key=once))
                    break
                except ClientError:
                    if stopping.is_set():
                        give_up_at = min(give_up_at, monotonic() + _LAST_SECONDS)
                    assert monotonic() < give_up_at, "the cluster did not come back"
                    await pause(stopping, 0.05)
            await pause(stopping, 0.01)

    async def check(self, client: Client) -> str:
        item = await client.get(self.key)
        total = 0 if item is None else int(item.value)
        assert sorted(self.sums) == list(range(1, total + 1)), (
            f"{len(self.sums)} increments were acknowledged, the sum is {total}"
        )
        return f"{total} increments, each once"


@dataclass
class Locking:
    """Fenced appends, which must appear in token order with one holder per token."""

    name: str = "job"
    prefix: bytes = b"fenced/"
    # The history keeps every version of a value, so a single one would make it grow quadratically.
    words_per_key: int = 200
    clients: int = 3
    ttl_seconds: float = 2.0
    holders: dict[int, str] = field(default_factory=dict)
    written: dict[int, bytes] = field(default_factory=dict)  # by revision
    lost: int = 0

    async def run(self, client: Client, stopping: asyncio.Event) -> None:
        async with asyncio.TaskGroup() as group:
            for number in range(self.clients):
                group.create_task(self._hold(client, stopping, f"owner-{number}"))

    async def _hold(self, client: Client, stopping: asyncio.Event, owner: str) -> None:
        while not stopping.is_set():
            try:
                async with client.lock(
                    self.name, self.ttl_seconds, wait_seconds=2.0, owner=owner
                ) as lock:
                    holder = self.holders.setdefault(lock.token, owner)
                    assert holder == owner, f"token {lock.token} was given to {holder} and {owner}"
                    for _ in range(5):
                        word = b"%d.%s;" % (lock.token, secrets.token_hex(4).encode())
                        key = self.prefix + b"%06d" % (len(self.written) // self.words_per_key)
                        appended = await client.append(key, word, fence=lock.fence)
                        self.written[appended.revision] = word
            except LeaseLostError:
                self.lost += 1
            except ClientError:
                await pause(stopping, 0.05)

    async def check(self, client: Client) -> str:
        text = b"".join([item.value async for item in client.range(prefix=self.prefix)])
        words = [word + b";" for word in text.split(b";")[:-1]]
        for in_order in ([word for _, word in sorted(self.written.items())], words):
            tokens = [int(word.split(b".")[0]) for word in in_order]
            assert tokens == sorted(tokens), f"written under a token that was over: {tokens}"
        assert len(set(words)) == len(words), "a word was appended twice"
        missing = set(self.written.values()) - set(words)
        assert not missing, f"acknowledged words are lost: {missing}"
        return f"{len(words)} words under {len(set(tokens))} holds, {self.lost} holds lost"


@dataclass
class Leasing:
    """Keys of unrenewed leases, which must exist for the whole TTL and expire after it."""

    prefix: bytes = b"leased/"
    clients: int = 2
    ttl_seconds: float = 3.0
    ended: int = 0

    async def run(self, client: Client, stopping: asyncio.Event) -> None:
        async with asyncio.TaskGroup() as group:
            for number in range(self.clients):
                group.create_task(self._lease(client, stopping, number))

    async def _lease(self, client: Client, stopping: asyncio.Event, number: int) -> None:
        count = 0
        while not stopping.is_set():
            count += 1
            key = self.prefix + b"%d/%d" % (number, count)
            # Taken before the request, so it is a lower bound for the grant time.
            granted_at = monotonic()
            try:
                lease = await client.grant_lease(self.ttl_seconds)
                await client.put(key, b"here", lease=lease.id)
            except ClientError:
                continue  # the lease may have expired before the put arrived
            while not stopping.is_set():
                try:
                    item = await client.get(key)
                except ClientError:
                    continue
                lived_seconds = monotonic() - granted_at
                if item is None:
                    assert lived_seconds >= self.ttl_seconds, (
                        f"{key!r} ended {lived_seconds:.2f} s after its lease was asked for"
                    )
                    self.ended += 1
                    break
                await pause(stopping, 0.1)

    async def check(self, client: Client) -> str:
        deadline = monotonic() + 10 * self.ttl_seconds
        while left := [item.key async for item in client.range(prefix=self.prefix)]:
            assert monotonic() < deadline, f"keys outlive their leases: {left}"
            await asyncio.sleep(0.1)
        return f"{self.ended} leases ended"


@dataclass
class Watching:
    """Watches of all keys, each of which must see every change once and in order."""

    urls: Sequence[str]
    watchers: int = 3
    end: bytes = b"~end"
    seen: list[list[Event]] = field(default_factory=list)
    _started: asyncio.Event = field(default_factory=asyncio.Event)

    async def run(self, client: Client, stopping: asyncio.Event) -> None:
        self.seen = [[] for _ in range(self.watchers)]
        barrier = asyncio.Barrier(self.watchers + 1)
        async with asyncio.TaskGroup() as group:
            for number, seen in enumerate(self.seen):
                group.create_task(self._follow(number, seen, barrier))
            await barrier.wait()
            self._started.set()
            await stopping.wait()

    async def wait_started(self) -> None:
        """Wait until all watches have started."""
        await self._started.wait()

    async def _follow(self, number: int, seen: list[Event], barrier: asyncio.Barrier) -> None:
        # Start each on a different node.
        urls = [*self.urls[number:], *self.urls[:number]]
        async with Client(urls) as client, client.watch(prefix=b"") as watch:
            await barrier.wait()
            async for event in watch:
                seen.append(event)
                if event.key == self.end:
                    return

    async def check(self, client: Client, writes: Sequence[Operation]) -> str:
        """Check the watches; all ``writes`` happened between `wait_started` and the last key."""
        history: list[Event] = []
        async with client.watch(prefix=b"", from_revision=0) as past:
            async for event in past:
                history.append(event)
                if event.key == self.end:
                    break
        revisions = [event.revision for event in history]
        assert revisions == sorted(revisions), "the history is not in order"
        first = min(seen[0].revision for seen in self.seen)
        events = [event for event in history if event.revision >= first]
        for number, seen in enumerate(self.seen):
            assert seen == events, (
                f"watcher {number} received {len(seen)} changes, the history has {len(events)}"
            )
        matched = check_events(events, writes)
        return (
            f"{len(events)} changes delivered to each of {self.watchers} watchers, "
            f"{matched} of them acknowledged to others"
        )


def check_events(events: Sequence[Event], history: Sequence[Operation]) -> int:
    """Compare a watch's events with the responses that writers received.

    Comparing watches with each other would miss an event that all of them lack. Each acknowledged
    write must appear once with its value, and no rejected write may appear. Returns the number of
    acknowledged writes found.
    """
    times: Counter[tuple[bytes, int | None]] = Counter(
        (event.key, event.revision) for event in events
    )
    doubled = [change for change, count in times.items() if count > 1]
    assert not doubled, f"delivered twice: {doubled[:10]}"
    writes = [write for write in history if write.is_effective_write]
    expected = {(write.key.encode(), write.revision): write for write in writes}
    assert len(expected) == len(writes), "two writes got the same revision"
    missing = [describe(write) for change, write in expected.items() if not times[change]]
    assert not missing, f"{len(missing)} acknowledged writes were not delivered:\n" + "\n".join(
        missing[:10]
    )
    values: dict[bytes, bytes] = {}
    for event in events:
        write = expected.get((event.key, event.revision))
        value = None if event.item is None else event.item.value
        assert (value is None) is (event.kind == "delete"), f"a {event.kind} with {value!r}"
        if write is not None:
            due = _value_after(write, values.get(event.key, b""))
            assert value == due, f"received {value!r}, not {due!r}, of {describe(write)}"
        values[event.key] = value or b""
    unmatched = [event for event in events if (event.key, event.revision) not in expected]
    _check_unacknowledged(unmatched, history)
    return len(expected)


def _value_after(write: Operation, before: bytes) -> bytes | None:
    """Return the key's value after ``write``, or None if it was deleted."""
    if write.kind is OpKind.DELETE:
        return None
    argument = write.argument.encode("latin-1")
    return before + argument if write.kind is OpKind.APPEND else argument


def _check_unacknowledged(events: Sequence[Event], history: Sequence[Operation]) -> None:
    """Check that each remaining event matches a distinct write with an unknown outcome."""
    keys = {operation.key.encode() for operation in history}
    unknown = [each for each in history if each.certainty is Certainty.UNKNOWN]
    left = Counter(
        (each.key.encode(), b"" if each.kind is OpKind.DELETE else each.argument.encode("latin-1"))
        for each in unknown
        if each.kind is not OpKind.GET
    )
    for event in events:
        if event.key not in keys:
            continue
        # Each argument is a unique word ending in a semicolon, and an append adds it at the end.
        word = b"" if event.item is None else event.item.value.split(b";")[-2] + b";"
        left[event.key, word] -= 1
        assert left[event.key, word] >= 0, (
            f"received a {event.kind} {word!r} of {event.key!r} at {event.revision}, which was "
            "never written"
        )
