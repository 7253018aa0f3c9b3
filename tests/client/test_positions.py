"""A position that a program can store as a checkpoint never passes an unread change."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import pairwise, product

import pytest

from raftkv.client import CompactedError, RequestFailedError, SyncClient, Watch
from raftkv.client import settings as live
from raftkv.client.blocking import loop_thread
from tests.support.http_relay import Scripted, in_turn
from tests.support.waiting import until_sync


def put_together(node, keys):
    puts = [{"op": "put", "key": key, "value": ""} for key in keys]
    return node.json("POST", "/v1/txn", {"success": puts})["revision"]


def position(watch):
    assert watch.last_event_id.endswith(f":{watch.revision}")
    return watch.revision


async def receive_unread(node, watch, keys):
    """Let a revision arrive after its reader has timed out, and return it."""
    with pytest.raises(TimeoutError):
        await watch.get(0)
    revision = put_together(node, keys)
    await asyncio.wait([watch._fetching])
    return revision


@pytest.fixture
def blocking_client(node):
    with SyncClient(node.url, timeout_seconds=60, prefer_leader=False) as client:
        yield client


async def test_the_position_is_the_last_whole_revision_in_every_iteration_of_the_loop(node, client):
    async with client.watch(prefix="") as watch:
        given, last = [watch.revision], [put_together(node, "ab") for _ in range(5)][-1]

        async def read():
            async for event in watch:
                if event.key == b"b":
                    given.append(event.revision)
                await asyncio.sleep(0)

        reader = asyncio.create_task(read())
        while given[-1] < last:
            assert position(watch) == given[-1]
            await asyncio.sleep(0)
    await reader


@pytest.mark.parametrize("read_before", range(1, 6))
def test_resuming_after_any_event_skips_none(node, blocking_client, read_before):
    with blocking_client.watch(prefix="") as watch:
        put_together(node, "abc")
        put_together(node, "def")
        for _ in range(read_before):
            watch.get(60)
        saved = watch.revision
    repeated = b"abcdef" if read_before < 3 else b"def"
    with blocking_client.watch(prefix="", from_revision=saved) as watch:
        assert b"".join(watch.get(60).key for _ in repeated) == repeated


async def test_a_revision_that_arrives_after_a_timeout_does_not_move_the_position(node, client):
    async with client.watch(prefix="") as watch:
        start, written = watch.revision, await receive_unread(node, watch, "a")
        assert position(watch) == start
        assert (await watch.get()).revision == position(watch) == written


async def test_an_unread_revision_is_delivered_once_after_a_reconnection(node, client):
    async with client.watch(prefix="") as watch:
        await receive_unread(node, watch, "a")
        node.relay.disconnect()
        put_together(node, "b")
        assert [(await watch.get(60)).key for _ in range(2)] == [b"a", b"b"]


@pytest.mark.parametrize("read_before", [0, 1, 2])
async def test_a_watch_that_is_entered_again_continues_with_the_next_event(
    node, client, read_before
):
    async with client.watch(prefix="") as watch:
        await receive_unread(node, watch, "ab")
        events = [await watch.get() for _ in range(read_before)]
    assert await watch.get() is None
    saved = watch.revision
    put_together(node, "c")
    async with watch:
        assert read_before == 2 or position(watch) == saved
        while not events or events[-1].key != b"c":
            events.append(await watch.get(60))
    assert [event.key for event in events] == [b"a", b"b", b"c"]


async def test_groups_start_with_the_rest_of_a_partly_read_revision(node, client):
    async with client.watch(prefix="") as watch:
        put_together(node, "abc")
        put_together(node, "d")
        await watch.get(60)
        assert [event.key for event in await anext(watch.groups())] == [b"b", b"c"]


async def test_progress_is_not_reported_while_another_reader_leaves_events_unread(node, client):
    reported, watch = [], client.watch(prefix="")
    watch.on_status = reported.append
    async with watch:
        readers = asyncio.gather(watch.get(60), watch.get(60))
        revision = put_together(node, "abc")
        put_together(node, "d")
        assert [event.key for event in await readers] == [b"a", b"b"]
        assert revision not in reported


@pytest.mark.long
def test_the_position_of_an_idle_watch_follows_the_store(node, blocking_client):
    with blocking_client.watch(key="idle") as watch:
        with pytest.raises(TimeoutError):
            watch.get(0)
        revision = node.put("other", b"")
        until_sync(lambda: watch.revision == revision)


@pytest.mark.parametrize("by_group", [False, True])
def test_an_interrupted_blocking_reader_loses_no_event(
    node, blocking_client, monkeypatch, by_group
):
    """Ctrl-C arrives when the background thread has the event, and the caller does not yet."""
    waiter = loop_thread.waiter

    def interrupted(outcome):
        def wait(_seconds):
            assert waiter(outcome)(60)
            monkeypatch.undo()
            raise KeyboardInterrupt

        return wait

    def read():
        return next(watch.groups())[0] if by_group else watch.get(60)

    with blocking_client.watch(prefix="") as watch:
        start, written = watch.revision, node.put("a", b"")
        monkeypatch.setattr(loop_thread, "waiter", interrupted)
        with pytest.raises(KeyboardInterrupt):
            read()
        assert watch.revision == start
        assert read().revision == watch.revision == written


def test_threads_that_share_a_watch_get_each_group_once(node, blocking_client):
    groups = []
    with ThreadPoolExecutor(4) as pool, blocking_client.watch(prefix="") as watch:
        readers = [pool.submit(lambda: [*map(groups.append, watch.groups())]) for _ in range(4)]
        revisions = [put_together(node, "ab") for _ in range(50)]
        until_sync(lambda: len(groups) >= len(revisions))
    for reader in readers:
        reader.result()
    assert sorted([e.revision for e in group] for group in groups) == [[r, r] for r in revisions]


def put_history(node, count):
    """Return the revision before ``count`` revisions of two events each, and those."""
    return node.put("before", b""), [put_together(node, "ab") for _ in range(count)]


def test_a_blocking_replay_takes_buffered_events_itself(node, blocking_client, monkeypatch):
    (start, revisions), waits, wait = put_history(node, 40), [], Watch._wait
    monkeypatch.setattr(Watch, "_wait", lambda *each: waits.append(each) or wait(*each))
    with blocking_client.watch(prefix="", from_revision=start) as watch:
        for before, revision in pairwise([start, *revisions]):
            assert (watch.get(60).key, position(watch._inner)) == (b"a", before)
            assert (watch.get(60).key, position(watch._inner)) == (b"b", revision)
    assert len(waits) < len(revisions) / 2


@pytest.mark.parametrize("by_exit", [False, True])
def test_a_closed_blocking_watch_gives_no_buffered_event(node, blocking_client, by_exit):
    with blocking_client.watch(prefix="") as watch:
        put_together(node, "ab")
        watch.get(60)
        if not by_exit:
            watch.close()
            assert watch.get() is None
    assert watch.get() is None


def test_the_watch_of_a_closed_client_gives_no_buffered_event(node, blocking_client):
    watch = blocking_client.watch(prefix="").__enter__()
    put_together(node, "ab")
    watch.get(60)
    blocking_client.close()
    with pytest.raises(RuntimeError, match="the client was closed"):
        watch.get()


async def test_a_replay_reports_each_revision_and_lets_other_tasks_run(node, client):
    (start, revisions), reported, turns = put_history(node, 10), [], []
    watch = client.watch(prefix="", from_revision=start)
    watch.on_status = reported.append
    async with watch:
        for count, revision in enumerate(revisions):
            assert (await anext(watch.groups()))[0].revision == revision
            assert (reported, turns) == ([start, *revisions[:count]], revisions[:count])
            asyncio.get_running_loop().call_soon(turns.append, revision)


@pytest.mark.parametrize("read_before", [1, 2, 3])
async def test_a_replay_that_is_entered_again_gives_each_event_once(node, client, read_before):
    start, revisions = put_history(node, 4)
    async with client.watch(prefix="", from_revision=start) as watch:
        events = [await watch.get(60) for _ in range(read_before)]
    revisions.append(put_together(node, "ab"))
    async with watch:
        events += [await watch.get(60) for _ in range(10 - read_before)]
    assert [(e.revision, e.key) for e in events] == [*product(revisions, [b"a", b"b"])]


@pytest.mark.parametrize(
    ("rest", "error"),
    [
        (b"event: compacted\ndata: {}\n\n", CompactedError),
        (b"event: put\ndata: x\n\n", RequestFailedError),
    ],
)
async def test_an_error_follows_the_events_that_arrive_with_it(node, client, rest, error):
    body = b"event: progress\nid: e:1\n\n"
    body += b'event: put\ndata: {"key":"a","mod_revision":2}\nid: e:2\n\n'
    node.relay.faults = in_turn(Scripted(200, body + rest, {"Content-Type": "text/event-stream"}))
    async with client.watch(prefix="") as watch:
        assert (await watch.get(60)).revision == position(watch) == 2
        with pytest.raises(error):
            await watch.get(60)


@dataclass
class Config:
    workers: int = 0


async def test_the_revision_of_settings_waits_for_their_value(node, client, monkeypatch):
    """Another thread can read both while the keys are being parsed."""
    parse, seen = live.parse_settings, []
    async with client.settings("app/", Config) as settings:
        start = settings.revision
        monkeypatch.setattr(
            live,
            "parse_settings",
            lambda *each: seen.append(settings.revision) or parse(*each),
        )
        await settings.wait_for(node.put("app/workers", b"1"))
        assert (seen, settings.value) == ([start], Config(1))
