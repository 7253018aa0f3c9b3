"""Writes to a store that is older than its history, and therefore compacts all the time."""

import os
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.applications import run_client
from benchmarks.samples import ETCD, OURS, Metric, Recorder
from benchmarks.systems import NODES, System

AGED: Final = "A store that compacts"
_HISTORY_SECONDS: Final = 15
# etcd compacts once per retention period, and first removes something at the end of the second.
_PHASE_SECONDS: Final = 2 * _HISTORY_SECONDS
_FLAGS: Final = {
    OURS: (f"--history-retention={_HISTORY_SECONDS}s", "--snapshot-min-bytes=8MiB"),
    ETCD: ("--auto-compaction-mode=periodic", f"--auto-compaction-retention={_HISTORY_SECONDS}s"),
}
_SECTOR_BYTES: Final = 512


class Workload(NamedTuple):
    key_count: int
    value_bytes: int
    puts_per_second: int = 0  # or as many as 64 clients achieve


WORKLOADS: Final = {
    "few-keys": Workload(1000, 256),
    "many-keys": Workload(100_000, 256),
    "objects": Workload(20_000, 3000),
    "steady": Workload(20_000, 3000, 500),
}


async def run(cluster: System, client: Path, workload: Workload, recorder: Recorder) -> None:
    recorder.note(
        f"Both systems keep {_HISTORY_SECONDS} s of history. 64 gRPC clients, or a fixed schedule, "
        f"overwrite random keys through the leader for {_PHASE_SECONDS} s, and the next "
        f"{_PHASE_SECONDS} s are measured. RaftKV's `--snapshot-min-bytes` is lowered, so that it "
        "spends as much on snapshots as with a longer history. Written bytes are counted on the "
        "device, for one member.",
        AGED,
    )
    for node in cluster.nodes:
        node.arguments = [*node.arguments, *_FLAGS[cluster.name]]
    key_count, value_bytes, rate = workload
    command = [client, f"-duration={_PHASE_SECONDS}s", f"-objects={key_count}"]
    command += f"-value-bytes={value_bytes}", f"-rate={rate}"
    os.sync()  # the device must not count the writes of an earlier scenario
    async with cluster:
        leader = await cluster.leader()
        await run_client([*command, "-only=put-all,overwrite", leader.url])
        bytes_before = _device_bytes(leader.data)
        (found,) = await run_client([*command, "-only=overwrite", leader.url])
        written_bytes = _device_bytes(leader.data) - bytes_before
    suffix = f", {key_count:,} keys of {value_bytes:,} bytes"
    recorder.add(found.metric(AGED, suffix), cluster.name, found.value)
    if written_bytes and not rate:
        metric = Metric(AGED, f"disk writes per put{suffix}", "kB", "lower")
        recorder.add(metric, cluster.name, written_bytes / found.requests / NODES / 1000)


def _device_bytes(path: Path) -> int:
    """Return the bytes ever written to the block device of ``path``, or 0 if it has none.

    The counter of a process would not do: it counts a whole folio for each changed page.
    """
    device = path.stat().st_dev
    counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return int(counters.read_text().split()[6]) * _SECTOR_BYTES if counters.exists() else 0
