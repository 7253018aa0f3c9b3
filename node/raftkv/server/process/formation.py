"""Bootstraps a cluster from a `--peers` list, and admits the nodes that have a reserved id.

Only the node that sorts first may bootstrap, and only when *every* other listed node has just
replied that it has no cluster and the same list. A node that lost its disk and restarts with its
old command line therefore never creates a second cluster: its peers know of the first. Other nodes
wait to be contacted.

`decide` is pure, and `form_cluster` probes the peers until the node has a cluster. A conflict does
not stop the process. The node stays uninitialized, logs the reason once, and proceeds when the
conflict is resolved or it is added to a cluster.
"""

import asyncio
import logging
from collections.abc import Mapping
from dataclasses import dataclass
from random import Random
from typing import Final, Protocol

from raftkv.node.events import Bootstrapped, BootstrapRequest, ConfigChangeRequest
from raftkv.node.messages import Failure
from raftkv.node.status import Unstarted
from raftkv.raft.configuration import AddLearner, UpdateMember
from raftkv.raft.messages import Member, NodeId
from raftkv.server.driver.driver import Driver
from raftkv.server.peers.connection import ProbeReply, probe
from raftkv.server.peers.peer_list import ListedPeer, PeerList
from raftkv.server.tls.contexts import PeerTls
from raftkv.storage.identity import Identity

_LOG: Final = logging.getLogger(__name__)

PROBE_INTERVAL_SECONDS: Final = 0.25
# How often an unchanged reason for waiting is logged again.
LOG_INTERVAL_SECONDS: Final = 30.0
_ADMIT_SECONDS: Final = 5.0


@dataclass(frozen=True, slots=True)
class Wait:
    """The node must wait for other peers, which ``reason`` names."""

    reason: str


@dataclass(frozen=True, slots=True)
class Bootstrap:
    """All peers agree, and this node bootstraps the cluster."""

    members: tuple[Member, ...]


@dataclass(frozen=True, slots=True)
class Refuse:
    """A conflict that needs an administrator; ``reason`` explains what to do."""

    reason: str


Decision = Wait | Bootstrap | Refuse


def decide(
    peers: PeerList, own: ProbeReply, replies: Mapping[ListedPeer, ProbeReply | None]
) -> Decision:
    """Decide the next step from the latest probe of each listed node (None: no reply).

    ``replies`` includes this node's own address. If another process replies there, two nodes share
    a name or address, and both could try to bootstrap.
    """
    at_own_address = replies.get(peers.own)
    if at_own_address is not None and at_own_address.member_id != own.member_id:
        return Refuse(
            f"another node is running at this node's address {peers.own.address}; "
            "give each node its own --id and --advertise-peer"
        )
    responders = [
        (peer, reply) for peer, reply in replies.items() if reply is not None and peer != peers.own
    ]
    refusal = _refuse_known_cluster(own, responders) or _refuse_contradiction(
        peers, own, responders
    )
    if refusal is not None:
        return refusal
    silent = [peer.describe() for peer in peers.others if replies.get(peer) is None]
    if silent:
        return Wait(f"no reply yet from {', '.join(silent)}")
    joined = [peer for peer, reply in responders if reply.cluster_id is not None]
    if joined:
        return Wait(f"{joined[0].describe()} has a cluster and will contact this node")
    if peers.founder != peers.own:
        return Wait(f"{peers.founder.describe()} will bootstrap the cluster")
    nodes = [(peers.own, own), *responders]
    return Bootstrap(
        tuple(
            Member(reply.member_id, reply.name, str(peer.address), reply.client_url)
            for peer, reply in sorted(nodes, key=lambda pair: pair[0])
        )
    )


def _refuse_known_cluster(
    own: ProbeReply, responders: list[tuple[ListedPeer, ProbeReply]]
) -> Refuse | None:
    for peer, reply in responders:
        if reply.cluster_id is not None and reply.lists_sender is False:
            return Refuse(
                f"{peer.describe()} belongs to cluster {reply.cluster_id}, which does not list "
                f"this node ({own.member_id:016x}); refusing to create a second cluster. If the "
                "member's data still exists, pass it as --data. If it is lost, add this node with "
                "POST /v1/cluster/members on a running member. If it was added with "
                "`etcdctl member add`, the leader will contact it"
            )
    return None


def _refuse_contradiction(
    peers: PeerList, own: ProbeReply, responders: list[tuple[ListedPeer, ProbeReply]]
) -> Refuse | None:
    """Detect peers that do not match their entry, or were given a different list."""
    ids: dict[NodeId, ListedPeer] = {own.member_id: peers.own}
    names: dict[str, ListedPeer] = {own.name: peers.own}
    for peer, reply in responders:
        if reply.member_id in ids:
            same = ids[reply.member_id].describe()
            return Refuse(
                f"{same} and {peer.describe()} are the same node; list each node once, under "
                "its --advertise-peer address"
            )
        if peers.is_named and reply.name != peer.label:
            return Refuse(f"the node at {peer.address} is {reply.name}, not {peer.label}")
        if reply.name in names:
            return Refuse(
                f"{names[reply.name].describe()} and {peer.describe()} have the same name "
                f"{reply.name}; give each its own --id"
            )
        if reply.cluster_id is None and reply.peers_digest != own.peers_digest:
            how = (
                "without --peers" if reply.peers_digest is None else "with a different --peers list"
            )
            return Refuse(f"{peer.describe()} was started {how}; give all nodes the same list")
        ids[reply.member_id] = names[reply.name] = peer
    return None


class Describe(Protocol):
    """Returns this node's reply to a probe from ``sender``, or None during recovery."""

    def __call__(self, sender: NodeId, /) -> ProbeReply | None: ...


async def form_cluster(
    node: Driver,
    describe: Describe,
    peers: PeerList,
    rng: Random,
    *,
    tls: PeerTls | None = None,
    interval_seconds: float = PROBE_INTERVAL_SECONDS,
) -> None:
    """Return once the node is in a cluster, which it bootstraps if it is first in the list."""
    cluster_id = f"{rng.getrandbits(128):032x}"
    clock = asyncio.get_running_loop().time
    logged, logged_at = "", 0.0
    while (identity := node.view.identity) is not None and identity.cluster_id is None:
        own = describe(identity.member_id)
        assert own is not None, "formation starts after recovery"
        replies = dict(
            zip(
                peers.entries,
                await asyncio.gather(*(_probe(peer, own.member_id, tls) for peer in peers.entries)),
                strict=True,
            )
        )
        decision = decide(peers, own, replies)
        if isinstance(decision, Bootstrap):
            _LOG.info("bootstrapping cluster %s with %d members", cluster_id, len(decision.members))
            request = BootstrapRequest(node.next_id(), cluster_id, decision.members)
            result = await node.ask(request)
            if isinstance(result, Bootstrapped):
                return
            decision = Refuse(f"bootstrap failed: {result.detail}")
        is_due = isinstance(decision, Wait) and clock() - logged_at > LOG_INTERVAL_SECONDS
        if decision.reason != logged or is_due:
            logged, logged_at = decision.reason, clock()
            level = logging.INFO if isinstance(decision, Wait) else logging.ERROR
            _LOG.log(level, "waiting for a cluster: %s", logged)
        await asyncio.sleep(interval_seconds)


async def admit_reserved(node: Driver) -> None:
    """Whenever this node leads, add the empty nodes that start at reserved addresses."""
    logged: set[str | None] = set()
    while True:
        await asyncio.sleep(PROBE_INTERVAL_SECONDS)
        if not node.view.has_unstarted_members:
            continue
        cluster, own = node.view.cluster(), node.view.identity
        if own is not None and cluster.leader == own.member_id:
            attempts = (_admit(node, own, each) for each in cluster.unstarted)
            reasons = set(await asyncio.gather(*attempts))
            for reason in filter(None, reasons - logged):
                _LOG.info("waiting for an added member: %s", reason)
            logged = reasons


async def publish_client_url(node: Driver, client_url: str) -> None:
    """Put the URL that this process advertises into the member list, unless it is there."""
    while True:
        cluster, own = node.view.cluster(), node.view.identity
        listed = next((each for each in cluster.members if own and each.id == own.member_id), None)
        if listed is not None and node.view.is_caught_up:
            if listed.client_url == client_url:
                return
            # The index keeps this from undoing a concurrent change of the peer address.
            change = UpdateMember(listed.id, listed.peer_url, client_url)
            deadline = node.deadline(_ADMIT_SECONDS)
            request = ConfigChangeRequest(node.next_id(), change, cluster.config_index, deadline)
            if not isinstance(await node.ask(request), Failure):
                _LOG.info("asked the leader to list this member at %s", client_url)
        await asyncio.sleep(PROBE_INTERVAL_SECONDS)


async def _admit(node: Driver, own: Identity, reserved: Unstarted) -> str | None:
    """Add the node at a reserved address as a learner, or return why that is not possible yet."""
    address = reserved.peer_url
    try:
        found = await probe(address, own.member_id, node.transport.tls)
    except (OSError, ValueError) as error:
        return f"cannot reach {address}: {error}"
    # The node already has the id if an earlier leader added it but did not commit that change.
    has_id = (found.cluster_id, found.member_id) == (own.cluster_id, reserved.id)
    if found.cluster_id is not None and not has_id:
        return (
            f"the node at {address} already has data of cluster {found.cluster_id}. If that is the "
            "right node, stop it, move its data directory aside, and start it again"
        )
    member = Member(reserved.id, found.name, address, found.client_url, found.disk_id)
    change = AddLearner(member, reserved.auto_promote)
    request = ConfigChangeRequest(node.next_id(), change, None, node.deadline(_ADMIT_SECONDS))
    result = await node.ask(request)
    return f"cannot add {address}: {result.detail}" if isinstance(result, Failure) else None


async def _probe(peer: ListedPeer, sender: NodeId, tls: PeerTls | None) -> ProbeReply | None:
    try:
        return await probe(str(peer.address), sender, tls)
    except OSError:
        return None
