"""What one member costs as its store grows, and what it achieves under a memory limit."""

import asyncio
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from time import monotonic
from typing import Any, Final

import aiohttp
import psutil
import pytest

from benchmarks.programs import running
from benchmarks.samples import Better, Metric, Recorder
from benchmarks.slices import until_idle
from benchmarks.systems import System
from benchmarks.volumes import evict
from tests.process.memory_group import MemoryGroup, memory_group
from tests.support.cluster import NodeProcess
from tests.support.waiting import until

PART: Final = "A store that grows"
MEMORY_AFTER_WRITES: Final = "own memory after the writes"
MEMORY_AFTER_RESTART: Final = "own memory after a restart"
WARM_RESTART: Final = "restart to the first read, warm cache"
COLD_RESTART: Final = "restart to the first read, cold cache"
KILLED: Final = "killed for lack of memory"
#: The sizes of the store, in multiples of `--objects`.
SCALES: Final = (5, 20, 50)
# By limit in MiB. A store that fits is read at the start. Otherwise the load has to fill the cache.
_WARM_UP_SECONDS: Final = {1024: 1.0, 512: 12.0, 256: 6.0}
_LOAD_SECONDS: Final = 4.0
_LIMITED_SECONDS_MAX: Final = 60.0
_WAIT_SECONDS_MAX: Final = 60.0
_READ_SECONDS_MAX: Final = 0.5
_ANY_KEY: Final = "AA=="
_MIB: Final = 1 << 20
_METHOD: Final = (
    "A cluster of one member runs at a time. Four gRPC clients fill it in steps, with transactions "
    "of 125 puts, keys of 28 bytes in random order, and values of 256 bytes. The rate is that of "
    "the step. Each step ends with 10,000 single puts, so that etcd takes a snapshot, and has no "
    "large entries to keep or replay. A member's own memory is its anonymous resident memory once "
    "it is idle, with any garbage. That **excludes the page cache**, on which RaftKV relies where "
    "etcd has an index in memory. Disk space includes the log and snapshots. A new member is a "
    "learner, and counts as added once it has applied the last revision. A restart follows a clean "
    "stop, and ends with the first linearizable read, including the election. RaftKV is ready "
    "only once it has also read its store, if that fits in memory. etcd is ready at its first "
    "read. For a cold cache, the member's data files are dropped from the page cache, but a "
    "virtual disk may have a cache of its own."
    "\n\n"
    "The rows with a limit **include the page cache**. The member restarts with a cold cache, in a "
    "cgroup without swap. RaftKV sizes its buffers by that limit; etcd has no `GOMEMLIMIT`. Once "
    "the member is ready, 64 clients get and put random keys in equal shares. After a warm-up of "
    f"up to {max(_WARM_UP_SECONDS.values()):g} s, they are measured for {_LOAD_SECONDS:g} s, which "
    "is too short to show the cost of snapshots and compaction. The rate is 0 if the kernel kills "
    "the member, a request fails, or the start and the load take more than "
    f"{_LIMITED_SECONDS_MAX:g} s."
)


async def run(cluster: System, client: Path, sizes: Sequence[int], recorder: Recorder) -> None:
    """Measure ``cluster``, which has one member, at each number of keys in ``sizes``."""
    recorder.note(_METHOD, PART)
    async with cluster, aiohttp.ClientSession(raise_for_status=True) as session:
        store = _Store(cluster, client, session, recorder)
        for key_count in sizes:
            await store.grow(key_count)
            # The sizes in between serve only the plot.
            if key_count in (sizes[0], sizes[-1]):
                with recorder.guard(cluster.name, f"adding a member at {key_count:,} keys"):
                    await store.add_member()
            await store.restart()
        for limit_mib in _WARM_UP_SECONDS:
            with recorder.guard(cluster.name, f"the memory limit of {limit_mib} MiB"):
                await store.load_under_limit(limit_mib)


@dataclass
class _Store:
    """The steps of the scenario. Each records its rows for the current number of keys."""

    cluster: System
    client: Path
    session: aiohttp.ClientSession
    recorder: Recorder
    key_count: int = 0

    @property
    def node(self) -> NodeProcess:
        return self.cluster.nodes[0]

    async def grow(self, key_count: int) -> None:
        flags = f"-existing={self.key_count}", f"-objects={key_count}"
        async with running([self.client, *flags, self.node.url]) as program:
            rate = (await program.run("grow")).value
            await program.run("settle")
        self.key_count = key_count
        await until_idle([self.node])
        self._record("keys written in transactions", rate, "/s", "higher")
        self._record(MEMORY_AFTER_WRITES, _own_bytes(self.node) / _MIB, "MiB")
        self._record("disk space", _disk_bytes(self.node.data) / _MIB, "MiB")

    async def add_member(self) -> None:
        revision = int((await self._post("kv/range", key=_ANY_KEY))["header"]["revision"])
        new, began_at = self.cluster.new_member(), monotonic()
        peers = [f"http://127.0.0.1:{new.peer_port}"]
        added = await self._post("cluster/member/add", peerURLs=peers, isLearner=True)

        async def has_caught_up() -> bool:
            _check_running(new)
            return await self.cluster.revision(new) >= revision

        try:
            new.start()
            await until(has_caught_up, _WAIT_SECONDS_MAX, what="the new member has caught up")
            self._record("adding a member", monotonic() - began_at, "s")
        finally:
            new.kill()
            shutil.rmtree(new.data, ignore_errors=True)
            await self._post("cluster/member/remove", ID=added["member"]["ID"])

    async def restart(self) -> None:
        for what in (WARM_RESTART, COLD_RESTART):
            await self.cluster.stop()
            if what == COLD_RESTART:
                evict(self.node.data)
            began_at = monotonic()
            self.node.start()
            await until(self._can_read, _WAIT_SECONDS_MAX, what="the member serves a read")
            self._record(what, monotonic() - began_at, "s")
            await self.cluster.wait_ready([self.node], _WAIT_SECONDS_MAX)
            if what == COLD_RESTART:
                self._record("restart until ready, cold cache", monotonic() - began_at, "s")
        await until_idle([self.node])
        self._record(MEMORY_AFTER_RESTART, _own_bytes(self.node) / _MIB, "MiB")

    async def load_under_limit(self, limit_mib: int) -> None:
        if self.node.is_running:
            await self.cluster.stop()
        evict(self.node.data)  # a cached page stays charged to the cgroup that first read it
        with _started_under_limit(self.node, limit_mib) as group:
            rate = await self._rate_unless_it_fails(_WARM_UP_SECONDS[limit_mib])
            is_killed = group.kills > 0
            if not is_killed:
                _check_running(self.node)
            if rate:  # or else the next start would have to recover, with even less memory
                with suppress(TimeoutError):
                    await self.cluster.stop()
        limit = f"limit of {limit_mib:,} MiB"
        self._record(f"gets and puts, {limit}", 0 if is_killed else rate, "/s", "higher")
        self._record(f"{KILLED} at a {limit}", is_killed, "")

    async def _rate_unless_it_fails(self, warm_up_seconds: float) -> float:
        load = asyncio.create_task(self._load(warm_up_seconds))
        # The client waits for a member that is gone, so only the process shows a kill.
        ends_at = monotonic() + _LIMITED_SECONDS_MAX
        try:
            while self.node.is_running and monotonic() < ends_at and not load.done():
                await asyncio.wait([load], timeout=0.1)
        finally:
            load.cancel()
            (outcome,) = await asyncio.gather(load, return_exceptions=True)
        if isinstance(outcome, BaseException):
            self.recorder.log(f"{self.cluster.name} did not finish under the limit: {outcome!r}")
            return 0.0
        return outcome

    async def _load(self, warm_up_seconds: float) -> float:
        await self.cluster.wait_ready([self.node], _WAIT_SECONDS_MAX)
        async with running([self.client, f"-objects={self.key_count}", self.node.url]) as program:
            await program.run("get-or-put", warm_up_seconds)
            return (await program.run("get-or-put", _LOAD_SECONDS)).value

    async def _can_read(self) -> bool:
        _check_running(self.node)
        with suppress(aiohttp.ClientError, TimeoutError):
            async with asyncio.timeout(_READ_SECONDS_MAX):
                return "header" in await self._post("kv/range", key=_ANY_KEY)
        return False

    async def _post(self, path: str, **body: object) -> dict[str, Any]:
        async with self.session.post(f"{self.node.url}/v3/{path}", json=body) as response:
            return await response.json()

    def _record(self, what: str, value: float, unit: str, better: Better = "lower") -> None:
        metric = Metric(PART, f"{what}, {self.key_count:,} keys", unit, better)
        self.recorder.add(metric, self.cluster.name, float(value))


@contextmanager
def _started_under_limit(node: NodeProcess, limit_mib: int) -> Iterator[MemoryGroup]:
    command = node.command
    try:
        with memory_group("growth") as group:
            group.limit(limit_mib * _MIB)
            node.command = group.command(*command)
            try:
                node.start()
                yield group
            finally:
                node.kill()
                node.command = command
    except pytest.skip.Exception as error:  # not an Exception, so it would end the whole run
        raise RuntimeError(error.msg) from error


def _check_running(node: NodeProcess) -> None:
    if not node.is_running:
        raise RuntimeError(f"a member exited unexpectedly\n{node.log_tail()}")


def _own_bytes(node: NodeProcess) -> int:
    memory = psutil.Process(node.pid).memory_info()
    return memory.rss - memory.shared


def _disk_bytes(directory: Path) -> int:
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # the member deletes old files in the background
            total += 512 * path.stat().st_blocks
    return total
