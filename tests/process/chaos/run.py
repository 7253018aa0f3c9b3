"""Chaos test: random faults against real nodes behind a fault proxy, with checked histories.

    python -m tests.process.chaos.run --seconds 300        (make chaos CHAOS_SECONDS=300)

A seed selects a sequence of kills, pauses, partitions, degraded links, leadership transfers, member
replacements and snapshots. Each fault lasts until its effect is observed, and the run fails if it
never is. Clients use keys (`tests.process.load`), counters, locks, leases and watches
(`sessions`) throughout, and keep copies of the data (`copies`). At the
end the cluster is healed, and the histories and copies are checked.
"""

import argparse
import asyncio
import shutil
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from time import monotonic, monotonic_ns

import psutil
from yarl import URL

from raftkv.client import Client, ClientError, RequestFailedError
from raftkv.storage.disk import run_task
from raftkv.storage.dump import Record, SegmentReader, read_listing
from raftkv.storage.os_disk import OsDisk
from raftkv.storage.wal import SnapshotRecord
from tests.linearizability.history import write_history
from tests.process.chaos.copies import Copying
from tests.process.chaos.sessions import Counting, Leasing, Locking, Session, Watching
from tests.process.judge import check_history, summary
from tests.process.load import Load
from tests.support.cluster import NodeProcess
from tests.support.links import Link, LinkFault, around, everywhere
from tests.support.proxied_cluster import ProxiedCluster
from tests.support.waiting import until

# Snapshot and drop segments constantly, but keep the history for the whole run.
SETTINGS = ("--snapshot-min-bytes", "65536", "--history-keep", "3h", "--drain-seconds", "1")

# Generous, because processes start slowly on a busy machine.
READY_SECONDS = 180.0


@dataclass
class Run:
    """The cluster and load that faults act on."""

    cluster: ProxiedCluster
    client: Client
    load: Load
    random: Random
    done: Counter[str] = field(default_factory=Counter)
    #: What was seen to happen to nodes; what happened to links, the proxy counts.
    seen: Counter[str] = field(default_factory=Counter)
    spare: NodeProcess | None = None

    async def hold(self, least: float = 0.6, most: float = 2.5) -> None:
        await asyncio.sleep(self.random.uniform(least, most))

    def effects(self) -> Counter[str]:
        """The effects observed so far."""
        return self.seen + self.cluster.links.effects()

    def members(self) -> list[NodeProcess]:
        """The current members."""
        return [node for node in self.cluster.nodes if node is not self.spare]

    def names(self) -> list[str]:
        return [node.name for node in self.members()]

    async def some(self, *, leader: bool | None = None) -> NodeProcess:
        """Pick the leader, a follower, or with None any member."""
        if leader is None:
            return self.random.choice(self.members())
        leading = await self.cluster.wait_leader(30.0)
        if leader:
            return leading
        return self.random.choice([node for node in self.members() if node is not leading])

    async def leading(self) -> tuple[NodeProcess, int]:
        """The leader and its term."""

        async def poll() -> tuple[NodeProcess, int] | None:
            leader = await self.cluster.leader()
            status = leader and await self.cluster.status(leader)
            return (leader, status["term"]) if leader and status else None

        return await until(poll, READY_SECONDS, what="some node leads")

    async def other_leads(self, than: NodeProcess | None, term: int) -> None:
        """Wait until a member other than ``than`` leads a term after ``term``."""

        async def poll() -> bool | None:
            for node in self.members():
                status = None if node is than else await self.cluster.status(node)
                if status and status["role"] == "leader" and status["term"] > term:
                    return True
            return None

        await until(poll, READY_SECONDS, what=f"another leader in a term after {term}")

    async def wait_for_write(self) -> None:
        """Wait until a write sent after this call is acknowledged."""
        now_ns = monotonic_ns()

        async def poll() -> bool:
            return self.load.first_write_called_after(now_ns) is not None

        await until(poll, READY_SECONDS, what="writes succeed")

    async def suffer(
        self,
        kind: str,
        faults: dict[Link, LinkFault],
        enough: Callable[[Iterable[bool]], bool] = all,
    ) -> None:
        """Apply link faults until ``kind`` has been injected on ``enough`` links."""
        links = self.cluster.links
        before = links.done.copy()
        links.set_faults(faults)
        await self.hold()

        async def poll() -> bool:
            return enough(links.done[kind, link] > before[kind, link] for link in faults)

        await until(poll, READY_SECONDS, what=f"{kind} on {sorted(faults)}")


# ---- harms ---------------------------------------------------------------------------------


def gone(run: Run, node: NodeProcess) -> None:
    """Kill the node's process and count the kill."""
    run.cluster.check_alive([node])
    node.kill()
    assert node.process is not None
    assert node.process.poll() == -signal.SIGKILL, f"{node.name} exited unexpectedly"
    run.seen["kill"] += 1


async def kill_one(run: Run) -> None:
    node = await run.some(leader=run.random.random() < 0.6 or None)
    gone(run, node)
    if run.random.random() < 0.5:
        await run.hold()
    node.start()


async def kill_majority(run: Run) -> None:
    chosen = run.random.sample(run.members(), len(run.members()) // 2 + 1)
    for node in chosen:
        gone(run, node)
    await run.hold(0.0, 1.0)
    for node in chosen:
        node.start()


async def kill_all(run: Run) -> None:
    run.cluster.check_alive(run.members())
    for node in run.members():
        node.send_signal(signal.SIGKILL)
    for node in run.members():
        assert await node.wait_exit(30.0) == -signal.SIGKILL
        run.seen["kill"] += 1
    for node in run.members():
        node.start()


async def drain_one(run: Run) -> None:
    node = await run.some()
    # A node that is still starting exits immediately.
    codes = {0} if await run.cluster.status(node) else {0, -signal.SIGTERM}
    node.send_signal(signal.SIGTERM)
    # Even without a successor, the wait for its disk and clients is bounded.
    assert await node.wait_exit(30.0) in codes
    run.seen["drain"] += 1
    node.start()


async def pause_one(run: Run) -> None:
    node = await run.some(leader=run.random.random() < 0.7 or None)
    async with paused(node):
        await run.hold(0.3, 3.0)
    run.seen["pause"] += 1


@asynccontextmanager
async def paused(node: NodeProcess) -> AsyncIterator[None]:
    """Stop the node's process for the duration of the block."""

    async def poll() -> bool:
        return stands_still(node)

    node.send_signal(signal.SIGSTOP)
    try:
        await until(poll, READY_SECONDS, what=f"{node.name} is paused")
        yield
        assert stands_still(node), f"{node.name} did not stay paused"
    finally:
        node.send_signal(signal.SIGCONT)


def stands_still(node: NodeProcess) -> bool:
    # Only a parent can use `waitid`, and a forked node is a child of the launcher.
    return psutil.Process(node.pid).status() == psutil.STATUS_STOPPED


async def isolate_leader(run: Run) -> None:
    """Isolate the leader until another one leads in a higher term."""
    leader, term = await run.leading()
    await run.suffer("cut", around([leader.name], run.names()))
    await run.other_leads(leader, term)
    await run.wait_for_write()


async def isolate_follower(run: Run) -> None:
    await run.suffer("cut", around([(await run.some(leader=False)).name], run.names()))
    await run.wait_for_write()


async def no_majority(run: Run) -> None:
    await run.suffer("cut", everywhere(LinkFault(is_cut=True), run.names()))


async def one_way(run: Run) -> None:
    """Cut one node's links in one direction only."""
    node = (await run.some(leader=run.random.random() < 0.6)).name
    is_deaf = run.random.random() < 0.5
    cut = {
        (other, node) if is_deaf else (node, other): LinkFault(is_cut=True)
        for other in run.names()
        if other != node
    }
    await run.suffer("cut", cut)
    await run.wait_for_write()


async def bridge(run: Run) -> None:
    """Cut the link between two nodes that can both still reach a third."""
    first, second = run.random.sample(run.names(), 2)
    cut = LinkFault(is_cut=True)
    await run.suffer("cut", {(first, second): cut, (second, first): cut})
    await run.wait_for_write()


async def slow_links(run: Run) -> None:
    fault = LinkFault(delay_seconds=run.random.choice([0.005, 0.02, 0.08]))
    await run.suffer("delay", everywhere(fault, run.names()))


async def lossy_links(run: Run) -> None:
    fault = LinkFault(clog_chance=0.1, clog_seconds=0.2)
    await run.suffer("clog", everywhere(fault, run.names()), any)


async def thin_links(run: Run) -> None:
    await run.suffer("thin", everywhere(LinkFault(bytes_per_second=100_000), run.names()))


async def broken_links(run: Run) -> None:
    await run.suffer("reset", everywhere(LinkFault(reset_chance=0.03), run.names()), any)


async def sliced_links(run: Run) -> None:
    await run.suffer("slice", everywhere(LinkFault(is_sliced=True), run.names()))


async def flipped_bits(run: Run) -> None:
    await run.suffer("flip", everywhere(LinkFault(flip_chance=0.05), run.names()), any)


async def behind_a_snapshot(run: Run) -> None:
    """Make a follower lag so far that it needs a snapshot."""
    cluster, client = run.cluster, run.client
    await cluster.wait_ready(run.members(), READY_SECONDS)
    node = await run.some(leader=False)
    await run.suffer("cut", around([node.name], run.names()))
    for number in range(8):
        value = run.random.randbytes(40_000)
        await change(partial(client.put, b"big/%d" % number, value))
    for other in run.members():
        if other is not node:
            await change(partial(client.snapshot, URL(other.url)))
            # Otherwise its in-memory log would still have the entries.
            gone(run, other)
            other.start()
            await cluster.wait_ready([other], READY_SECONDS)
    before = await asyncio.to_thread(installs, node)
    cluster.links.heal()
    await run.hold(0.2, 1.0)
    gone(run, node)
    node.start()

    async def poll() -> bool:
        return bool(await asyncio.to_thread(installs, node) - before)

    await until(poll, READY_SECONDS, what=f"{node.name} installs a snapshot")
    run.seen["install"] += 1


def installs(node: NodeProcess) -> set[str]:
    """Return the snapshots that the node has installed, according to its log on disk."""
    disk = OsDisk(str(node.data))
    listing = run_task(disk, read_listing())
    reader, names = SegmentReader(disk), set()
    for segment in listing.segments:
        # None if it has just been removed.
        for item in reader.read(segment, is_last=segment is listing.segments[-1]) or ():
            record = item.record if isinstance(item, Record) else None
            if isinstance(record, SnapshotRecord) and record.installs:
                names.add(record.snapshot.name)
    return names


async def transfer(run: Run) -> None:
    _, term = await run.leading()
    await change(run.client.transfer_leader)
    await run.other_leads(None, term)
    run.seen["transfer"] += 1


async def replace_member(run: Run) -> None:
    """Replace a member, whose machine becomes the next spare with an empty disk."""
    cluster = run.cluster
    spare = run.spare
    if spare is None:
        spare = run.spare = await cluster.add_spare("s1")

    async def own_id() -> str | None:
        status = await cluster.status(spare)
        return status["member_id"] if status and status["state"] == "uninitialised" else None

    new_id = await until(own_id, 60.0, what="the spare's id")
    await cluster.wait_ready(run.members(), READY_SECONDS)
    victim = await run.some(leader=False)
    status = await cluster.status(victim)
    assert status is not None
    old_id = status["member_id"]
    await change(
        lambda: run.client.add_member(
            new_id, name=spare.name, peer_url=cluster.advertised(spare), client_url=spare.url
        ),
        done=("already_member",),
    )
    await cluster.learn_names()
    await change(lambda: run.client.replace_member(old_id, by=new_id), done=("unknown_member",))
    listed = {member.id for member in await run.client.members()}
    assert new_id in listed
    assert old_id not in listed
    run.seen["replacement"] += 1
    run.spare = victim
    run.load.urls = [node.url for node in run.members()]
    victim.kill()
    shutil.rmtree(victim.data)
    arguments = list(victim.arguments)
    if "--peers" in arguments:
        place = arguments.index("--peers")
        del arguments[place : place + 2]
    victim.arguments = arguments
    victim.start()


async def change(ask: Callable[[], Awaitable[object]], done: Sequence[str] = ()) -> None:
    """Retry a membership change until it succeeds or is rejected as already ``done``."""
    deadline = monotonic() + 60.0
    while True:
        try:
            await ask()
        except ClientError as error:
            if isinstance(error, RequestFailedError) and any(each in str(error) for each in done):
                return
            if monotonic() > deadline:
                raise
            await asyncio.sleep(0.2)
        else:
            return


Harm = Callable[[Run], Awaitable[None]]

HARMS: tuple[Harm, ...] = (
    kill_one, kill_one, kill_majority, kill_all, drain_one, pause_one, pause_one, isolate_leader,
    isolate_follower, no_majority, one_way, one_way, bridge, slow_links, lossy_links, thin_links,
    broken_links, sliced_links, flipped_bits, behind_a_snapshot, transfer, replace_member,
)  # fmt: skip

#: What must have been seen to happen once more when a harm is over.
EFFECTS: Mapping[Harm, str] = {
    kill_one: "kill", kill_majority: "kill", kill_all: "kill", drain_one: "drain",
    pause_one: "pause", isolate_leader: "cut", isolate_follower: "cut", no_majority: "cut",
    one_way: "cut", bridge: "cut", slow_links: "delay", lossy_links: "clog", thin_links: "thin",
    broken_links: "reset", sliced_links: "slice", flipped_bits: "flip",
    behind_a_snapshot: "install", transfer: "transfer", replace_member: "replacement",
}  # fmt: skip


# ---- a run ---------------------------------------------------------------------------------


async def chaos(directory: Path, harms: Callable[[Random], Harm | None], seed: int) -> str:
    """Inject ``harms`` until they run out, check the histories, and return a summary."""
    cluster = ProxiedCluster(directory, 3, SETTINGS, seed=seed)
    async with cluster, Client(cluster.urls, timeout_seconds=10.0) as client:
        watching = Watching(cluster.urls)
        stopping = asyncio.Event()
        load = Load(cluster.urls, clients=4, pause_seconds=0.02, seed=seed)
        run = Run(cluster, client, load, Random(seed))
        copying = Copying(directory, lambda: [node.url for node in run.members()], seed)
        sessions: list[Session] = [Counting(), Locking(), Leasing(), copying]
        try:
            async with asyncio.TaskGroup() as watchers:
                watchers.create_task(watching.run(client, stopping))
                await watching.wait_started()
                async with asyncio.TaskGroup() as group:
                    for session in sessions:
                        group.create_task(session.run(client, stopping))
                    try:
                        async with load:
                            await _do(run, harms)
                            await _heal(run)
                    finally:
                        stopping.set()
                output = [await session.check(client) for session in sessions]
                await load.read_back()
                await client.put(watching.end, b"")
            output.append(await watching.check(client, load.history))
        finally:
            # Keep it as evidence if the run fails here.
            write_history(directory / "history.jsonl", load.history)
        cluster.check_alive(run.members())
    check_history(load.history, directory)
    output.append(summary(load.history))
    harmed, effects = (
        ", ".join(f"{count} {name}" for name, count in sorted(counts.items()))
        for counts in (run.done, run.effects())
    )
    return f"seed {seed}\nharms: {harmed}\neffects: {effects}\n" + "\n".join(output)


async def _do(run: Run, harms: Callable[[Random], Harm | None]) -> None:
    while (harm := harms(run.random)) is not None:
        run.done[harm.__name__] += 1
        effect, before = EFFECTS[harm], run.effects()
        await harm(run)
        assert run.effects()[effect] > before[effect], f"{harm.__name__}: no {effect}"
        run.cluster.links.heal()
        if run.random.random() < 0.7:
            await run.cluster.wait_ready(run.members(), READY_SECONDS)
            await run.hold(0.1, 0.8)


async def _heal(run: Run) -> None:
    run.cluster.links.heal()
    for node in run.members():
        if not node.is_running:
            node.start()
    await run.cluster.wait_ready(run.members(), READY_SECONDS)


def at_random(seconds: float) -> Callable[[Random], Harm | None]:
    """Choose random faults for the given time."""
    end_at = monotonic() + seconds
    return lambda random: random.choice(HARMS) if monotonic() < end_at else None


def one_after_the_other(*harms: Harm) -> Callable[[Random], Harm | None]:
    """Inject the given faults in order."""
    left = list(harms)
    return lambda _: left.pop(0) if left else None


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--seconds", type=float, default=300.0)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    place = Path(tempfile.mkdtemp(prefix="raftkv-chaos-"))
    print(f"histories and logs are in {place}", flush=True)  # noqa: T201 the report
    print(asyncio.run(chaos(place, at_random(options.seconds), options.seed)))  # noqa: T201
    shutil.rmtree(place)
    sys.exit(0)
