"""Faults that trigger each alert on a live cluster.

A provocation is an async context manager that injects a fault on entry and removes it on exit.
`PROVOCATIONS` maps each alert to its provocation and to the dashboard panel that shows the fault.
"""

import asyncio
import hashlib
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import aiohttp

from tests.observability.clusters import FaultyCluster, ask, followers, wait_leads
from tests.support.certificates import DatedCertificate
from tests.support.cluster import Cluster, NodeProcess
from tests.support.dead_addresses import REFUSED
from tests.support.links import LinkFault, everywhere
from tests.support.proxy import CLIENT
from tests.support.waiting import until

_NEWCOMER = "00000000000abcde"


@dataclass
class Lab:
    """The targets of fault injection."""

    kills: Cluster
    faults: FaultyCluster
    single: Cluster  # one node, small quota, tokens
    tokens: Path
    peer_certificate: Path  # self-signed, with its key
    admin_token: str
    operator_faults: Path
    restart_operator: Callable[[], None]
    kill_operator: Callable[[], None]
    session: aiohttp.ClientSession


# ---- cluster "kills" ----------------------------------------------------------------------------


@asynccontextmanager
async def one_node_killed(lab: Lab) -> AsyncIterator[None]:
    """Kill a follower."""
    victim = (await followers(lab.kills))[0]
    victim.kill()
    yield
    victim.start()
    await lab.kills.wait_ready()


@asynccontextmanager
async def two_nodes_killed(lab: Lab) -> AsyncIterator[None]:
    """Kill both followers, so that the quorum is lost."""
    victims = await followers(lab.kills)
    for victim in victims:
        victim.kill()
    yield
    for victim in victims:
        victim.start()
    await lab.kills.wait_ready()


@asynccontextmanager
async def unreachable_learner(lab: Lab) -> AsyncIterator[None]:
    """Add a learner at an unreachable address."""
    leader = await lab.kills.wait_leader(30.0)
    newcomer = {
        "id": _NEWCOMER,
        "name": "n9",
        "peer_url": REFUSED.removeprefix("http://"),
        "client_url": REFUSED,
    }
    status, answer = await ask(lab.session, "POST", f"{leader.url}/v1/cluster/members", newcomer)
    assert status == 200, answer
    yield
    url = f"{leader.url}/v1/cluster/members/{_NEWCOMER}"
    status, answer = await ask(lab.session, "DELETE", url)
    assert status == 200, answer


# ---- cluster "faults" ---------------------------------------------------------------------------


@asynccontextmanager
async def repeated_transfers(lab: Lab) -> AsyncIterator[None]:
    """Transfer leadership four times more than the alert attributes to the nodes' starts."""
    for _ in range(len(lab.faults.nodes) + 4):
        leader = await lab.faults.wait_leader(30.0)
        await ask(lab.session, "POST", f"{leader.url}/v1/cluster/leader")
        await wait_leads(lab.faults, leader)
        # Wait for the counter to be scraped.
        await asyncio.sleep(2.5)
    yield


@asynccontextmanager
async def slow_disk(lab: Lab) -> AsyncIterator[None]:
    """Delay every fdatasync of a follower by 0.8 s."""
    node = lab.faults.faulty((await followers(lab.faults))[0])
    node.fail(fdatasync_seconds=0.8)
    yield
    node.fail()


@asynccontextmanager
async def full_disk(lab: Lab) -> AsyncIterator[None]:
    """Fill a follower's volume, then request a snapshot."""
    node = lab.faults.faulty((await followers(lab.faults))[-1])
    url = f"{node.url}/v1/maintenance/snapshot"
    node.fail(is_full=True)

    async def refused() -> bool | None:
        # An earlier snapshot would stay current, because a full member takes no entries.
        if "DiskFull" not in str(await lab.faults.status(node)):
            return None
        return (await ask(lab.session, "POST", url))[0] == 409 or None

    await until(refused, 10.0, what="a snapshot is refused")
    yield
    node.fail()

    async def taken() -> bool:
        return (await ask(lab.session, "POST", url))[0] == 200

    await until(taken, 90.0, what="a snapshot is made")


@asynccontextmanager
async def too_many_keys(lab: Lab) -> AsyncIterator[None]:
    """Reach a follower's limit on idempotency records, so that no other alert's writes fail."""
    node = lab.faults.faulty((await followers(lab.faults))[-1])
    url, headers = f"{node.url}/v1/kv/keyed", {"Idempotency-Key": "one"}
    async with lab.session.put(url, headers=headers) as response:
        assert response.ok, await response.text()
    node.fail(records_max=1)
    yield
    node.fail()


@asynccontextmanager
async def nearly_full_disk(lab: Lab) -> AsyncIterator[None]:
    """Leave a follower little more free space than it needs."""
    node = lab.faults.faulty((await followers(lab.faults))[-1])
    # Take away a tenth at a time, until the node warns.
    free_bytes = 1 << 30
    while "DiskNearlyFull" not in str(await lab.faults.status(node)):
        free_bytes = free_bytes * 9 // 10
        assert free_bytes, "the node never warned"
        node.fail(free_bytes=free_bytes)
        await asyncio.sleep(1.0)
    yield
    node.fail()


@asynccontextmanager
async def slow_network(lab: Lab) -> AsyncIterator[None]:
    """Delay peer traffic to one node by 0.3 s."""
    proxy = lab.faults.proxy
    proxy.links.set_faults(everywhere(LinkFault(delay_seconds=0.3), [CLIENT, *proxy.targets]))
    yield
    proxy.links.heal()


@asynccontextmanager
async def starved_process(lab: Lab) -> AsyncIterator[None]:
    """Repeatedly pause a follower for half a second with SIGSTOP."""
    node = (await followers(lab.faults))[0]

    async def starve() -> None:
        while True:
            node.send_signal(signal.SIGSTOP)
            try:
                await asyncio.sleep(0.5)
            finally:
                node.send_signal(signal.SIGCONT)
            await asyncio.sleep(0.5)

    starving = asyncio.create_task(starve())
    yield
    starving.cancel()
    with suppress(asyncio.CancelledError):
        await starving


@asynccontextmanager
async def corrupt_memory(lab: Lab) -> AsyncIterator[None]:
    """Corrupt one bit of a follower's state. Afterwards, remove it and restart the others."""
    wrong = lab.faults.faulty((await followers(lab.faults))[0])
    wrong_status = await lab.faults.status(wrong)
    assert wrong_status is not None
    wrong.fail(is_wrong=True)
    yield
    leader = await lab.faults.wait_leader(30.0)
    url = f"{leader.url}/v1/cluster/members/{wrong_status['member_id']}"
    status, answer = await ask(lab.session, "DELETE", url)
    assert status == 200, answer
    wrong.kill()
    for node in [node for node in lab.faults.nodes if node is not wrong]:
        node.kill()
        node.start()
    await lab.faults.wait_ready([node for node in lab.faults.nodes if node is not wrong])


# ---- the single node ----------------------------------------------------------------------------


@asynccontextmanager
async def quota_filled(lab: Lab) -> AsyncIterator[None]:
    """Write until the quota is exceeded. Afterwards, delete the keys and compact."""
    node: NodeProcess = lab.single.nodes[0]
    headers = {"Authorization": f"Bearer {lab.admin_token}"}
    number = 0
    for size in (50_000, 2_000):
        while True:
            number += 1
            url = f"{node.url}/v1/kv/fill/{number}"
            async with lab.session.put(url, data=b"f" * size, headers=headers) as response:
                if response.status == 507:
                    break
                assert response.status == 201, await response.text()
    yield
    url = f"{node.url}/v1/kv?prefix=fill/"
    async with lab.session.delete(url, headers=headers) as response:
        assert response.status == 200, await response.text()
        revision = (await response.json())["revision"]
    compact = f"{node.url}/v1/maintenance/compact"
    async with lab.session.post(compact, json={"revision": revision}, headers=headers) as response:
        assert response.status == 200, await response.text()


@asynccontextmanager
async def broken_token_file(lab: Lab) -> AsyncIterator[None]:
    """Write an invalid token file."""
    lab.tokens.write_text("this is not a token file\n")
    yield
    lab.tokens.write_text(token_line(lab.admin_token))


@asynccontextmanager
async def expiring_certificate(lab: Lab) -> AsyncIterator[None]:
    """Replace the peer certificate with one that expires tomorrow."""
    DatedCertificate.create("n1", -364, 1, is_ca=True).write(lab.peer_certificate)
    yield
    DatedCertificate.create("n1", is_ca=True).write(lab.peer_certificate)


def token_line(token: str) -> str:
    return f"{hashlib.sha256(token.encode()).hexdigest()} admin\n"


# ---- the operator -------------------------------------------------------------------------------


@asynccontextmanager
async def permission_revoked(lab: Lab) -> AsyncIterator[None]:
    """Make the API server reject the operator's repair of a Service that clients do not use."""
    lab.operator_faults.write_text('{"refuses": "demo-peers"}')
    yield
    lab.operator_faults.write_text("{}")


@asynccontextmanager
async def silent_nodes(lab: Lab) -> AsyncIterator[None]:
    """Make all nodes unreachable for the operator."""
    lab.operator_faults.write_text('{"is_silent": true}')
    yield
    lab.operator_faults.write_text("{}")


@asynccontextmanager
async def overdue_backups(lab: Lab) -> AsyncIterator[None]:
    """Backdate the backup schedule and the archive by several years."""
    lab.operator_faults.write_text('{"has_old_backups": true}')
    yield
    lab.operator_faults.write_text("{}")


@asynccontextmanager
async def pods_never_start(lab: Lab) -> AsyncIterator[None]:
    """Ask for more members, whose pods are never created."""
    lab.operator_faults.write_text('{"is_growing": true}')
    yield
    lab.operator_faults.write_text("{}")


@asynccontextmanager
async def operator_killed(lab: Lab) -> AsyncIterator[None]:
    """Kill the operator."""
    lab.kill_operator()
    yield
    lab.restart_operator()


# ---- which alert, and where it shows ------------------------------------------------------------

Provoke = Callable[[Lab], AbstractAsyncContextManager[None]]


@dataclass(frozen=True)
class Provocation:
    """The fault that triggers an alert, and the panel value that it should cause."""

    job: str
    provoke: Provoke
    dashboard: str
    panel: str
    shows: Callable[[float], bool]  # one of the panel's values


def above(limit: float) -> Callable[[float], bool]:
    return lambda value: value > limit


def below(limit: float) -> Callable[[float], bool]:
    return lambda value: value < limit


PROVOCATIONS: dict[str, Provocation] = {
    "RaftKVNodeDown": Provocation("kills", one_node_killed, "cluster", "Targets", below(1)),
    "RaftKVQuorumFragile": Provocation(
        "kills", one_node_killed, "cluster", "Fault tolerance", below(1)
    ),
    "RaftKVInsufficientMembers": Provocation(
        "kills", two_nodes_killed, "cluster", "Nodes up", below(2)
    ),
    "RaftKVNoLeader": Provocation("kills", two_nodes_killed, "cluster", "Leader known", below(1)),
    "RaftKVProposalsFailing": Provocation(
        "kills", two_nodes_killed, "cluster", "Writes", above(0.05)
    ),
    "RaftKVLearnerStuck": Provocation(
        "kills", unreachable_learner, "cluster", "Learners", above(0)
    ),
    "RaftKVLeaderFlapping": Provocation(
        "faults", repeated_transfers, "cluster", "Leader changes", above(2.9)
    ),
    "RaftKVFsyncSlow": Provocation("faults", slow_disk, "latency", "Write and fsync", above(0.5)),
    "RaftKVSnapshotFailing": Provocation(
        "faults", full_disk, "storage", "Snapshots failing", above(0)
    ),
    "RaftKVMemberUnhealthy": Provocation(
        "faults", full_disk, "cluster", "Member and cause", above(0)
    ),
    "RaftKVDiskNearlyFull": Provocation(
        "faults", nearly_full_disk, "storage", "Free space", below(1 << 30)
    ),
    "RaftKVIdempotencyFull": Provocation(
        "faults", too_many_keys, "storage", "Idempotency records", above(0)
    ),
    "RaftKVPeerSlow": Provocation(
        "faults", slow_network, "cluster", "Round trip to peers", above(0.15)
    ),
    "RaftKVEventLoopLag": Provocation(
        "faults", starved_process, "latency", "Event loop lag, 99th percentile", above(0.3)
    ),
    "RaftKVHashMismatch": Provocation("faults", corrupt_memory, "cluster", "State hash", above(0)),
    "RaftKVQuotaNearlyFull": Provocation(
        "single", quota_filled, "storage", "Quota used", above(0.9)
    ),
    "RaftKVNotServing": Provocation("single", quota_filled, "storage", "Clients", below(2)),
    "RaftKVReloadFailing": Provocation(
        "single", broken_token_file, "storage", "Files not reloaded", above(0)
    ),
    "RaftKVCertificateExpiring": Provocation(
        "single", expiring_certificate, "storage", "Certificates expiring", above(0)
    ),
    "RaftKVReconcileStuck": Provocation(
        "operator", permission_revoked, "operator", "Failed passes", above(0)
    ),
    "RaftKVClusterDegraded": Provocation(
        "operator", permission_revoked, "operator", "Cluster and cause", above(0)
    ),
    "RaftKVClusterUnavailable": Provocation(
        "operator", silent_nodes, "operator", "Clients", below(1)
    ),
    "RaftKVClusterNotReady": Provocation(
        "operator", pods_never_start, "operator", "State", lambda state: state == 2
    ),
    "RaftKVBackupOverdue": Provocation(
        "operator", overdue_backups, "operator", "Newest backup", above(86400)
    ),
    "RaftKVArchiveGap": Provocation(
        "operator", overdue_backups, "operator", "Newest backup", above(86400)
    ),
    "RaftKVOperatorDown": Provocation(
        "operator", operator_killed, "operator", "Operator", below(1)
    ),
}
