"""etcd's own robustness traffic and model, against three nodes that are killed and restarted.

The model checks linearizability, reads at old revisions and watch events. `robustness/` has the
Go side, and describes the exchange with it.
"""

import asyncio
import json
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv.kv import commands
from raftkv.raft.messages import EntryType
from raftkv.storage.wal import decode_frame, decode_record
from tests.compatibility.programs import require
from tests.support.cluster import Cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(900)]

# etcd keeps its history until a client compacts it, and the model expects frequent notifications.
FLAGS = ("--history-retention", "forever", "--watch-progress-notify-interval", "100ms")
REVISIONS_BETWEEN_FAULTS = 40


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("robustness") / "robustness.test"
    source = Path(__file__).with_name("robustness")
    subprocess.run([require("go"), "test", "-C", source, "-c", "-vet=off", "-o", path], check=True)
    return path


def logged_commands(data: Path) -> Iterator[commands.Command]:
    """Read the log, which is too short to have lost its start to a snapshot."""
    entries = []
    for segment in sorted((data / "wal").iterdir()):
        content, offset = segment.read_bytes(), 0
        while frame := decode_frame(content, offset):
            offset = frame.end
            for entry in getattr(decode_record(frame.payload), "entries", ()):
                assert entry.index <= len(entries) + 1
                entries[entry.index - 1 :] = [entry]  # a new leader may overwrite a suffix
    for entry in entries:
        if entry.type is EntryType.NORMAL and entry.data:
            yield from commands.decode_batch(entry.data)


def for_the_model(command) -> dict | None:
    """Translate a command or an operation. The node's own commands are not part of the model."""
    lease = (getattr(command, "lease", 0) or 0) & ~commands.ETCD_LEASE
    match command:
        case commands.Put(key=key, value=value):
            put = {"Kind": "put", "Key": key.decode(), "Value": value.decode(), "Lease": lease}
            return {"Kind": "txn", "Then": [put]}
        case commands.EtcdPut(key=key, value=value):
            return {"Kind": "put", "Key": key.decode(), "Value": value.decode(), "Lease": lease}
        case commands.EtcdDelete(start=key):
            return {"Kind": "delete", "Key": key.decode()}
        case commands.EtcdRange(start=start, end=end, limit=limit, with_values=with_values):
            keys = {"Key": start.decode(), "End": (end or b"").decode()}
            return {"Kind": "range", **keys, "Limit": limit, "KeysOnly": not with_values}
        case commands.EtcdTxn(branch=branch):
            return {
                "Kind": "txn",
                "If": [condition(compare) for compare in branch.compares],
                "Then": [for_the_model(operation) for operation in branch.success],
                "Else": [for_the_model(operation) for operation in branch.failure],
            }
        case commands.EtcdGrant():
            return {"Kind": "grant", "Lease": lease}
        case commands.RevokeLease():
            return {"Kind": "revoke", "Lease": lease}
        case commands.EtcdCompact(revision=revision):
            return {"Kind": "compact", "Revision": revision}
    return None


def condition(compare: commands.EtcdCompare) -> dict:
    field = "ExpectedVersion" if compare.target == commands.Target.VERSION else "ExpectedRevision"
    return {"Key": compare.start.decode(), field: compare.value}


async def wait_for_writes(cluster: Cluster) -> None:
    async def revision() -> int:
        statuses = [await cluster.status(node) for node in cluster.running]
        return max((status["revision"] for status in statuses if status), default=0)

    goal = await revision() + REVISIONS_BETWEEN_FAULTS

    async def has_advanced() -> bool:
        await asyncio.sleep(0.1)
        return await revision() >= goal

    await until(has_advanced, 60, what="clients write")


async def inject_faults(cluster: Cluster) -> None:
    for number in (signal.SIGKILL, signal.SIGTERM, signal.SIGKILL):
        await wait_for_writes(cluster)
        leader = await cluster.wait_leader(30)
        leader.send_signal(number)
        await leader.wait_exit(60)
        await wait_for_writes(cluster)
        leader.start()
        await cluster.wait_ready()
    await wait_for_writes(cluster)


@pytest.mark.parametrize("traffic", ["put", "lease", "kubernetes"])
async def test_etcds_model_accepts_the_history(program: Path, tmp_path: Path, traffic: str) -> None:
    async with Cluster(tmp_path, extra=(*FLAGS, "--drain-seconds", "0")) as cluster:
        process = await asyncio.create_subprocess_exec(
            *(program, "-endpoints", ",".join(cluster.urls), "-traffic", traffic),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        try:
            await process.stdout.readuntil(b"TRAFFIC STARTED\n")
            await inject_faults(cluster)
            process.stdin.write(b"true\n")
            await process.stdout.readuntil(b"TRAFFIC ENDED\n")
            leader = await cluster.wait_leader(30)
            log = list(filter(None, map(for_the_model, logged_commands(leader.data))))
            output, _ = await process.communicate(json.dumps(log).encode())
        except asyncio.IncompleteReadError as error:
            pytest.fail(error.partial.decode())
        finally:
            if process.returncode is None:
                process.kill()
            await process.wait()
    assert b"RESULT Success Success Success" in output, output.decode()
    assert process.returncode == 0, output.decode()
