"""Continuous archiving and point-in-time recovery, with real processes."""

import asyncio
import json
import os
import signal
from contextlib import contextmanager
from datetime import timedelta
from io import BytesIO
from pathlib import Path
from random import Random
from urllib.request import Request, urlopen

import aiohttp
import pytest
from click.testing import CliRunner
from moto.server import ThreadedMotoServer

from raftkv.backup.archiver import Archiver, read_timeline
from raftkv.backup.errors import BackupError
from raftkv.backup.recorder import LAG_MS
from raftkv.backup.repository import Repository
from raftkv.cli.main import main
from raftkv.client import Client, Watch, op
from raftkv.kv.archive import read_segments
from raftkv.kv.store import Store
from raftkv.lmdb_store.environment import LmdbEngineFactory
from raftkv.times import format_time, now_ms, parse_time
from tests.process.backups.archives import (
    archiver,
    restore,
    source_revision,
    wait_archived,
)
from tests.process.chaos.copies import restored_state, state_at
from tests.support.cluster import COMMAND, Cluster
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.process

KEYS = (b"a", b"a/b", b"\xff\x00", b"\x80/c", "ü".encode(), b" ")
S3_ENVIRONMENT = {
    "AWS_ENDPOINT_URL": "http://127.0.0.1:{port}",
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": "testtest",
    "AWS_REGION": "us-east-1",
}


async def change(client: Client, random: Random) -> None:
    """Make a random kind of write, which may change nothing."""
    key, value = random.choice(KEYS), random.randbytes(random.choice((0, 1, 5, 3000)))
    match random.randrange(6):
        case 0:
            await client.delete_range(start=key, end=key + b"\0")
        case 1:
            await client.delete_prefix(key[:1])
        case 2:
            lease = (await client.grant_lease(60)).id
            await client.put(key, value, lease=lease)
            if random.random() < 0.5:
                await client.revoke_lease(lease)
        case 3:
            other = random.choice(KEYS)
            ops = [op.put(key, value), op.put(other, b"1"), op.delete(key), op.put(other, value)]
            await client.txn().then(*ops[: random.randint(1, 4)]).commit()
        case _:
            await client.put(key, value)


def seen_at(archive: Path) -> dict[int, list[int]]:
    """Return the times that the archivers recorded for each revision that they saw live."""
    store = Repository(str(archive))
    times: dict[int, list[int]] = {}
    for found in store.scan()[1]:
        (segment,) = read_segments(BytesIO(store.read(found.path)))
        for revision in () if found.is_late or found.is_partial else segment.revisions:
            times.setdefault(revision.number, []).append(revision.at_ms)
    return times


@pytest.mark.long
async def test_any_listed_time_can_be_restored(tmp_path: Path) -> None:
    """Archivers start, stop, overlap and are killed."""
    archive, random = tmp_path / "archive", Random(7)
    async with Cluster(tmp_path, 1) as cluster, Client(cluster.urls) as client:

        async def some_changes() -> None:
            for _ in range(30):
                await change(client, random)

        url = cluster.urls[0]
        await some_changes()
        with archiver(url, archive):
            await some_changes()
            with archiver(url, archive):
                await some_changes()
            await some_changes()
        await some_changes()  # no archiver is running
        with archiver(url, archive) as killed:
            await some_changes()
            killed.kill()
            killed.wait()
        with archiver(url, archive):
            await some_changes()

        times = seen_at(archive)
        assert len(times) > 60
        for revision in random.sample(sorted(times), 10):
            data = tmp_path / f"r{revision}"
            done = restore(archive, data, "--before", format_time(max(times[revision])))
            assert done.exit_code == 0, done.stderr
            found = source_revision(archive, format_time(max(times[revision])))
            state = restored_state(data)
            assert found >= revision
            assert min(times.get(found, [0])) <= max(times[revision])
            assert state == await state_at(client, found)
        assert restore(archive, tmp_path / "newest").exit_code == 0
        found, state = source_revision(archive), restored_state(tmp_path / "newest")
        assert state == await state_at(client) == await state_at(client, found)


@pytest.mark.long
async def test_a_cluster_that_fails_is_waited_for(tmp_path: Path) -> None:
    """Changes that were already received are uploaded during the outage."""
    archive = tmp_path / "archive"
    async with Cluster(tmp_path, 1) as cluster, Client(cluster.urls) as client:
        (node,) = cluster.nodes
        with archiver(cluster.urls[0], archive):
            last = [await client.put(b"k", b"%d" % number) for number in range(100)][-50]
            node.kill()
            await wait_archived(archive, last.revision)
            node.start()
            await cluster.wait_ready()
            after = await client.put(b"k", b"after")
            await wait_archived(archive, after.revision)
        assert restore(archive, tmp_path / "newest").exit_code == 0
        assert restored_state(tmp_path / "newest") == await state_at(client)


@pytest.mark.long
@pytest.mark.parametrize("when", ["streaming", "starting"])
async def test_an_outage_of_the_object_store_leaves_no_gap(tmp_path, monkeypatch, when) -> None:
    """The outage outlasts the library's retries, or begins before the archiver's restart."""
    monkeypatch.setattr("raftkv.backup.recorder.LAG_MS", 60_000)
    monkeypatch.setattr("raftkv.backup.stream._PROBE_TIMEOUT_SECONDS", 30)
    monkeypatch.setattr("raftkv.backup.stream._FLUSH_SECONDS", 0.1)
    if when == "streaming":
        monkeypatch.setattr("raftkv.backup.bucket_connection._RETRY_TIME_MAX", timedelta(0))
    port, messages = free_port(), asyncio.Queue()
    for name, value in S3_ENVIRONMENT.items():
        monkeypatch.setenv(name, value.format(port=port))

    @contextmanager
    def object_store():
        s3 = ThreadedMotoServer("127.0.0.1", port, verbose=False)
        s3.start()
        try:
            yield
        finally:
            s3.stop()
            s3._server.server_close()

    async def until_logged(start):
        while not (await messages.get()).startswith(start):
            pass

    def start_archiver():
        repository, stop = Repository(url, create=True), asyncio.Event()
        started = Archiver(repository, None, messages.put_nowait, lambda _: None)
        return started, stop, asyncio.create_task(started.run(client, stop))

    url = f"s3://outage-{port}/folder"
    async with Cluster(tmp_path, 1) as cluster, Client(cluster.urls, timeout_seconds=60) as client:
        with object_store():
            urlopen(Request(f"http://127.0.0.1:{port}/outage-{port}", method="PUT")).close()  # noqa: ASYNC210
            _, stop, task = start_archiver()
            await until_logged("following")
            if when == "starting":
                stop.set()
                await task
        if when == "starting":
            restarted, stop, task = start_archiver()
            await until(lambda: asyncio.sleep(0, len(restarted._probes) > 1), 60)
        written = await client.put(b"k", b"during")
        if when == "streaming":
            await until_logged("Note: archiving is interrupted")
        else:
            await until(lambda: asyncio.sleep(0, restarted._probes[-1][0].revision), 60)
        during_ms = now_ms()
        with object_store():
            await until_logged("following" if when == "starting" else "the repository is available")
            await client.put(b"k", b"after")
            stop.set()
            await task
            timeline = read_timeline(Repository(url), (await client.status())["cluster_id"])
            ((span,),) = timeline.spans_by_backup().values()
            assert span[0] <= during_ms <= span[1]
            assert source_revision(url, format_time(span[1])) >= written.revision


@pytest.mark.long
async def test_a_refusal_of_the_repository_ends_the_archiver(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("raftkv.backup.stream._FLUSH_SECONDS", 0.1)
    repository = Repository(str(tmp_path / "archive"), create=True)

    def log(message: str) -> None:
        if message.startswith("following"):
            folder = next((tmp_path / "archive").iterdir())
            folder.rename(tmp_path / "moved")
            folder.touch()

    async with Cluster(tmp_path, 1) as cluster, Client(cluster.urls) as client:
        running = Archiver(repository, None, log, lambda _: None).run(client, asyncio.Event())
        with pytest.raises(BackupError, match=r"File exists|Not a directory"):
            await asyncio.wait_for(running, 60)


@pytest.mark.long
async def test_compacted_changes_leave_a_gap_and_cause_a_new_backup(tmp_path: Path) -> None:
    archive, report = tmp_path / "archive", tmp_path / "report"
    async with Cluster(tmp_path, 1) as cluster, Client(cluster.urls) as client:
        url = cluster.urls[0]
        with archiver(url, archive):
            first = await client.put(b"k", b"1")
        await client.put(b"k", b"2")
        second = await client.put(b"k", b"3")
        await client.compact(second.revision)
        with archiver(url, archive, "--report", str(report)):
            last = await client.put(b"k", b"4")
    status = json.loads(report.read_text())
    assert status["revision"] == last.revision

    times = {revision: format_time(max(at)) for revision, at in seen_at(archive).items()}
    assert sorted(times) == [first.revision, last.revision]
    for number, revision in enumerate(times, start=1):
        data = tmp_path / f"r{number}"
        assert restore(archive, data, "--before", times[revision]).exit_code == 0
        assert source_revision(archive, times[revision]) == revision
    listed = json.loads(CliRunner().invoke(main, ["backups", str(archive), "-o", "json"]).stdout)
    until = listed[-1]["moments"][-1]["to"]
    assert until == status["archived_until"]
    later = format_time(parse_time(until) + 1)
    refused = restore(archive, tmp_path / "no", "--before", later)
    assert refused.exit_code == 1
    assert f"before it is {until}" in refused.stderr
    assert not (tmp_path / "no").exists()


@pytest.mark.long
async def test_a_running_node_is_restored_to_a_point_in_time(tmp_path: Path) -> None:
    archive = tmp_path / "archive"
    async with Cluster(tmp_path, 1) as cluster, Client(cluster.urls) as client:
        for first in (0, 50):
            with archiver(cluster.urls[0], archive):
                for number in range(first, first + 50):
                    await client.put(b"k", b"%d" % number)
    times = seen_at(archive)
    # All changes of one run may be seen in the same millisecond.
    target = next(each for each in range(75, 49, -1) if times[each] < times[each + 1])
    before = format_time(times[target][0])
    empty = Cluster(tmp_path, 0)
    node = empty.new_node("r1", (free_port(), free_port()), ())
    node.start()
    try:
        async with empty, Client([node.url]) as client:
            await empty.wait_recovered(node)
            command = [*COMMAND, "restore", "run", "--from", str(archive), "--before", before]
            command += ["--endpoint", node.url, "--timeout", "30s"]
            sending = await asyncio.create_subprocess_exec(*command)
            await node.wait_exit(60)
            node.start()
            assert await sending.wait() == 0
            item = await client.get(b"k")
            assert item is not None
            assert (item.value, item.mod_revision) == (b"%d" % (target - 1), target)
    finally:
        node.kill()


@pytest.mark.long
async def test_huge_revisions_and_leases_are_archived(tmp_path: Path) -> None:
    archive, value = tmp_path / "archive", bytes(9 << 20)  # six times that in JSON
    async with (
        Cluster(tmp_path, 1, ("--max-value-bytes", "16MiB")) as cluster,
        Client(cluster.urls, timeout_seconds=60) as client,
        aiohttp.ClientSession() as session,
    ):
        for first in range(0, 10_100, 100):
            await client.txn().then(*(op.put(f"a{first + n}", b"") for n in range(100))).commit()
        with archiver(cluster.urls[0], archive, "--timeout", "60s"):
            everything = {"key": "YQ==", "range_end": "Yg=="}
            async with session.post(f"{cluster.urls[0]}/v3/kv/deleterange", json=everything) as r:
                assert (await r.json())["deleted"] == "10100"
            await client.put(b"large", value)
            lease = await client.grant_lease(777)
            last = await client.put(b"leased", b"", lease=lease.id)
            await wait_archived(archive, last.revision)
    assert restore(archive, tmp_path / "new").exit_code == 0
    state = restored_state(tmp_path / "new")
    assert {key: item[0] for key, item in state.items()} == {b"large": value, b"leased": b""}
    repository = Repository(str(archive))
    contents = (repository.read(each.path) for each in repository.scan().segments)
    ttls = [ttl for each in contents for ttl in next(read_segments(BytesIO(each))).ttls]
    assert ttls == [(int(lease.id, 16), 777_000)]


@pytest.mark.long
async def test_a_stalled_watch_ends_the_archiver_with_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def silent(_watch):
        await asyncio.Event().wait()
        yield

    monkeypatch.setattr(Watch, "groups", silent)
    monkeypatch.setattr("raftkv.backup.stream._STALL_SECONDS", 0.3)
    started, repository = asyncio.Event(), Repository(str(tmp_path / "archive"), create=True)

    def log(message: str) -> None:
        if message.startswith("following"):
            started.set()

    async with Cluster(tmp_path, 1) as cluster, Client(cluster.urls) as client:
        running = Archiver(repository, None, log, lambda _: None).run(client, asyncio.Event())
        task = asyncio.create_task(running)
        await asyncio.wait_for(started.wait(), 60)
        await client.put(b"k", b"")
        written_ms = now_ms()
        with pytest.raises(BackupError, match="stalled"):
            await asyncio.wait_for(task, 60)
    assert all(each.until_ms <= written_ms for each in repository.scan().segments)


@pytest.mark.long
async def test_a_change_of_users_is_restored_without_another_backup(tmp_path: Path) -> None:
    repository, stop = Repository(str(tmp_path / "archive"), create=True), asyncio.Event()
    messages: asyncio.Queue[str] = asyncio.Queue()
    async with (
        Cluster(tmp_path, 1) as cluster,
        Client(cluster.urls) as client,
        aiohttp.ClientSession() as session,
        asyncio.timeout(60),
    ):
        running = Archiver(repository, None, messages.put_nowait, lambda _: None).run(client, stop)
        task = asyncio.create_task(running)
        assert [(await messages.get()).split()[0] for _ in range(2)] == ["took", "following"]
        async with session.post(f"{cluster.urls[0]}/v3/auth/role/add", json={"name": "r"}) as added:
            assert added.status == 200
        stop.set()
        await task
    assert len(repository.scan().backups) == 1
    assert restore(tmp_path / "archive", tmp_path / "new").exit_code == 0
    engines = LmdbEngineFactory(str(tmp_path / "new" / "store"))
    store = Store(engines.open())
    engines.close_clean(store.engine)
    assert list(store.users.roles) == ["r"]


@pytest.mark.long
async def test_a_time_at_which_the_archiver_was_paused_is_not_restored(tmp_path: Path) -> None:
    archive = tmp_path / "archive"
    async with Cluster(tmp_path, 1) as cluster, Client(cluster.urls) as client:
        cluster_id = str((await client.status())["cluster_id"])
        with archiver(cluster.urls[0], archive, raftkv=COMMAND) as process:
            process.send_signal(signal.SIGSTOP)
            await asyncio.to_thread(os.waitpid, process.pid, os.WUNTRACED)
            written = await client.put(b"k", b"")
            during = format_time(now_ms() + 1)
            await asyncio.sleep(1.5 * LAG_MS / 1000)  # the pause itself
            process.send_signal(signal.SIGCONT)

            async def is_current() -> bool:
                timeline = read_timeline(Repository(str(archive)), cluster_id)
                return timeline is not None and timeline.extent[1] > parse_time(during)

            await until(is_current, 60, what="the archive is complete again")
    assert "has a gap" in restore(archive, tmp_path / "new", "--before", during).stderr
    assert source_revision(archive) == written.revision
