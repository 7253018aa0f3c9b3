"""The change feed under seeded random interleavings."""

import asyncio
import json
import random
import re

import pytest
from multidict import CIMultiDict
from typing_extensions import override

from raftkv.kv.changes import ChangesAfter, read_changes
from raftkv.kv.commands import Command, Compact, Delete, DeleteRange, Put, Txn, encode_command
from raftkv.node.events import Found, ReadRequest, Stale
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.api import watches
from raftkv.server.api.service import Service
from raftkv.server.api.settings import ApiSettings
from raftkv.server.api.watches import Part, Stream, Subscription
from raftkv.server.http.calls import Listener, Request
from raftkv.server.http.events import encoder_of
from raftkv.server.http.routes import Api
from raftkv.server.metrics import Metrics
from tests.server.http.fake_driver import FakeDriver

KEYS = (b"a", b"a/1", b"a/2", b"b", b"\xff")
WANTED = tuple(
    Subscription(key, is_prefix, with_previous)
    for key in (*KEYS, b"")
    for is_prefix in (False, True)
    for with_previous in (False, True)
    if key or is_prefix
)
ENCODER = encoder_of("c1")
ALL = Subscription(b"", is_prefix=True, encoder=ENCODER)


class Sink:
    """A connection that records its data, and is occasionally slow."""

    def __init__(self, rng: random.Random) -> None:
        self.sent = b""
        self.is_aborted = False
        self._rng = rng

    async def write(self, raw: bytes) -> None:
        self.sent += raw
        for _ in range(self._rng.choice((0, 0, 1, 5))):
            await asyncio.sleep(0)

    def push(self, part: Part) -> bool:
        assert part.framed == b"%x\r\n%b\r\n" % (len(part.raw), part.raw)
        self.sent += part.raw
        return True

    def abort(self) -> None:
        self.is_aborted = True


class SlowDriver(FakeDriver):
    """Completes reads a few turns late, and fails some of them."""

    rng: random.Random

    @override
    async def read(self, request: ReadRequest) -> Found | Stale | Failure:
        await self._turns((0, 0, 1, 2, 7))
        if isinstance(request.query, ChangesAfter) and self.rng.random() < 0.02:
            return Failure(FailureCode.OVERLOADED, "injected")
        answer = await super().read(request)
        await self._turns((0, 0, 1, 3))
        return answer

    async def _turns(self, choices: tuple[int, ...]) -> None:
        for _ in range(self.rng.choice(choices)):
            await asyncio.sleep(0)


def a_command(rng: random.Random) -> Command:
    keys = rng.sample(KEYS, 2)
    return rng.choice(
        (
            Put(keys[0], b"%d" % rng.randrange(9)),
            Put(keys[0], b"%d" % rng.randrange(9)),
            Delete(keys[0]),
            DeleteRange(b"a", b"b", 9),
            Txn((), (Put(keys[0], b"t"), Put(keys[1], b"t"), Put(keys[0], b"u")), (), 9, 9),
        )
    )


def expected(driver: FakeDriver, subscription: Subscription, after: int) -> bytes:
    """Return all events, concatenated."""
    engine, revision = driver.store.engine, driver.store.revision
    query = ChangesAfter(after, *subscription.bounds, 1 << 20, 1 << 30, subscription.with_previous)
    changes = read_changes(engine, revision, query).changes
    return ENCODER.events(
        [ENCODER.encode(change, with_previous=subscription.with_previous) for change in changes]
    )


def target_of(subscription: Subscription, after: int | None) -> str:
    name = "prefix" if subscription.is_prefix else "key"
    query = f"{name}={''.join(f'%{byte:02x}' for byte in subscription.key)}"
    query += "&prev=true" * subscription.with_previous
    return query if after is None else f"{query}&from={after}"


def service_of(driver: FakeDriver) -> Service:
    """Create a service whose streams send progress constantly."""
    settings = ApiSettings(node_name="n1", watch_progress_seconds=0.0005)
    return Service(driver, settings, Metrics())


async def begin(service: Service, query: str, sink: Sink) -> asyncio.Future[None]:
    """Start serving an authorized watch to ``sink``."""

    async def no_body(_: int) -> bytes:
        return b""

    request = Request("GET", f"/v1/watch?{query}", CIMultiDict(), no_body)
    api = Api(Listener.CLIENT, service, must_be_local=False)
    while True:
        response = await api.respond(request)
        if response.live is not None:
            return asyncio.ensure_future(response.live(sink))
        assert response.status == 429, "injected"


async def run(seed: int) -> int:
    rng = random.Random(seed)
    driver = SlowDriver()
    driver.rng = rng
    service = service_of(driver)
    followed: list[tuple[Sink, Subscription]] = []

    async def follow() -> None:
        subscription, sink = rng.choice(WANTED), Sink(rng)
        after = rng.choice((None, None, rng.randint(100, driver.revision)))
        serving = await begin(service, target_of(subscription, after), sink)
        if rng.random() < 0.2:  # disconnects
            for _ in range(rng.randrange(30)):
                await asyncio.sleep(0)
            serving.cancel()
            await asyncio.wait((serving,))
        else:
            followed.append((sink, subscription))
            await serving

    async with asyncio.TaskGroup() as group:
        for _ in range(60):
            if rng.random() < 0.2:
                group.create_task(follow())
            for _ in range(rng.randrange(3)):
                driver.apply(*(encode_command(a_command(rng)) for _ in range(rng.choice((1, 4)))))
            for _ in range(rng.choice((0, 1, 2, 9))):
                await asyncio.sleep(0)
        # Every stream is complete once it has the final progress event.
        done = ENCODER.progress(driver.revision)
        async with asyncio.timeout(20):
            while not all(sink.sent.endswith(done) for sink, _ in followed):  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            while service.watches.count != len(followed):  # noqa: ASYNC110
                await asyncio.sleep(0.001)
        service.watches.close()
    for sink, subscription in followed:
        check(sink.sent, subscription, driver)
    return len(followed)


def check(sent: bytes, subscription: Subscription, driver: FakeDriver) -> None:
    """Assert progress first, bye last, ascending ids, and no missing change."""
    blocks = re.findall(rb"(event: (\w+)\ndata: (.*)\n(?:id: \w+:(\d+)\n)?\n)", sent)
    assert b"".join(block for block, *_ in blocks) == sent
    assert (blocks[0][1], blocks[-1][1]) == (b"progress", b"bye")
    start = json.loads(blocks[0][2])["revision"]
    ids = [int(number) for *_, number in blocks if number]
    assert ids == sorted(ids)
    told = [block for block, kind, *_ in blocks if kind in (b"put", b"delete")]
    assert b"".join(told) == expected(driver, subscription, start)


@pytest.mark.long
@pytest.mark.parametrize("first_seed", range(0, 60, 20))
async def test_no_change_is_missed_or_repeated(
    first_seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Small batches, so that every boundary is hit, and short waits.
    monkeypatch.setattr(watches, "FEED_RECORDS_MAX", 2)
    monkeypatch.setattr(watches, "SLICE_STREAMS", 1)
    monkeypatch.setattr(watches, "_RETRY_SECONDS", 0.0)
    followed = [await run(seed) for seed in range(first_seed, first_seed + 20)]
    assert sum(followed) > 50


async def test_failed_feed_aborts_all_streams() -> None:
    driver = FakeDriver()
    service = service_of(driver)
    sink = Sink(random.Random(0))
    stream = Stream(ALL, 100, sink, lambda: None)
    async with service.watches.stream(stream):
        assert service.watches.join(stream)

        def fail(*_: object) -> None:
            raise ZeroDivisionError

        service.watches._match = fail  # type: ignore[assignment, method-assign]
        driver.apply(encode_command(Put(b"a", b"")))
        async with asyncio.timeout(5):
            await stream.ended
        assert sink.is_aborted


async def test_watches_continue_after_a_gap_while_long_polls_overlap() -> None:
    """A snapshot replaced the feed's next changes, and a long poll is always open."""
    driver = FakeDriver()
    service = service_of(driver)
    async with service.watches.poll(b"a") as looking, asyncio.timeout(5):
        gap = (encode_command(Put(b"b", b"%d" % number)) for number in range(9))
        driver.apply(*gap, encode_command(Compact(driver.revision + 9)))
        assert await looking  # anything may have happened
        sink = Sink(random.Random(0))
        serving = await begin(service, "prefix=", sink)
        while ALL not in service.watches._topics:  # noqa: ASYNC110
            await asyncio.sleep(0)
        driver.apply(encode_command(Put(b"b", b"new")))
        while b"new" not in sink.sent:
            assert b"compacted" not in sink.sent
            await asyncio.sleep(0)
        serving.cancel()
