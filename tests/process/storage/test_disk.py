"""Full, hung and failing disks (`make test-disk`).

Each node has a small loop-mounted ext4. Acknowledged writes must survive every fault. A node that
cannot continue exits with a reason, and the others keep serving.
"""

import asyncio
import io
import re
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from time import monotonic

import aiohttp
import pytest

from raftkv.kv.engine import Table
from raftkv.lmdb_store.environment import Files, LmdbEngineFactory
from raftkv.server.driver.volume import VolumeMonitor
from tests.process.judge import check_history
from tests.process.load import Load, wait_for_failover, wait_for_traffic
from tests.process.volume import Volume, Volumes, resume, volumes
from tests.support.cluster import Cluster, NodeProcess
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.own_target, pytest.mark.timeout(240)]

MIB = 1 << 20
ROOMY = 640 * MIB  # sparse, so unused space costs nothing
VALUE = b"\x5a" * (256 << 10)


@asynccontextmanager
async def cluster_on_volumes(
    directory: Path, count: int = 3, size_bytes: int = ROOMY, extra: tuple[str, ...] = ()
) -> AsyncIterator[tuple[Cluster, Volumes]]:
    with volumes(directory, count, size_bytes) as made:
        async with Cluster(directory, count, extra, ready_seconds=180) as cluster:
            try:
                yield cluster, made
            finally:
                resume(cluster, made)


async def put(node: NodeProcess, key: str, value: bytes) -> tuple[int, str]:
    """Return the response's status and error code, or (0, "") without a response."""
    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=10)) as session,
            session.put(f"{node.url}/v1/kv/{key}", data=value) as response,
        ):
            if response.status < 300:
                return response.status, ""
            return response.status, (await response.json(content_type=None))["code"]
    except aiohttp.ClientError, OSError, TimeoutError:
        return 0, ""


async def get(node: NodeProcess, key: str) -> bytes | None:
    async with (
        aiohttp.ClientSession() as session,
        session.get(f"{node.url}/v1/kv/{key}") as response,
    ):
        return await response.read() if response.status == 200 else None


async def write_until_refused(node: NodeProcess) -> dict[str, bytes]:
    """Write 256 KiB values until the node responds with 507, and return the acknowledged ones."""
    acknowledged: dict[str, bytes] = {}
    for number in range(1000):
        value = VALUE + b"%d" % number
        result = await put(node, f"big/{number}", value)
        if result[0] != 201:
            break
        acknowledged[f"big/{number}"] = value
    assert result == (507, "quota"), node.log_tail()
    return acknowledged


async def wait_for_writes(node: NodeProcess) -> None:
    async def is_written() -> bool:
        return (await put(node, "after", VALUE))[0] in (200, 201)

    await until(is_written, 60.0, what="writes resume")


def fatal_error(node: NodeProcess) -> str:
    lines = [line for line in node.log.read_text().splitlines() if "cannot continue" in line]
    assert lines, node.log_tail()
    return lines[-1]


async def check_all(node: NodeProcess, acknowledged: dict[str, bytes]) -> None:
    assert acknowledged, "nothing was written before the disk was full"
    for key, value in acknowledged.items():
        assert await get(node, key) == value, f"{key} is lost"


async def test_other_files_lower_the_quota_until_they_are_removed(tmp_path: Path) -> None:
    async with cluster_on_volumes(tmp_path, 1) as (cluster, made):
        (node,) = cluster.nodes
        made.of(node).fill(150 * MIB)
        await wait_for_quota_below(cluster, node, 50 * MIB)
        acknowledged = await write_until_refused(node)
        assert (await snapshot(node))[0] == 200
        await check_all(node, acknowledged)
        made.of(node).free()
        await wait_for_writes(node)


async def wait_for_quota_below(cluster: Cluster, node: NodeProcess, size_bytes: int) -> None:
    async def is_lower() -> bool:
        return (await cluster.status(node))["quota_bytes"] < size_bytes

    await until(is_lower, 60.0, what="the quota falls")


@pytest.mark.parametrize("has_reserve", [True, False])
async def test_a_node_starts_on_a_full_disk(tmp_path: Path, has_reserve: bool) -> None:
    """Without a reserve, as after an upgrade, it rebuilds its store to free space for recovery."""
    async with cluster_on_volumes(tmp_path, 1) as (cluster, made):
        (node,) = cluster.nodes
        acknowledged = {f"big/{number}": VALUE for number in range(100)}
        for key in acknowledged:
            assert (await put(node, key, VALUE))[0] == 201
        if not has_reserve:
            for key in acknowledged:  # leaves free pages, which the rebuilt store does not have
                await put(node, f"old/{key}", VALUE)
            await purge(cluster, node, "old/")
        node.kill()
        await node.wait_exit(60.0)
        if not has_reserve:
            (node.data / "reserve").unlink()
        made.of(node).fill(0)
        node.start()
        await cluster.wait_ready()
        await check_all(node, acknowledged)
        await wait_for_quota_below(cluster, node, MIB * 25)
        assert await put(node, "refused", b"1") == (507, "quota")
        await purge(cluster, node, "big/")
        assert await get(node, "big/0") is None
        made.of(node).free()
        await wait_for_writes(node)


async def test_a_large_delete_on_a_full_disk_is_refused_and_reads_go_on(tmp_path: Path) -> None:
    """The records of these deletions need more space than the reserve gives back."""
    async with cluster_on_volumes(tmp_path, 1, 400 * MIB) as (cluster, made):
        (node,) = cluster.nodes
        async with aiohttp.ClientSession(node.url) as session:
            for number in range(3500):
                async with session.put(f"/v1/kv/long/{number:k<5000}") as response:
                    assert response.status == 201
            made.of(node).fill(MIB)
            await wait_for_quota_below(cluster, node, 10 * MIB)
            async with session.delete("/v1/kv", params={"prefix": "long/"}) as response:
                refusal = await response.json()
            assert (refusal["status"], refusal["outcome"]) == (507, "not_committed")
            assert await get(node, f"long/{0:k<5000}") is not None
            assert (await cluster.status(node))["keys"] == 3500
            count = int(re.search(r"at most (\d+) keys", refusal["detail"])[1])
            async with session.get(
                "/v1/kv", params={"limit": count + 1, "keys_only": "true"}
            ) as page:
                end = (await page.json())["items"][-1]["key"]
            async with session.delete("/v1/kv", params={"start": "long/", "end": end}) as response:
                assert (await response.json())["deleted"] == count
            assert made.of(node).free_bytes > MIB, node.log_tail()
            made.of(node).free()
            await wait_for_writes(node)
            async with session.delete("/v1/kv", params={"prefix": "long/"}) as response:
                assert response.status == 200
        assert (await cluster.status(node))["keys"] == 1


@pytest.mark.parametrize(("left_bytes", "keeps_reserve"), [(0, False), (20 * MIB, True)])
def test_a_commit_gets_the_reserve_before_the_next_check(tmp_path, left_bytes, keeps_reserve):
    reports = []
    with ExitStack() as stack:
        volume = Volume(tmp_path / "data", 100 * MIB, can_stall=False)
        stack.callback(volume.remove)
        monitor = VolumeMonitor(volume.place, MIB, reports.append)
        monitor.check(now=0.0)
        store = str(volume.place / "store")
        engines = LmdbEngineFactory(store, str(tmp_path), guard=monitor.guard)
        stack.callback(engines._close)
        engine = engines.open()
        volume.fill(left_bytes)
        with engine.write() as writer:
            writer.put(Table.CUR, b"key", bytes(3 * MIB))
        engine.commit()
        assert (volume.place / "reserve").exists() == keeps_reserve
        assert reports[-1].free_bytes == pytest.approx(volume.free_bytes, abs=MIB)


async def test_an_install_waits_for_space_that_another_program_has_taken(tmp_path, caplog):
    class Snapshot(io.BytesIO):
        def read(self, size):
            if self.tell() == 5 * MIB:
                volume.fill(3 * MIB)
            return super().read(size)

    async def is_waiting():
        assert not copying.done(), copying.result()
        return "installing a snapshot waits" in caplog.text

    with ExitStack() as stack:
        volume = Volume(tmp_path / "data", 100 * MIB, can_stall=False)
        stack.callback(volume.remove)
        monitor = VolumeMonitor(volume.place, MIB, lambda _: None)
        monitor.check(now=0.0)
        data, target = VALUE * 120, volume.place / "copy"
        copy = Files(monitor.wait_for_space).copy_from
        copying = asyncio.create_task(asyncio.to_thread(copy, Snapshot(data), len(data), target))
        await until(is_waiting, 60.0, what="the install waits")
        assert volume.free_bytes > MIB
        volume.free()
        assert await copying == len(data)
        assert target.read_bytes() == data


async def purge(cluster: Cluster, node: NodeProcess, prefix: str) -> None:
    """Delete keys with their history, and take a snapshot without them."""
    async with aiohttp.ClientSession(node.url, raise_for_status=True) as session:
        async with session.delete("/v1/kv", params={"prefix": prefix}) as response:
            revision = (await response.json())["revision"]
        async with session.post("/v1/maintenance/compact", json={"revision": revision}):
            pass

    async def is_swept() -> bool:
        status = await cluster.status(node)
        return status["logical_bytes"] < (status["keys"] + 1) * len(VALUE)

    await until(is_swept, 60.0, what="the history is removed")
    assert (await snapshot(node))[0] == 200


async def test_snapshot_without_disk_space_fails_and_the_node_keeps_serving(
    tmp_path: Path,
) -> None:
    async with cluster_on_volumes(tmp_path, 1) as (cluster, made):
        (node,) = cluster.nodes
        volume = made.of(node)
        for number in range(120):  # 30 MiB
            assert (await put(node, f"big/{number}", VALUE))[0] == 201
        volume.fill(20 * MIB)
        status, code = await snapshot(node)
        assert (status, code) == (409, "no_snapshot")
        assert await get(node, "big/0") == VALUE
        volume.free()
        assert (await snapshot(node))[0] == 200
        assert not list((node.data / "snapshots").glob("*.tmp"))
        await wait_for_writes(node)


async def snapshot(node: NodeProcess) -> tuple[int, str]:
    async with (
        aiohttp.ClientSession() as session,
        session.post(f"{node.url}/v1/maintenance/snapshot") as response,
    ):
        answer = await response.json(content_type=None)
        return response.status, answer.get("reason") or answer.get("code", "")


async def test_a_member_with_a_full_disk_fails_alone_and_catches_up(tmp_path: Path) -> None:
    async with cluster_on_volumes(tmp_path) as (cluster, made):
        leader = await cluster.wait_leader()
        full = next(node for node in cluster.nodes if node is not leader)
        assert (await put(leader, "before", b"1"))[0] == 201
        made.of(full).fill(4 * MIB)

        async def is_reported() -> bool:
            assert (await put(leader, "during", VALUE))[0] in (200, 201)
            problems = (await cluster.status(full))["problems"]
            return any(problem["code"] == "DiskFull" for problem in problems)

        await until(is_reported, 60.0, what="the member reports DiskFull")
        assert (await put(leader, "after", VALUE))[0] == 201
        made.of(full).free()
        await cluster.wait_ready()
        assert await get(full, "after") == VALUE


async def test_read_only_disk_stops_the_leader_and_the_quorum_survives(
    tmp_path: Path,
) -> None:
    async with cluster_on_volumes(tmp_path) as (cluster, made):
        leader = await cluster.wait_leader()
        async with Load(cluster.urls, clients=4, pause_seconds=0.02) as load:
            await wait_for_traffic(load)
            made.of(leader).fail()
            assert await leader.wait_exit(60.0) == 1
            words = fatal_error(leader)
            assert "Read-only file system" in words or "Input/output error" in words
            await wait_for_failover(load)
            # Restarted on that disk, it reports the error and exits without writing elsewhere.
            leader.start()
            assert await leader.wait_exit(60.0) == 1
            made.of(leader).repair()
            leader.start()
            await cluster.wait_ready()
            await wait_for_traffic(load)
        await load.read_back()
    check_history(load.history, tmp_path)


async def term_of(cluster: Cluster) -> int:
    statuses = [await cluster.status(node) for node in cluster.running]
    return max(int(status["term"]) for status in statuses if status is not None)


Stop = Callable[[Volume], None]  # `Volume.stall`: the disk hangs; `Volume.freeze`: the file system


async def hold(volume: Volume, stop: Stop, seconds: float) -> float:
    """Stall the volume for the given time and return the actual duration."""
    began_at = monotonic()
    stop(volume)
    try:
        await asyncio.sleep(seconds)
    finally:
        volume.resume()
    return monotonic() - began_at


async def test_a_leaders_disk_that_hangs_under_3_s_changes_nothing(tmp_path: Path) -> None:
    async with cluster_on_volumes(tmp_path) as (cluster, made):
        leader = await cluster.wait_leader()
        async with Load(cluster.urls, clients=4, pause_seconds=0.02) as load:
            await wait_for_traffic(load)
            term = await term_of(cluster)
            held_seconds = await hold(made.of(leader), Volume.stall, 1.5)
            assert held_seconds < 3.0, "the machine is too busy for this test"
            await wait_for_traffic(load)
            assert (await cluster.wait_leader(), await term_of(cluster)) == (leader, term)
        await load.read_back()
        cluster.check_alive(cluster.nodes)
    check_history(load.history, tmp_path)


async def test_a_leaders_disk_that_hangs_over_3_s_moves_the_leadership(
    tmp_path: Path,
) -> None:
    async with cluster_on_volumes(tmp_path) as (cluster, made):
        leader = await cluster.wait_leader()
        others = [node.url for node in cluster.nodes if node is not leader]
        async with Load(others, clients=4, pause_seconds=0.02) as load:
            await wait_for_traffic(load)
            frozen = asyncio.create_task(hold(made.of(leader), Volume.stall, 12.0))
            await asyncio.sleep(0.1)
            began_at = monotonic()
            await until(lambda: other_leader(cluster, leader), 11.0, what="another one leads")
            moved_seconds = monotonic() - began_at
            await wait_for_failover(load)
            assert not frozen.done(), "it moved only once the disk was back"
            assert moved_seconds >= 2.5, "it did not wait for the disk at all"
            await frozen
            # It is still running, now as a follower.
            await cluster.wait_ready()
            cluster.check_alive(cluster.nodes)
        load.urls = cluster.urls
        await load.read_back()
    check_history(load.history, tmp_path)


async def other_leader(cluster: Cluster, before: NodeProcess) -> NodeProcess | None:
    for node in cluster.running:
        if node is not before:
            status = await cluster.status(node)
            if status is not None and status["role"] == "leader":
                return node
    return None


@pytest.mark.parametrize(
    ("role", "stop"),
    [("leader", Volume.stall), ("follower", Volume.freeze), ("leader", Volume.freeze)],
)
async def test_disk_that_hangs_over_20_s_stops_the_node(
    tmp_path: Path, role: str, stop: Stop
) -> None:
    async with cluster_on_volumes(tmp_path) as (cluster, made):
        leader = await cluster.wait_leader()
        node = leader if role == "leader" else next(n for n in cluster.nodes if n is not leader)
        others = [each.url for each in cluster.nodes if each is not node]
        async with Load(others, clients=4, pause_seconds=0.02) as load:
            await wait_for_traffic(load)
            term = await term_of(cluster)
            stopped = asyncio.create_task(hold(made.of(node), stop, 35.0))

            async def gave_up() -> bool:
                return "cannot continue" in node.log.read_text() or not node.is_running

            await until(gave_up, 34.0, what="it gives up")
            assert not stopped.done()
            await wait_for_failover(load)
            if role == "follower":
                assert (await other_leader(cluster, node), await others_term(cluster, node)) == (
                    leader,
                    term,
                )
            await stopped
            # A process blocked in the kernel can exit only once the disk resumes.
            assert await node.wait_exit(60.0) == 1
            assert "20 s" in fatal_error(node)
            node.start()
            await cluster.wait_ready()
        load.urls = cluster.urls
        await load.read_back()
    check_history(load.history, tmp_path)


async def others_term(cluster: Cluster, without: NodeProcess) -> int:
    """Return the highest term among the other nodes, since the hung one cannot respond."""
    statuses = [await cluster.status(node) for node in cluster.running if node is not without]
    return max(int(status["term"]) for status in statuses if status is not None)
