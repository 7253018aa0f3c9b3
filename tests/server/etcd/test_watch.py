"""The Watch service."""

import asyncio

import pytest

from raftkv.kv.commands import Compact, EnableEtcd, EtcdSweep, Put, Sweep, encode_command
from raftkv.kv.outcomes import Written
from raftkv.node.events import AwaitWatches
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.api import feeds, watches
from raftkv.server.api.settings import ApiSettings
from raftkv.server.config.flags import Flags
from raftkv.server.etcd import service
from raftkv.server.etcd import watch as module
from raftkv.server.etcd.rpc_pb2 import (
    Event,
    KeyValue,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    WatchCreateRequest,
)
from tests.server.auth.support import two_tokens
from tests.server.etcd.client import RpcError, etcd
from tests.server.etcd.support import Watching
from tests.server.http.fake_driver import FakeDriver, store_at
from tests.support.waiting import until

END = b"\0"


async def test_watch_starts_at_the_current_revision(client):
    await client.put(b"k/a", b"1")
    watching = Watching(client)
    created = await watching.create(key=b"k/", range_end=b"k0", prev_kv=True)
    assert (created.watch_id, created.header.revision, len(created.events)) == (0, 2, 0)
    await client.put(b"other")
    await client.put(b"k/a", b"2")
    response = await watching.next()
    now = KeyValue(key=b"k/a", create_revision=2, mod_revision=4, version=2, value=b"2")
    before = KeyValue(key=b"k/a", create_revision=2, mod_revision=2, version=1, value=b"1")
    assert list(response.events) == [Event(kv=now, prev_kv=before)]
    assert response.header.revision == 4
    await client.delete(b"k/a")
    (gone,) = (await watching.next()).events
    assert gone == Event(type=Event.DELETE, kv=KeyValue(key=b"k/a", mod_revision=5), prev_kv=now)
    await client.put(b"k/a", b"3")
    (made,) = (await watching.next()).events
    assert not made.HasField("prev_kv")


async def test_history_comes_first_in_whole_revisions(client):
    for number in range(700):
        await client.put(b"%04d" % number) if number < 3 else client.driver.apply_put(
            b"%04d" % number
        )
    await client.delete(b"0000", b"0600")
    watching = Watching(client)
    await watching.create(key=END, range_end=END, start_revision=3)
    client.driver.apply_put(b"new")
    response = await watching.events(699 + 600 + 1)
    assert [revision for *_, revision in response[:699]] == list(range(3, 702))
    assert {revision for *_, revision in response[699:-1]} == {702}
    assert response[-1] == (0, Event.PUT, b"new", 703)


async def test_one_revision_comes_in_one_message(client):
    for number in range(600):
        client.driver.apply_put(b"%04d" % number)
    watching = Watching(client)
    await watching.create(key=END, range_end=END)
    await client.delete(END, END)
    assert len((await watching.next()).events) == 600


async def test_many_watches_on_one_stream(client):
    watching = Watching(client)
    assert (await watching.create(key=b"a")).watch_id == 0
    assert (await watching.create(key=b"b", watch_id=7)).watch_id == 7
    assert (await watching.create(key=b"b")).watch_id == 1
    twice = await watching.create(key=b"c", watch_id=7)
    assert (twice.watch_id, twice.canceled) == (-1, True)
    empty = await watching.create(key=b"c", range_end=b"b")
    assert (empty.watch_id, empty.canceled) == (-1, True)
    await client.put(b"b")
    assert sorted(await watching.events(2)) == [(1, 0, b"b", 2), (7, 0, b"b", 2)]
    watching.cancel(99)
    watching.cancel(7)
    gone = await watching.next()
    assert (gone.watch_id, gone.canceled, gone.compact_revision) == (7, True, 0)
    await client.put(b"b")
    assert await watching.events(1) == [(1, 0, b"b", 3)]


async def test_filters(client):
    watching = Watching(client)
    await watching.create(key=b"k", filters=[WatchCreateRequest.NOPUT])
    await watching.create(key=b"k", filters=[WatchCreateRequest.NODELETE])
    await client.put(b"k")
    await client.delete(b"k")
    assert await watching.events(2) == [(1, 0, b"k", 2), (0, 1, b"k", 3)]


async def test_watch_from_a_future_revision(client):
    watching = Watching(client)
    await watching.create(key=b"k", start_revision=4)
    for _ in range(4):
        await client.put(b"k")
    assert await watching.events(2) == [(0, 0, b"k", 4), (0, 0, b"k", 5)]


async def test_watch_can_start_at_the_compacted_revision_but_not_before(client):
    await client.put(b"k")
    await client.delete(b"k")
    await client.put(b"other")
    client.driver.apply(encode_command(Compact(3)), encode_command(EtcdSweep(1000)))
    watching = Watching(client)
    await watching.create(key=b"k", start_revision=3, prev_kv=True)
    (gone,) = (await watching.next()).events
    assert (gone.type, gone.kv.mod_revision) == (Event.DELETE, 3)
    # Kubernetes lists again if the previous value is missing.
    assert not gone.HasField("prev_kv")
    late = await watching.create(key=b"k", start_revision=2)
    refused = await watching.next()
    assert (refused.watch_id, refused.canceled, refused.compact_revision) == (
        late.watch_id, True, 3,
    )  # fmt: skip


async def test_requested_progress_covers_all_watches_and_follows_their_events(client):
    watching = Watching(client)
    await watching.create(key=b"a")
    await watching.create(key=b"b")
    await client.put(b"a")
    assert await watching.events(1) == [(0, 0, b"a", 2)]
    watching.ask_progress()
    response = await watching.next()
    assert (response.watch_id, response.header.revision, len(response.events)) == (-1, 2, 0)
    # No progress is reported while a watch starts in the future.
    await watching.create(key=b"c", start_revision=9)
    watching.ask_progress()
    await client.put(b"a")
    assert await watching.events(1) == [(0, 0, b"a", 3)]


async def test_revisions_without_changes_are_progress_too(client):
    watching = Watching(client)
    await watching.create(key=b"k")
    await client.served.ask("POST", "/v1/leases", body=b'{"ttl": 60}')
    revision = client.driver.revision
    assert revision == 2
    while True:
        watching.ask_progress()
        response = await watching.next()
        if response.header.revision == revision:
            break


async def test_idle_watch_gets_progress_notifications():
    settings = ApiSettings("n1", Flags(watch_progress_notify_interval=0.02))
    async with etcd(FakeDriver(store=store_at(0)), settings=settings) as client:
        watching = Watching(client)
        await watching.create(key=b"k")
        await watching.create(key=b"k", progress_notify=True)
        response = await watching.next()
    assert (response.watch_id, response.header.revision, len(response.events)) == (1, 1, 0)


async def test_revocation_deletes_keys_in_order(client):
    await client.call("Lease/LeaseGrant", LeaseGrantRequest(TTL=60, ID=5))
    for key in (b"b", b"a", b"c"):
        await client.put(key, lease=5)
    watching = Watching(client)
    await watching.create(key=END, range_end=END)
    await client.call("Lease/LeaseRevoke", LeaseRevokeRequest(ID=5))
    assert [key for _, _, key, _ in await watching.events(3)] == [b"a", b"b", b"c"]


async def test_fragments(client, monkeypatch):
    monkeypatch.setattr(module, "_FRAGMENT_BYTES_MAX", 30)
    for number in range(10):
        await client.put(b"%d" % number)
    watching = Watching(client)
    await watching.create(key=END, range_end=END, fragment=True)
    await client.delete(END, END)
    parts = []
    while not parts or parts[-1].fragment:
        parts.append(await watching.next())
    assert len(parts) > 1
    assert sum(len(part.events) for part in parts) == 10


async def test_cancelled_stream_is_removed(client):
    watching = Watching(client)
    await watching.create(key=b"k")
    hub = client.served.watches
    await until(lambda: hub._live.topics)
    watching.stream.cancel()
    await until(lambda: not hub.count and not hub._live.topics)


async def test_slow_reader_is_reset(client, monkeypatch):
    monkeypatch.setattr(module, "_UNREAD_BYTES_MAX", 100_000)
    await client.get(b"k")
    client.h2.acknowledge_received_data = lambda *_: None
    watching = Watching(client)
    await watching.create(key=b"k")
    for _ in range(10):
        client.driver.apply(encode_command(Put(b"k", bytes(50_000))))
    await until(lambda: not client.served.watches.count)
    value = client.served.metrics.registry.get_sample_value
    assert value("raftkv_watches_cut_total") == 1
    assert value("raftkv_watch_lag_seconds_count") > 0


async def test_stream_that_requires_a_leader_ends_without_one(client, monkeypatch):
    monkeypatch.setattr(service, "_LEADER_POLL_SECONDS", 0.02)
    await client.get(b"k")
    calm, strict = Watching(client), Watching(client, hasleader="true")
    for watching in (calm, strict):
        await watching.create(key=b"k")
    client.driver.change(seconds_since_leader=4.0)
    with pytest.raises(RpcError, match="etcdserver: no leader") as refused:
        await strict.next()
    assert refused.value.code == 14
    await client.put(b"k")
    assert len(await calm.events(1)) == 1


async def test_a_drain_ends_streams(client):
    watching = Watching(client)
    await watching.create(key=b"k")
    client.served.server.end_watches()
    with pytest.raises(RpcError, match="etcdserver: server stopped"):
        await watching.next()


@pytest.mark.parametrize(
    ("compacted", "notified"), [(0, [3]), (1, [3]), (2, [0, 3]), (3, [0, 3]), (4, [0, 3, 4])]
)
async def test_a_drain_sends_progress_only_if_it_is_needed_or_requested(
    client, compacted, notified
):
    watching = Watching(client)
    for key in (b"quiet", b"busy"):
        await watching.create(key=key)
    await watching.create(key=b"future", start_revision=9)
    await watching.create(key=b"quiet", progress_notify=True)
    await watching.create(key=b"once")
    for key in (b"once", b"busy", b"busy"):
        await client.put(key)
    await watching.events(3)
    client.driver.change(compacted_revision=compacted)
    client.served.server.end_watches()
    for watch_id in notified:
        last = await watching.next()
        assert (last.watch_id, last.header.revision, len(last.events)) == (watch_id, 4, 0)
    with pytest.raises(RpcError, match="etcdserver: server stopped"):
        await watching.next()


async def test_watch_gets_the_changes_that_are_compacted_before_it_reads_them(client):
    watching = Watching(client)
    await watching.create(key=b"k")
    await until(lambda: client.served.watches._live.topics)
    for _ in range(3):
        client.driver.apply_put(b"k")
    client.driver.apply(encode_command(Compact(4)))
    assert client.driver.awaited == [AwaitWatches(5.0)]
    assert [event[3] for event in await watching.events(3)] == [2, 3, 4]
    await until(lambda: client.driver.awaited == [AwaitWatches(5.0), AwaitWatches(0.0)])
    # A new watch is refused, as in etcd.
    await watching.create(key=b"k", start_revision=3)
    assert (await watching.next()).compact_revision == 4


async def test_node_waits_less_for_a_watch_that_catches_up(client):
    for _ in range(3):
        await client.put(b"k")
    client.driver.gate = asyncio.Event()
    watching = Watching(client)
    await watching.create(key=b"k", start_revision=2)
    client.driver.apply(encode_command(Compact(4)))
    client.driver.gate.set()
    assert len(await watching.events(3)) == 3
    await until(lambda: client.driver.awaited == [AwaitWatches(1.0), AwaitWatches(0.0)])


async def test_watch_from_a_swept_revision_is_told_the_next_one(client):
    await client.put(b"k")
    await client.delete(b"k")
    client.driver.apply(encode_command(Compact(3)), encode_command(Sweep(1000)))
    watching = Watching(client)
    await watching.create(key=b"k", start_revision=3)
    assert (await watching.next()).compact_revision == 4


async def test_tokens():
    async with etcd(tokens=two_tokens()) as client:
        watching = Watching(client, token="some")
        refused = await watching.create(key=b"b")
        assert (refused.watch_id, refused.canceled) == (-1, True)
        assert refused.cancel_reason == (
            "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
        )
        assert (await watching.create(key=b"a/", range_end=b"a0")).watch_id == 0


async def test_watches_of_both_apis_count_towards_one_limit():
    settings = ApiSettings("n1", Flags(max_watchers=2))
    async with etcd(FakeDriver(store=store_at(0)), settings=settings) as client:
        watching = Watching(client)
        await watching.create(key=b"a")
        await watching.create(key=b"b")
        watching.ask(key=b"c")
        refused = await watching.next()
        assert (refused.created, refused.canceled) == (True, True)
        assert "too many requests" in refused.cancel_reason
        assert client.served.watches.count == 2
        response = await client.served.ask("GET", "/v1/watch?prefix=")
        assert (response.status, response.code()) == (429, "overloaded")


@pytest.mark.parametrize("is_first_client", [False, True])
async def test_put_sent_right_after_a_watch_is_delivered(client, is_first_client):
    if not is_first_client:
        await client.get(b"k")
    watching = Watching(client)
    watching.ask(key=b"k")
    watching.stream.end()
    await client.put(b"k")
    assert (await watching.next()).header.revision == 1
    assert len(await watching.events(1)) == 1


@pytest.mark.parametrize("target", [None, "/v1/kv/k", "/v1/kv/k?timeout=5s"])
async def test_watch_skips_a_write_that_was_acknowledged_before_it_was_applied(client, target):
    await client.get(b"k")
    client.driver.outcomes.append(Written(2, 1))
    await (client.served.ask("PUT", target, body=b"v") if target else client.put(b"k"))
    watching = Watching(client)
    assert (await watching.create(key=b"k")).header.revision == 2
    for _ in range(2):
        client.driver.apply_put(b"k")
    assert [event.kv.mod_revision for event in (await watching.next()).events] == [3]


async def test_watch_waits_at_a_starting_node(client, monkeypatch):
    monkeypatch.setattr(service, "TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr("raftkv.server.api.service._POLL_SECONDS", 0.001)
    driver, polls = client.driver, []
    driver.change(leader=None, seconds_since_leader=None, caught_up=False)
    driver.failure = Failure(FailureCode.NO_LEADER, "starting")
    monkeypatch.setattr(driver, "post", polls.append)
    watching = Watching(client)
    watching.ask(key=b"k", start_revision=3)
    watching.ask(key=b"other")
    await until(lambda: len(polls) > 3)
    driver.apply(encode_command(EnableEtcd()))
    assert (await watching.next()).created
    driver.apply_put(b"other")  # replayed from the log: not new to the second watch
    driver.failure = None
    assert (await watching.next()).header.revision == 2
    driver.apply_put(b"k")
    assert len(await watching.events(1)) == 1


async def test_watcher_that_resumes_after_each_header_misses_nothing(client, monkeypatch):
    """APISIX does this. On etcd it works for a backlog of up to 1,000 revisions."""
    monkeypatch.setattr(feeds, "PAGE_RECORDS_MAX", 2)
    monkeypatch.setattr("raftkv.server.api.hub.BATCH_REVISIONS_MIN", 1)
    written = [(await client.put(b"k")).header.revision for _ in range(5)]
    seen, after, responses = [], 0, 0
    while after < written[-1]:
        watching = Watching(client)
        await watching.create(key=b"k", start_revision=after + 1)
        response = await watching.next()
        seen += [event.kv.mod_revision for event in response.events]
        after, responses = response.header.revision, responses + 1
    assert (seen, responses) == (written, 3)


async def test_complete_backlog_carries_the_current_revision(client):
    await client.put(b"k")
    last = await client.put(b"other")
    watching = Watching(client)
    await watching.create(key=b"k", start_revision=1)
    assert (await watching.next()).header.revision == last.header.revision


@pytest.fixture
def _small_batches(monkeypatch):
    monkeypatch.setattr(feeds, "PAGE_RECORDS_MAX", 4)
    monkeypatch.setattr(feeds, "BATCH_BYTES_MAX", 1)


class Window:
    """Withholds the client's flow-control credit until `open` is called."""

    def __init__(self, client):
        self._client, self._held = client, []
        self._acknowledge = client.h2.acknowledge_received_data
        client.h2.acknowledge_received_data = lambda *args: self._held.append(args)

    def open(self):
        self._client.h2.acknowledge_received_data = self._acknowledge
        for args in self._held:
            self._acknowledge(*args)
        self._client.flush()


async def fill(client, count, size):
    """Store the keys p/000, p/001 and so on, and return them."""
    await client.get(b"k")
    keys = [b"p/%03d" % number for number in range(count)]
    client.driver.apply(*(encode_command(Put(key, bytes(size))) for key in keys))
    return keys


def stream_of(client):
    return next(iter(client.served.watches.states))._stream


@pytest.mark.usefixtures("_small_batches")
@pytest.mark.parametrize("is_live", [False, True])
@pytest.mark.parametrize("fragment", [False, True])
async def test_large_revision_is_streamed_as_one_response(client, is_live, fragment):
    keys = await fill(client, 60, 50_000)
    watching = Watching(client)
    revision = client.driver.revision + 1
    create = {"key": b"p/", "range_end": b"p0", "prev_kv": True, "fragment": fragment}
    if is_live:
        await watching.create(**create)
    await client.delete(b"p/", b"p0")
    window = Window(client)
    if not is_live:
        await watching.create(**create, start_revision=revision)
    stream = stream_of(client)
    await until(lambda: stream.call.unsent_bytes > watches.UNREAD_BYTES_MAX)
    # Neither a reply nor the events of another watch may interrupt the response.
    watching.ask(key=b"other")
    await until(lambda: client.served.watches.count == 2)
    client.driver.apply_put(b"other")
    client.driver.apply_put(b"p/new")
    assert stream.call.unsent_bytes < watches.UNREAD_BYTES_MAX + 300_000
    window.open()
    parts = [await watching.next()]
    while parts[-1].fragment:
        parts.append(await watching.next())
    assert (len(parts) > 1) == fragment
    events = [event for part in parts for event in part.events]
    assert [(e.kv.key, e.kv.mod_revision, len(e.prev_kv.value)) for e in events] == [
        (key, revision, 50_000) for key in keys
    ]
    assert (await watching.next()).created
    assert sorted(await watching.events(2)) == [
        (0, Event.PUT, b"p/new", revision + 2),
        (1, Event.PUT, b"other", revision + 1),
    ]


@pytest.mark.usefixtures("_small_batches")
async def test_compaction_inside_a_response_resets_the_stream(client):
    await fill(client, 60, 50_000)
    watching = Watching(client)
    await watching.create(key=b"p/", range_end=b"p0", prev_kv=True)
    await client.delete(b"p/", b"p0")
    window, stream = Window(client), stream_of(client)
    await until(lambda: stream.call.unsent_bytes > watches.UNREAD_BYTES_MAX)
    client.driver.apply_put(b"k")
    client.driver.apply(encode_command(Compact(client.driver.revision)), encode_command(Sweep(999)))
    window.open()
    await until(lambda: stream.call.is_over)
    assert client.served.watches.count == 0
    assert watching.stream.answers.empty()


@pytest.mark.usefixtures("_small_batches")
async def test_response_over_the_message_limit_cancels_the_watch(client, monkeypatch):
    monkeypatch.setattr(module, "MESSAGE_BYTES_MAX", 100)
    await fill(client, 20, 1)
    watching = Watching(client)
    await watching.create(key=b"p/", range_end=b"p0")
    await client.delete(b"p/", b"p0")
    response = await watching.next()
    assert response.canceled
    assert "watch with fragment" in response.cancel_reason


async def test_slow_reader_falls_behind_and_catches_up(client):
    await client.get(b"k")
    watching = Watching(client)
    for _ in range(3):
        await watching.create(key=b"p/", range_end=b"p0")
    window, stream = Window(client), stream_of(client)
    client.driver.apply(*(encode_command(Put(b"p/", bytes(20_000))) for _ in range(50)))
    await until(lambda: client.served.watches.live_revision == client.driver.revision)
    assert stream.call.unsent_bytes < watches.UNREAD_BYTES_MAX + 400_000
    window.open()
    events = await watching.events(150)
    for number in range(3):
        assert [event[3] for event in events if event[0] == number] == list(range(2, 52))
    assert client.served.metrics.registry.get_sample_value("raftkv_watches_cut_total") == 0


@pytest.mark.parametrize("fragment", [False, True])
async def test_history_of_a_few_large_revisions_is_one_response(client, fragment):
    await fill(client, 10, 150_000)
    watching = Watching(client)
    await watching.create(key=b"p/", range_end=b"p0", start_revision=1, fragment=fragment)
    parts = [await watching.next() for _ in range(1 + fragment)]
    assert [part.fragment for part in parts] == [True] * fragment + [False]
    assert sum(len(part.events) for part in parts) == 10
