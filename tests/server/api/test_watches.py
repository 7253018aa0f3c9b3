"""The watch hub under seeded random interleavings."""

import asyncio
import json
import random
import re
from contextlib import AsyncExitStack
from typing import NamedTuple, override

import pytest
from multidict import CIMultiDict

from raftkv.kv.changes import ChangesAfter, read_changes
from raftkv.kv.commands import (
    Command,
    Compact,
    Delete,
    DeleteRange,
    Put,
    Sweep,
    Txn,
    encode_command,
)
from raftkv.kv.ranges import end_of_prefix
from raftkv.node.events import Found, ReadRequest, Stale
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.api import feeds, watches
from raftkv.server.api import hub as hubs
from raftkv.server.api.feeds import EncodedEvent, Subscription
from raftkv.server.api.service import Service
from raftkv.server.api.settings import Listener
from raftkv.server.api.watches import Backlog, StreamedWatch
from raftkv.server.http.events import encoder_of
from raftkv.server.http.routes import Api
from raftkv.server.web.calls import Request
from tests.server.api.support import service_of
from tests.server.http.fake_driver import FakeDriver
from tests.support.timing import time_limit
from tests.support.waiting import until


class WatchSpec(NamedTuple):
    key: bytes
    is_prefix: bool
    with_previous: bool


KEYS = (b"a", b"a/1", b"a/2", b"b", b"\xff")
WANTED = tuple(
    WatchSpec(key, is_prefix, with_previous)
    for key in (*KEYS, b"")
    for is_prefix in (False, True)
    for with_previous in (False, True)
    if key or is_prefix
)
ENCODER = encoder_of("c1")


class Sink:
    """A connection that records its data, and is occasionally slow."""

    def __init__(self, rng: random.Random) -> None:
        self.sent = b""
        self.is_aborted = False
        self.unread_bytes = 0
        self._rng = rng

    def write(self, raw: bytes) -> None:
        self.sent += raw

    async def drain(self) -> None:
        for _ in range(self._rng.choice((0, 0, 1, 5))):
            await asyncio.sleep(0)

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


def expected(driver: FakeDriver, subscription: WatchSpec, after: int) -> bytes:
    """Return all events, concatenated."""
    engine, revision = driver.store.engine, driver.store.revision
    key = subscription.key
    end = end_of_prefix(key) if subscription.is_prefix else key + b"\0"
    query = ChangesAfter(after, key, end, 1 << 20, 1 << 30, subscription.with_previous)
    changes = read_changes(engine, revision, query).changes
    return ENCODER.join(
        [ENCODER.encode(change, with_previous=subscription.with_previous) for change in changes]
    )


def target_of(subscription: WatchSpec, after: int | None) -> str:
    name = "prefix" if subscription.is_prefix else "key"
    query = f"{name}={''.join(f'%{byte:02x}' for byte in subscription.key)}"
    query += "&prev=true" * subscription.with_previous
    return query if after is None else f"{query}&from={after}"


async def begin(service: Service, query: str, sink: Sink) -> asyncio.Future[None]:
    """Start serving an authorized watch to ``sink``."""

    async def no_body(_: int) -> bytes:
        return b""

    request = Request("GET", f"/v1/watch?{query}", CIMultiDict(), no_body, is_local=True)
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
    followed: list[tuple[Sink, WatchSpec]] = []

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

    async with asyncio.timeout(time_limit(20)), asyncio.TaskGroup() as group:
        for _ in range(60):
            if rng.random() < 0.2:
                group.create_task(follow())
            for _ in range(rng.randrange(3)):
                driver.apply(*(encode_command(a_command(rng)) for _ in range(rng.choice((1, 4)))))
            for _ in range(rng.choice((0, 1, 2, 9))):
                await asyncio.sleep(0)
        # Every stream is complete once it has the final progress event.
        done = ENCODER.progress(driver.revision)
        while not all(sink.sent.endswith(done) for sink, _ in followed):  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        while service.watches.count != len(followed):  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        service.watches.close()
    for sink, subscription in followed:
        check(sink.sent, subscription, driver)
    return len(followed)


def check(sent: bytes, subscription: WatchSpec, driver: FakeDriver) -> None:
    """Assert progress first, bye last, ascending ids, and no missing change."""
    blocks = re.findall(rb"(event: (\w+)\ndata: (.*)\n(?:id: \w+:(\d+)\n)?\n)", sent)
    assert b"".join(block for block, *_ in blocks) == sent
    assert (blocks[0][1], blocks[-1][1]) == (b"progress", b"bye")
    start = json.loads(blocks[0][2])["revision"]
    ids = [int(number) for *_, number in blocks if number]
    assert ids == sorted(ids)
    told = [block for block, kind, *_ in blocks if kind in (b"put", b"delete")]
    assert b"".join(told) == expected(driver, subscription, start)


@pytest.fixture
def _small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make pages and batches small, so that every boundary is hit, and waits short."""
    monkeypatch.setattr(feeds, "PAGE_RECORDS_MAX", 2)
    monkeypatch.setattr(feeds, "BATCH_BYTES_MAX", 300)
    monkeypatch.setattr(feeds, "_BUSY_EVENTS", 2)
    monkeypatch.setattr(hubs, "SPLIT_SECONDS", 0.0)
    monkeypatch.setattr(hubs, "SLICE_SECONDS", 0.0)
    monkeypatch.setattr(hubs, "BATCH_REVISIONS_MIN", 3)
    monkeypatch.setattr(hubs, "SHARED_REVISIONS_MAX", 10)
    monkeypatch.setattr(watches, "UNREAD_BYTES_MAX", 300)
    monkeypatch.setattr(hubs, "_PAUSE_SECONDS_MAX", 0.0)
    monkeypatch.setattr(hubs, "RETRY_SECONDS", 0.0)


@pytest.mark.long
@pytest.mark.usefixtures("_small_steps")
@pytest.mark.parametrize("first_seed", range(0, 60, 20))
async def test_no_change_is_missed_or_repeated(first_seed: int) -> None:
    followed = [await run(seed) for seed in range(first_seed, first_seed + 20)]
    assert sum(followed) > 50


async def test_failed_feed_aborts_all_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    driver = FakeDriver()
    sink = Sink(random.Random(0))
    serving = await begin(service_of(driver), "prefix=", sink)
    monkeypatch.setattr(feeds.Feed, "collect", lambda *_, **__: 1 / 0)
    driver.apply(encode_command(Put(b"a", b"")))
    async with asyncio.timeout(time_limit(5)):
        await serving
    assert sink.is_aborted


async def test_watches_continue_after_a_gap_while_long_polls_overlap() -> None:
    """A snapshot replaced the feed's next changes, and a long poll is always open."""
    driver = FakeDriver()
    service = service_of(driver)
    async with asyncio.timeout(time_limit(5)), AsyncExitStack() as stack:
        looking = stack.enter_context(service.watches.poll(b"a", b"a\0", driver.revision))
        gap = (encode_command(Put(b"b", b"%d" % number)) for number in range(9))
        driver.apply(*gap, encode_command(Compact(driver.revision + 9)), encode_command(Sweep(99)))
        assert await looking  # anything may have happened
        sink = Sink(random.Random(0))
        serving = await begin(service, "prefix=", sink)
        while len(service.watches._live.topics) < 1:  # noqa: ASYNC110
            await asyncio.sleep(0)
        driver.apply(encode_command(Put(b"b", b"new")))
        while b"new" not in sink.sent:
            assert b"compacted" not in sink.sent
            await asyncio.sleep(0)
        serving.cancel()


# ---- the hub alone, against a list of all changes --------------------------------------------


class Plain:
    """An encoder that counts its work."""

    def __init__(self):
        self.count = 0

    def encode(self, change, *, with_previous):
        self.count += 1
        previous = change.previous if with_previous else None
        return EncodedEvent(change.revision, repr((change.key, change.item, previous)).encode())

    def join(self, events):
        return b"".join(event.body for event in events)


class Recorded(StreamedWatch):
    """A watch whose client stops reading after some of the messages."""

    def __init__(self, subscription, after, rng=None, backlog=None):
        super().__init__(subscription, after, progress_seconds=0.0)
        self.backlog = backlog
        self.start, self.events, self.oldest = after, [], None
        self.promised = after  # no later event may be at or before this revision
        self._rng, self._is_reading = rng, True

    @property
    def is_ready(self):
        return self._is_reading

    async def drain(self):
        for _ in range(self._rng.choice((0, 1, 20)) if self._rng else 0):
            await asyncio.sleep(0)
        self._is_reading = True

    def send(self, events, joined, revision):
        assert self._is_reading
        assert joined == b"".join(event.body for event in events)
        assert self.promised < events[0].revision <= events[-1].revision <= revision
        self.events += events
        self.promised = events[-1].revision
        self._is_reading = self._rng is None or self._rng.random() < 0.7

    async def send_pages(self, pages, revision):
        events = [event async for page in pages() for event in page]
        self.send(events, b"".join(event.body for event in events), revision)

    def send_progress(self):
        assert self.revision >= self.promised
        self.promised = self.revision

    def on_compacted(self, oldest_revision):
        self.oldest = oldest_revision

    def abort(self):
        self.oldest = "aborted"


async def run_against_model(seed):
    rng, driver, encoder = random.Random(seed), SlowDriver(), Plain()
    driver.rng = rng
    hub, history, followed = service_of(driver).watches, [], []
    backlogs = [Backlog(hub), Backlog(hub)]
    for _ in range(80):
        before = driver.revision
        driver.apply(*(encode_command(a_command(rng)) for _ in range(rng.choice((0, 1, 4)))))
        everything = ChangesAfter(before, with_previous=True)
        history += read_changes(driver.store.engine, driver.revision, everything).changes
        if rng.random() < 0.4:
            start, end = sorted(rng.sample((b"", *KEYS, b"a\0", b"a0"), 2))
            flags = (rng.random() < chance for chance in (0.5, 0.8, 0.8))
            subscription = Subscription(start, rng.choice((end, end, None)), encoder, *flags)
            after = rng.choice((driver.revision, rng.randint(100, driver.revision + 3)))
            followed.append(Recorded(subscription, after, rng, rng.choice(backlogs)))
            hub.add(followed[-1])
        if followed and rng.random() < 0.05:
            hub.remove(followed.pop(rng.randrange(len(followed))))
        if seed % 2 and rng.random() < 0.03:
            driver.apply(encode_command(Compact(rng.randint(100, driver.revision))))
            driver.apply(encode_command(Sweep(rng.choice((1, 10, 1000)))))
        for _ in range(rng.choice((0, 1, 9, 60))):
            await asyncio.sleep(0)
    async with asyncio.timeout(60):
        while not all(w.oldest or w.revision >= driver.revision for w in followed):  # noqa: ASYNC110
            await asyncio.sleep(0)
    for watch in followed:
        subscription = watch.subscription
        assert watch.events == [
            encoder.encode(change, with_previous=subscription.with_previous)
            for change in history
            if watch.start < change.revision <= watch.revision
            and subscription.start <= change.key < (subscription.end or b"\xff\xff")
            and (subscription.wants_puts if change.item else subscription.wants_deletes)
        ]
        if watch.oldest is not None:
            assert watch.revision < watch.oldest <= driver.store.compacted_revision
        hub.remove(watch)
    await until(lambda: hub._is_idle)
    assert not hub._live.topics


@pytest.mark.long
@pytest.mark.usefixtures("_small_steps")
@pytest.mark.parametrize("first_seed", [0, 6])
async def test_slow_and_compacted_watches_get_exactly_their_changes(first_seed):
    for seed in range(first_seed, first_seed + 6):
        await run_against_model(seed)


async def test_watches_that_resume_share_one_pass_and_one_encoding():
    driver, encoder = FakeDriver(), Plain()
    driver.apply(*(encode_command(Put(b"other", b"")) for _ in range(3000)))
    driver.apply_put(b"quiet/key")
    hub = service_of(driver).watches
    followed = [
        Recorded(Subscription(b"quiet/", b"quiet0%d" % number, encoder), 300 - number)
        for number in range(200)
    ]
    for watch in followed:
        hub.add(watch)
    await until(lambda: all(watch.revision == hub.store_revision for watch in followed))
    for watch in followed:
        hub.remove(watch)
    assert all(len(watch.events) == 1 for watch in followed)
    assert (len(driver.queries), encoder.count) == (3, 1)


def write_busy_keys(driver, revisions):
    puts = tuple(Put(b"busy/%d" % number, b"") for number in range(20))
    driver.apply(*[encode_command(Txn((), puts, (), 99, 99))] * revisions)


@pytest.mark.parametrize("resumes", [False, True])
async def test_quiet_watch_does_not_wait_for_a_busy_one(monkeypatch, resumes):
    monkeypatch.setattr(feeds, "PAGE_RECORDS_MAX", 20)
    monkeypatch.setattr(hubs, "SPLIT_SECONDS", 0.0)
    monkeypatch.setattr(hubs, "OVERLOAD_SECONDS", 1000.0)
    monkeypatch.setattr(hubs, "SLICE_SECONDS", 0.0)
    driver, encoder = FakeDriver(), Plain()
    hub = service_of(driver).watches
    busy = Recorded(Subscription(b"busy/", b"busy0", encoder), 100)
    quiet = Recorded(Subscription(b"quiet", b"quiet0", encoder), 150 if resumes else 100)
    for watch in (busy,) if resumes else (busy, quiet):
        hub.add(watch)
    await until(lambda: busy.feed)
    write_busy_keys(driver, 200)
    driver.apply_put(b"quiet")
    if resumes:
        hub.add(quiet)
    async with asyncio.timeout(60):
        while not quiet.events:  # noqa: ASYNC110
            await asyncio.sleep(0)
    assert len(busy.events) < 1000
    await until(lambda: hub.is_current(busy) and hub.live_revision == driver.revision)
    assert len(busy.events) == 4000
    for watch in (busy, quiet):
        hub.remove(watch)


@pytest.mark.parametrize("is_client_slow", [False, True])
async def test_writers_are_slowed_for_the_hub_but_not_for_a_client(monkeypatch, is_client_slow):
    monkeypatch.setattr(feeds, "PAGE_RECORDS_MAX", 2)
    monkeypatch.setattr(hubs, "OVERLOAD_SECONDS", 0.0)
    monkeypatch.setattr(hubs, "SLICE_SECONDS", 0.0)
    driver = FakeDriver()
    hub = service_of(driver).watches
    watch = Recorded(Subscription(b"busy/", b"busy0", Plain()), 100, backlog=Backlog(hub))
    hub.add(watch)
    await until(lambda: watch.feed)
    if is_client_slow:
        watch._is_reading, watch.drain = False, asyncio.Event().wait
        write_busy_keys(driver, 1)
        await until(lambda: hub.states[watch] is hubs.State.HELD)
    for _ in range(50):
        write_busy_keys(driver, 1)
        await asyncio.sleep(0)
    assert driver.slows_writes() != is_client_slow
    await until(lambda: is_client_slow or watch.revision == driver.revision)
    assert not driver.slows_writes()
    hub.remove(watch)
    watch.backlog.cancel()


def test_only_watched_changes_and_previous_values_are_read():
    driver, encoder = FakeDriver(), Plain()
    driver.apply(*(encode_command(Put(key, b"")) for key in (b"a", b"b", b"c") * 2))
    feed = feeds.Feed(103)
    feed.add(Recorded(Subscription(b"a", b"b", encoder, with_previous=True), 103))
    feed.add(Recorded(Subscription(b"a", b"c", encoder), 103))
    changes = read_changes(driver.store.engine, driver.revision, feed.next_page()).changes
    assert [(c.key, c.previous is not None) for c in changes] == [(b"a", True), (b"b", False)]
