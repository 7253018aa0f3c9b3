"""Three nodes with default settings are driven to their quota and back (`make endurance`).

Each cycle uses other sizes of keys and values:

1. Write new keys until the cluster refuses.
2. At the quota, read everything back and take a backup.
3. Delete half of the keys, and overwrite the others. Meanwhile a member is restarted, killed or
   replaced, and must catch up.
4. Overwrite and delete single keys at random, which leaves half-empty pages. Meanwhile another
   program fills one member's volume for a while. The others must keep accepting writes, and the
   member must say what is wrong, and catch up by itself.
5. Delete everything. Writes must resume without an administrator.

The clients in `observers.py` check leases, watches, lists and resources all the time. Others keep
connecting and leaving, so that memory grows if they leave anything behind.
"""

import asyncio
import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import reduce
from itertools import chain, count, cycle
from pathlib import Path
from time import monotonic

import pytest

from raftkv.node.space.budget import default_quota_bytes
from raftkv.server.driver.volume import volume_bytes
from raftkv.server.etcd import rpc_pb2 as rpc
from tests.endurance.members import MIB, PATIENCE_SECONDS, Members, NoSpaceError, running_members
from tests.endurance.observers import LEASE_DELAY_SECONDS_MAX, Observers, Usage, prefix
from tests.support.waiting import until

SECONDS = float(os.environ.get("ENDURANCE_SECONDS", "3600"))
SEED = int(os.environ.get("ENDURANCE_SEED", "1"))
BATCH_KEYS_MAX = 128
BATCH_BYTES_MAX = 512 << 10
# The store fills slowly enough for snapshots, compactions and expiries to happen at every level.
# Overwrites run at full speed.
FILL_BYTES_PER_SECOND = 1.5 * MIB
RESUME_SECONDS_MAX = 30.0
LEFT_BYTES = 12 * MIB  # beside the other program's file
# Whatever the sizes are, this much of the quota can be used for keys, values and their metadata.
USABLE_PART_MIN = 0.25

pytestmark = [pytest.mark.process, pytest.mark.own_target, pytest.mark.timeout(SECONDS + 900)]


@dataclass(frozen=True)
class Shape:
    key_bytes: int
    value_bytes: int

    @property
    def batch_keys(self) -> int:
        return max(1, min(BATCH_KEYS_MAX, BATCH_BYTES_MAX // (self.key_bytes + self.value_bytes)))

    def key(self, number: int) -> bytes:
        return (b"load/%09d" % number).ljust(self.key_bytes, b"k")

    def value(self, key: bytes) -> bytes:
        return key[:14].ljust(self.value_bytes, b"v")

    def batch(self, number: int) -> rpc.TxnRequest:
        keys = map(self.key, range(number * self.batch_keys, (number + 1) * self.batch_keys))
        puts = (rpc.PutRequest(key=key, value=self.value(key)) for key in keys)
        return rpc.TxnRequest(success=[rpc.RequestOp(request_put=put) for put in puts])


# Values just above half a page or a whole page, and long keys, waste the most space in the store.
SHAPES = (
    Shape(16, 2100),
    Shape(16, 1_000_000),
    Shape(600, 100),
    Shape(16, 4100),
    Shape(16, 256),
    Shape(5000, 16),
    Shape(40, 1400),
    Shape(16, 70_000),
)


async def fill(members: Members, shape: Shape) -> int:
    """Write batches until one is refused, and return how many were stored."""
    started_at = monotonic()
    for number in count():
        request = shape.batch(number)
        due_at = started_at + number * request.ByteSize() / FILL_BYTES_PER_SECOND
        await asyncio.sleep(max(0.0, due_at - monotonic()))
        try:
            await members.call("KV/Txn", request)
        except NoSpaceError:
            break
    status = await members.status(members.oldest)
    quota_bytes = default_quota_bytes(volume_bytes(members.oldest.node.data))
    assert status["logical_bytes"] > USABLE_PART_MIN * quota_bytes, status
    return number


async def read_back(members: Members, shape: Shape, batches: int) -> None:
    request = rpc.RangeRequest(**prefix(b"load"), limit=8 * shape.batch_keys)
    for first in range(0, batches * shape.batch_keys, request.limit):
        last = min(first + request.limit, batches * shape.batch_keys)
        request.key, request.range_end = shape.key(first), shape.key(last)
        found = (await members.call("KV/Range", request)).kvs
        assert [item.key for item in found] == [shape.key(each) for each in range(first, last)]
        assert all(item.value == shape.value(item.key) for item in found)


async def delete_from(members: Members, shape: Shape, batch: int) -> None:
    """Delete the keys from this batch on, and wait until the cluster accepts writes again."""
    request = rpc.DeleteRangeRequest(**prefix(b"load"))
    request.key = shape.key(batch * shape.batch_keys)
    await members.call("KV/DeleteRange", request)

    async def write():
        with suppress(NoSpaceError):
            return await members.call("KV/Txn", shape.batch(0))

    await until(write, RESUME_SECONDS_MAX, what="writes resume")


async def overwrite(members: Members, shape: Shape, batches: int, written: list[int]) -> None:
    """Overwrite random batches until canceled, and count the bytes in ``written``."""
    while True:
        request = shape.batch(members.random.randrange(batches))
        try:
            await members.call("KV/Txn", request)
            written[0] += request.ByteSize()
        except NoSpaceError:
            await asyncio.sleep(0.1)


async def scatter(members: Members, shape: Shape, keys: int, written: list[int]) -> None:
    """Overwrite and delete random keys until canceled. They fit, so no refusal may last."""
    random, written_at = members.random, monotonic()
    while True:
        request = rpc.TxnRequest()
        for key in map(shape.key, random.sample(range(keys), min(keys, shape.batch_keys))):
            if random.random() < 0.3:
                request.success.add(request_delete_range=rpc.DeleteRangeRequest(key=key))
            else:
                request.success.add(request_put=rpc.PutRequest(key=key, value=shape.value(key)))
        try:
            await members.call("KV/Txn", request)
        except NoSpaceError:
            assert monotonic() - written_at < RESUME_SECONDS_MAX, "overwrites are refused"
            await asyncio.sleep(0.1)
        else:
            written[0] += request.ByteSize()
            written_at = monotonic()


async def wait_for_writes(written: list[int], size_bytes: int) -> None:
    goal = written[0] + size_bytes

    async def has_written_enough() -> bool:
        return written[0] > goal

    await until(has_written_enough, PATIENCE_SECONDS, what="writes continue")


async def fill_a_volume(members: Members, written: list[int]) -> None:
    """Fill a member's volume until it has missed some of the load, then free it."""
    member = members.random.choice(members.all)
    reserve = member.node.data / "reserve"
    if members.random.random() < 0.5:
        await members.command("transfer", member.node.name)

    async def is_full() -> bool:
        # The member may free space by itself, for example by completing a snapshot.
        if member.volume.free_bytes > 2 * LEFT_BYTES:
            # One large allocation could wait for the disk, and then leave less than intended.
            had_reserve = reserve.exists()
            while (taken_bytes := min(MIB, member.volume.free_bytes - LEFT_BYTES)) > 0:
                if had_reserve and not reserve.exists():
                    break  # the volume has been fuller than intended already
                member.foreign_bytes += taken_bytes
                member.volume.take(taken_bytes)
        problems = (await members.status(member))["problems"]
        return any(problem["code"] == "DiskFull" for problem in problems)

    # A load balancer would do the same, because the member is no longer ready.
    member.is_serving = False
    await until(is_full, PATIENCE_SECONDS, what=f"{member.node.name} reports DiskFull")
    await wait_for_writes(written, 8 * MIB)
    assert member.node.is_running, member.node.log_tail()
    member.volume.free()
    member.foreign_bytes = 0
    await members.cluster.wait_ready([member.node], PATIENCE_SECONDS)
    member.is_serving = True


async def disrupt(members: Members, disruption: str, written: list[int]) -> None:
    """Take a member away until it has missed much of the load, and bring it or another one back."""
    member = await members.stop(signal.SIGTERM if disruption == "restart" else signal.SIGKILL)
    await wait_for_writes(written, 8 * MIB)
    await (members.replace if disruption == "replace" else members.start)(member)


async def defragment(members: Members) -> None:
    """Follow etcd's procedure on a store that is almost empty. Each member's file must shrink."""
    response = await members.call("KV/DeleteRange", rpc.DeleteRangeRequest(**prefix(b"load")))
    await members.command("compact", str(response.header.revision))
    for member in members.all:

        async def has_shrunk(member=member) -> bool:
            await member.call("Maintenance/Defragment", rpc.DefragmentRequest())
            return (await members.status(member))["db_bytes"] < 8 * MIB

        await until(has_shrunk, PATIENCE_SECONDS, what=f"the store of {member.node.name} shrinks")


async def run_cycle(members: Members, shape: Shape, disruption: str, backup: Path) -> None:
    batches = await fill(members, shape)
    await read_back(members, shape, batches)
    await members.command("backup", str(backup))
    await asyncio.to_thread(backup.unlink)

    await delete_from(members, shape, batches // 2)
    written = [0]
    async with asyncio.TaskGroup() as tasks:
        writer = tasks.create_task(overwrite(members, shape, batches // 2, written))
        await disrupt(members, disruption, written)
        writer.cancel()
    await read_back(members, shape, batches // 2)

    async with asyncio.TaskGroup() as tasks:
        writer = tasks.create_task(
            scatter(members, shape, batches // 2 * shape.batch_keys, written)
        )
        await wait_for_writes(written, 8 * MIB)
        await fill_a_volume(members, written)
        writer.cancel()

    await delete_from(members, shape, 0)
    await members.call("KV/DeleteRange", rpc.DeleteRangeRequest(**prefix(b"load")))


def check_usage_levels_off(cycles: Sequence[list[Usage]]) -> None:
    """Compare the samples of the last round through all shapes with those of the first half."""
    if len(cycles) < 2 * len(SHAPES):
        return
    first_half, last_round = cycles[: len(cycles) // 2], cycles[-len(SHAPES) :]
    early = reduce(Usage.peak, chain(*first_half))
    late = reduce(Usage.peak, chain(*last_round))
    assert late.disk_bytes <= 1.2 * early.disk_bytes
    assert late.descriptors <= early.descriptors + 10
    # A leak raises each cycle's lowest use of memory. The highest varies by chance, and can hide
    # one: n1 briefly needs 100 MiB more if it leads while a follower lags. The cgroup bounds that.
    assert max(map(least_memory, last_round)) <= 1.2 * max(map(least_memory, first_half))


def least_memory(samples: Sequence[Usage]) -> int:
    return min(sample.memory_bytes for sample in samples)


def describe(samples: Sequence[Usage]) -> str:
    peak = reduce(Usage.peak, samples)
    memory = f"{least_memory(samples) // MIB} to {peak.memory_bytes // MIB} MiB"
    return f"disk {peak.disk_bytes // MIB} MiB, memory {memory}, {peak.descriptors} descriptors"


async def test_the_cluster_keeps_working_at_its_limits(tmp_path: Path) -> None:
    cycles: list[list[Usage]] = []
    lease_delays: list[float] = []
    async with running_members(tmp_path, SEED) as members, asyncio.TaskGroup() as tasks:
        observers = Observers(members)
        observing = [tasks.create_task(each) for each in observers.all()]
        started_at = monotonic()
        for shape, disruption in zip(cycle(SHAPES), cycle(("replace", "kill", "restart"))):
            await run_cycle(members, shape, disruption, tmp_path / "backup")
            if len(cycles) % 5 == 1:
                await defragment(members)
            cycles.append(observers.usage_of_oldest)
            observers.usage_of_oldest = []
            elapsed = monotonic() - started_at
            print(  # noqa: T201
                f"{elapsed:5.0f} s: {shape}, {disruption}; n1: {describe(cycles[-1])}; worst delay"
                f" of a lease {observers.lease_delay_seconds:.1f} s,"
                f" of a watch {observers.watch_delay_seconds:.1f} s"
            )
            lease_delays.append(observers.lease_delay_seconds)
            observers.lease_delay_seconds = observers.watch_delay_seconds = 0.0
            if elapsed > SECONDS:
                break
        for task in observing:
            task.cancel()
    print(f"all members: {describe(observers.usage)}; {dict(observers.counts)}")  # noqa: T201
    checked = ("renewals", "expired leases", "quiet events", "events of the load", "lists")
    assert all(observers.counts[name] for name in checked)
    assert observers.counts["replaced clients"] > observers.counts["refused clients"]
    check_usage_levels_off(cycles)
    assert max(lease_delays) < LEASE_DELAY_SECONDS_MAX
