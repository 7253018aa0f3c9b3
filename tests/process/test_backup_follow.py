"""An archive of a real node, and clusters as they were at any moment, by the command line."""

import asyncio
import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from random import Random

import pytest
from click.testing import CliRunner, Result

from raftkv.cli.backup_store import BackupStore
from raftkv.cli.main import main
from raftkv.cli.quantity_types import parse_time, text_of_time
from raftkv.client import Client, op
from raftkv.kv.archive import read_pieces
from raftkv.kv.engine import Table
from raftkv.kv.lmdb_environment import LmdbEngineFactory
from raftkv.kv.restoring import REVISION_JUMP
from raftkv.kv.store import Store
from tests.process.cluster import COMMAND, Cluster, wait_until
from tests.process.ports import free_port

pytestmark = pytest.mark.process

NEW_NODE = ("--id", "r1", "--peer-url", "127.0.0.1:1", "--client-url", "http://127.0.0.1:2")
KEYS = (b"a", b"a/b", b"\xff\x00", b"\x80/c", "ü".encode(), b" ")
Moment = dict[bytes, tuple[bytes, int, int, int]]


@contextmanager
def follower(url: str, archive: Path, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """`raftkv backup follow`, once it does; the block ends it as a machine that stops does."""
    command = [*COMMAND, "backup", "follow", "--to", str(archive), "--endpoint", url, *arguments]
    process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
    assert process.stderr is not None
    try:
        said = ""
        while "following from revision" not in said:
            line = process.stderr.readline()
            assert line, f"it ended: {said}"
            said += line
        yield process
        if process.poll() is None:
            process.terminate()
            assert process.wait(60) == 0, process.stderr.read()
    finally:
        process.kill()
        process.wait()
        process.stderr.close()


async def change(client: Client, random: Random) -> None:
    """One of all the ways in which keys change; what does not change anything is no harm."""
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


async def state_at(client: Client, revision: int) -> Moment:
    """What the node itself still knows of the past."""
    return {
        item.key: (item.value, item.create_revision, item.mod_revision, item.version)
        async for item in client.range(revision=revision)
    }


def restore(archive: Path, data: Path, *arguments: str) -> Result:
    command = ["restore", str(archive), "--data", str(data), *NEW_NODE, *arguments]
    return CliRunner().invoke(main, command, catch_exceptions=False)


def restored_state(data: Path) -> tuple[int, Moment]:
    """The old cluster's revision, and all keys."""
    engines = LmdbEngineFactory(str(data / "store"))
    engine = engines.open()
    store, state = Store(engine), {}
    with engine.read() as reader:
        for key in [key for key, _ in reader.scan(Table.CUR, b"", None)]:
            item = store.get(key)
            assert item is not None
            assert item.lease == 0
            state[key] = (item.value, item.create_revision, item.mod_revision, item.version)
    engines.close_clean(engine)
    return store.revision - REVISION_JUMP, state


def seen_at(archive: Path) -> dict[int, list[int]]:
    """When each revision was seen, by each who saw it happen."""
    store = BackupStore(str(archive))
    times: dict[int, list[int]] = {}
    for found in store.find()[1]:
        (piece,) = read_pieces(BytesIO(store.read(found.path)))
        for revision in () if found.is_late else piece.revisions:
            times.setdefault(revision.number, []).append(revision.at_ms)
    return times


async def test_any_moment_comes_back(tmp_path: Path) -> None:
    """Whoever follows comes and goes, is killed, and is not alone."""
    archive, random = tmp_path / "archive", Random(7)
    async with Cluster(tmp_path, 1) as cluster, Client(cluster.urls) as client:

        async def some_changes() -> None:
            for _ in range(30):
                await change(client, random)

        url = cluster.urls[0]
        await some_changes()
        with follower(url, archive):
            await some_changes()
            with follower(url, archive):
                await some_changes()
            await some_changes()
        await some_changes()  # nobody is there
        with follower(url, archive) as killed:
            await some_changes()
            killed.kill()
            killed.wait()
        with follower(url, archive):
            await some_changes()

        times = seen_at(archive)
        assert len(times) > 60
        for revision in random.sample(sorted(times), 10):
            data = tmp_path / f"r{revision}"
            done = restore(archive, data, "--before", text_of_time(max(times[revision])))
            assert done.exit_code == 0, done.stderr
            found, state = restored_state(data)
            assert found >= revision
            assert min(times[found]) <= max(times[revision])
            assert state == await state_at(client, found)
        assert restore(archive, tmp_path / "newest").exit_code == 0
        found, state = restored_state(tmp_path / "newest")
        assert state == await state_at(client, 0) == await state_at(client, found)


@pytest.mark.long
async def test_a_cluster_that_fails_is_waited_for(tmp_path: Path) -> None:
    """What was seen before is written while nobody answers."""
    archive, report = tmp_path / "archive", tmp_path / "report"

    async def archived(revision: int) -> bool | None:
        told = json.loads(report.read_text() or "{}") if report.exists() else {}
        return told.get("revision", 0) >= revision or None

    async with Cluster(tmp_path, 1) as cluster, Client(cluster.urls) as client:
        (node,) = cluster.nodes
        with follower(cluster.urls[0], archive, "--report", str(report)):
            last = [await client.put(b"k", b"%d" % number) for number in range(100)][-50]
            node.kill()
            await wait_until("the rest is written", lambda: archived(last.revision), 60)
            node.start()
            await cluster.wait_ready()
            after = await client.put(b"k", b"after")
            await wait_until("it goes on", lambda: archived(after.revision), 60)
        assert restore(archive, tmp_path / "newest").exit_code == 0
        assert restored_state(tmp_path / "newest")[1] == await state_at(client, 0)


async def test_what_the_cluster_forgot_is_a_gap_that_is_named(tmp_path: Path) -> None:
    """And the archive goes on from a backup that was made for it."""
    archive, report = tmp_path / "archive", tmp_path / "report"
    async with Cluster(tmp_path, 1) as cluster, Client(cluster.urls) as client:
        url = cluster.urls[0]
        with follower(url, archive):
            first = await client.put(b"k", b"1")
        await client.put(b"k", b"2")
        second = await client.put(b"k", b"3")
        await client.compact(second.revision)
        with follower(url, archive, "--report", str(report)):
            last = await client.put(b"k", b"4")
    told = json.loads(report.read_text())
    assert told["revision"] == last.revision

    times = {revision: text_of_time(max(at)) for revision, at in seen_at(archive).items()}
    assert sorted(times) == [first.revision, last.revision]
    for number, revision in enumerate(times, start=1):
        data = tmp_path / f"r{number}"
        assert restore(archive, data, "--before", times[revision]).exit_code == 0
        assert restored_state(data)[0] == revision
    listed = json.loads(CliRunner().invoke(main, ["backups", str(archive), "-o", "json"]).stdout)
    until = listed[-1]["moments"][-1]["to"]
    assert until == told["archived_until"]
    later = text_of_time(parse_time(until) + 1)
    refused = restore(archive, tmp_path / "no", "--before", later)
    assert refused.exit_code == 1
    assert f"the last moment that can be restored is {until}" in refused.stderr
    assert not (tmp_path / "no").exists()


async def test_a_running_node_gets_the_state_of_a_moment(tmp_path: Path) -> None:
    archive = tmp_path / "archive"
    async with Cluster(tmp_path, 1) as cluster, Client(cluster.urls) as client:
        with follower(cluster.urls[0], archive):
            for number in range(100):
                await client.put(b"k", b"%d" % number)
    times = seen_at(archive)
    # Some are seen in the same millisecond.
    wanted = next(each for each in range(50, 100) if times[each] < times[each + 1])
    before = text_of_time(times[wanted][0])
    empty = Cluster(tmp_path, 0)
    node = empty.new_node("r1", (free_port(), free_port()), ())
    node.start()
    try:
        async with empty, Client([node.url]) as client:
            await wait_until("the node answers", lambda: empty.status(node), 60)
            command = [*COMMAND, "restore", "run", "--from", str(archive), "--before", before]
            command += ["--endpoint", node.url, "--timeout", "30s"]
            sending = await asyncio.create_subprocess_exec(*command)
            assert node.process is not None
            await asyncio.to_thread(node.process.wait, 60)
            node.start()
            assert await sending.wait() == 0
            item = await client.get(b"k")
            assert item is not None
            assert (item.value, item.mod_revision) == (b"%d" % (wanted - 1), wanted)
    finally:
        node.kill()
