"""The archiver's stream against a real node, with control over when each response arrives."""

import asyncio
import gc
import weakref
from contextlib import asynccontextmanager

import pytest

from raftkv.backup import recorder
from raftkv.backup import stream as streams
from raftkv.backup.errors import BackupError
from raftkv.backup.recorder import Instant
from raftkv.client import Client
from raftkv.client import watch as watch_module
from tests.support.embedded import embedded_node
from tests.support.waiting import until

# A watch and a probe take different numbers of iterations to reach the recorder, so the test also
# tries every small distance. Zero means the same iteration.
DISTANCES = range(5)


class Gate:
    """While it is closed, it holds back responses that have arrived."""

    def __init__(self):
        self.is_holding, self._opened = asyncio.Event(), asyncio.Event()
        self.open, self.close = self._opened.set, self._opened.clear
        self.open()

    async def pass_through(self):
        if not self._opened.is_set():
            self.is_holding.set()
            await self._opened.wait()


class Rig:
    """A stream whose clock stands still, and whose segments go to a list."""

    def __init__(self, node, monkeypatch):
        self.node, self.clock_ms = node, 0
        self.events, self.probes = Gate(), Gate()
        self.uploaded, self.may_upload, self.stop = [], asyncio.Event(), asyncio.Event()
        self.may_upload.set()
        lines, probe = watch_module.lines, streams.send_probe

        async def gated_lines(*arguments):
            async for arrived in lines(*arguments):
                for line in arrived:
                    if line == b"event: put":
                        await self.events.pass_through()
                    yield [line]

        async def gated_probe(client):
            response = await probe(client)
            await self.probes.pass_through()
            return response

        monkeypatch.setattr(watch_module, "lines", gated_lines)
        monkeypatch.setattr(streams, "send_probe", gated_probe)
        monkeypatch.setattr(streams, "now", lambda: Instant(self.clock_ms, self.clock_ms))
        monkeypatch.setattr(streams, "_FINAL_WAIT_SECONDS", 60)
        monkeypatch.setattr(streams, "_SIGNALS_APART_SECONDS", 0)
        monkeypatch.setattr(streams, "_PROBE_TIMEOUT_SECONDS", 60)

    @asynccontextmanager
    async def running(self):
        async def upload(_segment, cut):
            await self.may_upload.wait()
            self.uploaded.append(cut)

        after = self.node.revision
        async with (
            Client(self.node.direct_url, timeout_seconds=60, prefer_leader=False) as client,
            streams.ArchiverWatch(client, after) as watch,
        ):
            self.watch = watch
            self.stream = streams.Stream(
                client, watch, "c", after, upload, earlier_probes=(), note=lambda _: None
            )
            await self.stream.probe()
            self.task = asyncio.create_task(self.stream.run(self.stop))
            try:
                yield
            finally:
                self.stop.set()
                await self.task

    async def until(self, condition):
        await until(lambda: condition() or self.task.done(), 60)
        assert condition(), self.task.result()

    def archived(self):
        """Return the numbers of all changes, each of which must be in its own segment's range."""
        for cut in self.uploaded:
            assert all(cut.after < each.number <= cut.last for each in cut.revisions), cut
        return [each.number for cut in self.uploaded for each in cut.revisions]


@pytest.fixture(scope="module")
def node():
    with embedded_node() as running:
        yield running


@pytest.fixture
def rig(node, monkeypatch):
    return Rig(node, monkeypatch)


@pytest.mark.parametrize("distance", DISTANCES)
@pytest.mark.parametrize("order", ["event first", "probe first"])
@pytest.mark.parametrize("pause_ms", [0, 14_000])
@pytest.mark.parametrize("before", ["a cut", "the exit"])
async def test_an_event_and_a_probe_arrive_together(
    rig, monkeypatch, *, before, pause_ms, order, distance
):
    is_exit = before == "the exit"
    monkeypatch.setattr(streams, "PROBE_INTERVAL_SECONDS", 0.001)
    monkeypatch.setattr(streams, "_FLUSH_SECONDS", 3600 if is_exit else 0)
    async with rig.running():
        rig.events.close()
        written = rig.node.put("k", b"")
        rig.clock_ms += pause_ms
        rig.probes.close()
        if is_exit:  # the stream has not started yet, so its next probe is the final one
            rig.stop.set()
        gates = (rig.events, rig.probes) if order == "event first" else (rig.probes, rig.events)
        for gate in gates:
            await gate.is_holding.wait()
        gates[0].open()
        for _ in range(distance):
            await asyncio.sleep(0)
        gates[1].open()
        await rig.until(lambda: is_exit or any(cut.last == written for cut in rig.uploaded))
    assert rig.archived() == [written]
    # After a pause, the time of the write is unknown.
    assert [cut.is_late for cut in rig.uploaded if cut.revisions] == [bool(pause_ms)]


async def test_a_change_that_the_recorder_has_passed_ends_the_stream_unwritten(rig):
    """Otherwise the next archiver would continue after a segment that lacks the change."""
    with pytest.raises(BackupError, match=r"arrived after the archive had passed it"):  # noqa: PT012
        async with rig.running():
            rig.events.close()
            written = rig.node.put("k", b"")
            await rig.events.is_holding.wait()
            rig.stream._recorder.advance(written)
            await rig.stream.probe()
            rig.events.open()
            await until(rig.task.done, what="the stream ends")
    assert all(cut.last < written for cut in rig.uploaded)


async def test_an_archiver_that_cannot_upload_leaves_the_changes_in_the_cluster(rig, monkeypatch):
    monkeypatch.setattr(recorder, "_SEGMENT_BYTES", 1)  # one change fills a segment
    async with rig.running():
        rig.may_upload.clear()
        written = [rig.node.put("k", b"") for _ in range(20)]
        ready = rig.stream._recorder.ready
        await rig.until(lambda: len(ready) > streams._QUEUED_SEGMENTS_MAX)
        for _ in range(5):
            await rig.stream.probe()
        assert rig.watch.revision <= written[streams._QUEUED_SEGMENTS_MAX]
        assert rig.watch._fetching is None
        rig.may_upload.set()
    assert rig.archived() == written


@pytest.mark.long
async def test_a_revision_without_changes_is_reached_by_the_progress_of_the_watch(rig):
    async with rig.running():
        rig.node.json("POST", "/v1/leases", {"ttl": "1h"})
    assert (rig.uploaded[-1].last, rig.archived()) == (rig.node.revision, [])


async def test_a_watch_that_is_idle_slow_or_paused_has_not_stalled(node, monkeypatch):
    monkeypatch.setattr(streams, "_STALL_SECONDS", 0)
    monkeypatch.setattr(streams, "_PROBE_TIMEOUT_SECONDS", 60)
    start = node.revision
    async with Client(node.direct_url, timeout_seconds=60) as client:
        watch = client.watch(prefix=b"")
        stream = streams.Stream(
            client, watch, "c", start, None, earlier_probes=(), note=lambda _: None
        )
        await stream.probe()
        await stream.probe()  # the cluster is idle
        for _ in range(2):
            node.put("k", b"")
        watch.on_status(start + 1)
        await stream.probe()  # it lags, but has advanced
        stream._recorder.ready.append(None)
        await stream.probe()  # it waits for an upload
        stream._recorder.ready.clear()
        with pytest.raises(BackupError, match="stalled"):
            await stream.probe()


async def test_an_interrupted_stream_is_freed_without_the_garbage_collector(
    node, request, monkeypatch
):
    async def fail(_client):
        raise BackupError("interrupted")

    async def upload(_segment, _cut):
        pass

    monkeypatch.setattr(streams, "send_probe", fail)
    request.addfinalizer(gc.enable)
    gc.disable()
    async with (
        Client(node.direct_url, timeout_seconds=60, prefer_leader=False) as client,
        client.watch(prefix=b"") as watch,
    ):
        stream = streams.Stream(
            client, watch, "c", node.revision, upload, earlier_probes=(), note=lambda _: None
        )
        with pytest.raises(BackupError):
            await stream.run(asyncio.Event())
    stream = weakref.ref(stream)
    await until(lambda: stream() is None)
