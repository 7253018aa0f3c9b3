"""The decision table of `--peers`, and the loop that probes until there is a cluster."""

import asyncio
import logging
import random
from collections.abc import Mapping

import msgspec
import pytest

from raftkv.node.events import Bootstrapped, BootstrapRequest
from raftkv.node.messages import Failure, FailureCode
from raftkv.raft.messages import Member
from raftkv.server.api.settings import Listener
from raftkv.server.http.members import add_member
from raftkv.server.http.routes import match_route
from raftkv.server.net.addresses import Address
from raftkv.server.peers.connection import ProbeReply
from raftkv.server.peers.peer_list import ListedPeer, PeerList, parse_bare, parse_named
from raftkv.server.process import formation
from raftkv.server.process.formation import Bootstrap, Decision, Refuse, Wait, decide, form_cluster
from raftkv.storage.identity import Identity
from tests.support.waiting import until

TEXT = "n1=h1:7401,n2=h2:7401,n3=h3:7401"
N1 = ListedPeer("n1", Address("h1", 7401))
N2 = ListedPeer("n2", Address("h2", 7401))
N3 = ListedPeer("n3", Address("h3", 7401))


def peers(own: str = "n1") -> PeerList:
    return parse_named(TEXT, own)


def reply(peer: ListedPeer, **changes: object) -> ProbeReply:
    """Return the reply of a node that has no cluster and the same list."""
    number = int(peer.label[1:])
    fresh = ProbeReply(
        name=peer.label,
        member_id=number,
        cluster_id=None,
        state="uninitialised",
        peer_url=str(peer.address),
        client_url=f"http://{peer.address.host}:7400",
        peers_digest=peers().digest,
        lists_sender=None,
    )
    return msgspec.structs.replace(fresh, **changes)


def decision(
    replies: Mapping[ListedPeer, ProbeReply | None], own: ListedPeer = N1, **changes: object
) -> Decision:
    return decide(peers(own.label), reply(own, **changes), replies)


def test_first_node_bootstraps_when_all_nodes_are_empty() -> None:
    assert decision({N2: reply(N2), N3: reply(N3)}) == Bootstrap(
        (
            Member(1, "n1", "h1:7401", "http://h1:7400"),
            Member(2, "n2", "h2:7401", "http://h2:7400"),
            Member(3, "n3", "h3:7401", "http://h3:7400"),
        )
    )


def test_single_node_bootstraps_immediately() -> None:
    alone = parse_named("n1=h1:7401", "n1")
    own = reply(N1, peers_digest=alone.digest)
    assert decide(alone, own, {}) == Bootstrap((Member(1, "n1", "h1:7401", "http://h1:7400"),))


def test_duplicate_of_the_first_node_does_not_bootstrap() -> None:
    """With a copied command line, it would enlist the same peers in a second cluster."""
    everybody = {N2: reply(N2), N3: reply(N3)}
    decided = decision({N1: reply(N1, member_id=77), **everybody})
    assert isinstance(decided, Refuse)
    assert decided.reason.startswith("another node is running at this node's address h1:7401")
    for own in (reply(N1), None):  # not every network lets a node reach itself
        assert isinstance(decision({N1: own, **everybody}), Bootstrap)


@pytest.mark.parametrize("own", [N2, N3])
def test_other_nodes_never_bootstrap(own: ListedPeer) -> None:
    replies = {peer: reply(peer) for peer in (N1, N2, N3) if peer != own}
    assert decision(replies, own) == Wait("n1 (h1:7401) will bootstrap the cluster")


@pytest.mark.parametrize("silent", [[N2], [N3], [N2, N3]])
def test_waits_for_silent_peers_and_names_them(silent: list[ListedPeer]) -> None:
    replies = {peer: None if peer in silent else reply(peer) for peer in (N2, N3)}
    names = ", ".join(peer.describe() for peer in silent)
    assert decision(replies) == Wait(f"no reply yet from {names}")


def test_first_node_that_lost_its_disk_does_not_bootstrap_again() -> None:
    """Its peers know the cluster it was a member of under another id."""
    known = reply(N2, cluster_id="c1", lists_sender=False)
    for third in (None, reply(N3), reply(N3, cluster_id="c1", lists_sender=False)):
        decided = decision({N2: known, N3: third})
        assert isinstance(decided, Refuse)
        assert "c1" in decided.reason
        assert "does not list this node (0000000000000001)" in decided.reason
        # The advice must name a route that exists.
        assert "POST /v1/cluster/members" in decided.reason
        everywhere = Listener.CLIENT | Listener.ADMIN
        assert match_route("POST", "/v1/cluster/members", everywhere)[0].handler is add_member


@pytest.mark.parametrize("lists_sender", [True, None])
def test_a_cluster_that_may_list_this_node_is_waited_for(lists_sender: bool | None) -> None:
    known = reply(N2, cluster_id="c1", lists_sender=lists_sender)
    assert decision({N2: known, N3: reply(N3)}) == Wait(
        "n2 (h2:7401) has a cluster and will contact this node"
    )


def test_another_list_is_refused() -> None:
    other = reply(N2, peers_digest="other")
    assert decision({N2: other, N3: None}) == Refuse(
        "n2 (h2:7401) was started with a different --peers list; give all nodes the same list"
    )
    none = decision({N2: reply(N2), N3: reply(N3, peers_digest=None)})
    assert isinstance(none, Refuse)
    assert "without --peers" in none.reason


def test_swapped_addresses_are_refused() -> None:
    crossed = {N2: reply(N3, name="n3"), N3: reply(N2, name="n2")}
    assert decision(crossed) == Refuse("the node at h2:7401 is n3, not n2")


def test_one_node_under_two_addresses_is_refused() -> None:
    twice = decision({N2: reply(N1), N3: reply(N3)})
    assert isinstance(twice, Refuse)
    assert "n1 (h1:7401) and n2 (h2:7401) are the same node" in twice.reason


def test_bare_nodes_with_one_name_are_refused() -> None:
    bare = parse_bare("h2:7401", Address("h1", 7401))
    own = reply(N1, name="host", peers_digest=bare.digest)
    other = reply(N2, name="host", peers_digest=bare.digest)
    decided = decide(bare, own, {bare.others[0]: other})
    assert isinstance(decided, Refuse)
    assert "same name host; give each its own --id" in decided.reason


def test_bare_lists_agree_when_each_node_omits_itself() -> None:
    first = parse_bare("h2:7401,h3:7401", Address("h1", 7401))
    second = parse_bare("h1:7401, h3:7401", Address("h2", 7401))
    third = parse_bare("h3:7401,h1:7401,h2:7401", Address("h3", 7401))
    assert first.digest == second.digest == third.digest
    assert [each.founder.label for each in (first, second, third)] == ["h1:7401"] * 3
    assert first.digest != parse_bare("h2:7401", Address("h1", 7401)).digest


def test_list_order_is_irrelevant() -> None:
    again = parse_named("n3=h3:7401, n1=h1:7401 ,n2=h2:7401", "n2")
    assert again.digest == peers().digest
    assert again.founder == N1


# ---- the loop -------------------------------------------------------------------------------


class FormingNode:
    """Accepts bootstrap requests, optionally failing the first ones."""

    def __init__(self, failures: int = 0) -> None:
        self.identity = Identity(1)
        self.calls: list[tuple[str, tuple[Member, ...]]] = []
        self._failures = failures

    @property
    def view(self):
        return self

    def next_id(self) -> int:
        return len(self.calls) + 1

    async def ask(self, request: BootstrapRequest) -> Bootstrapped | Failure:
        self.calls.append((request.cluster_id, request.members))
        if len(self.calls) <= self._failures:
            return Failure(FailureCode.UNINITIALISED, "the node is starting")
        self.identity = Identity(1, request.cluster_id)
        return Bootstrapped(request.cluster_id, repeated=False)


class Network:
    """The peers' replies, which the test changes over time."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.replies: dict[str, ProbeReply] = {}
        self.rounds = 0
        monkeypatch.setattr(formation, "probe", self._probe)

    async def _probe(self, peer_url: str, sender: int, _tls: object) -> ProbeReply:
        assert sender == 1
        self.rounds += peer_url.startswith("h2")
        if peer_url not in self.replies:
            raise ConnectionRefusedError
        return self.replies[peer_url]


def run(node: FormingNode, own: PeerList | None = None) -> asyncio.Task[None]:
    return asyncio.ensure_future(
        form_cluster(
            node, lambda _: reply(N1), own or peers(), random.Random(7), interval_seconds=0.001
        )
    )


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Network:
    return Network(monkeypatch)


async def test_cluster_is_bootstrapped_once_when_the_last_peer_starts(
    network: Network, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    node = FormingNode()
    forming = run(node)
    network.replies["h2:7401"] = reply(N2)
    await until(lambda: network.rounds > 5, what="some rounds")
    assert node.calls == []
    waits = [text for text in caplog.messages if "no reply yet from n3" in text]
    assert len(waits) == 1, "an unchanged reason is not logged again every round"
    network.replies["h3:7401"] = reply(N3)
    await forming
    [(cluster_id, members)] = node.calls
    assert [member.id for member in members] == [1, 2, 3]
    assert len(cluster_id) == 32
    assert int(cluster_id, 16)


async def test_node_also_probes_its_own_address(network: Network) -> None:
    network.replies = {f"h{n}:7401": reply(peer) for n, peer in ((2, N2), (3, N3))}
    network.replies["h1:7401"] = reply(N1, member_id=77)
    node = FormingNode()
    forming = run(node)
    await until(lambda: network.rounds > 5, what="some rounds")
    assert node.calls == []
    network.replies["h1:7401"] = reply(N1)
    await forming
    assert len(node.calls) == 1


async def test_failed_bootstrap_is_retried_with_the_same_cluster_id(
    network: Network,
) -> None:
    network.replies = {"h2:7401": reply(N2), "h3:7401": reply(N3)}
    node = FormingNode(failures=2)
    await run(node)
    assert len(node.calls) == 3
    assert len(set(node.calls)) == 1


async def test_conflict_is_logged_once_and_ends_with_its_cause(
    network: Network, caplog: pytest.LogCaptureFixture
) -> None:
    network.replies = {"h2:7401": reply(N2, peers_digest="old"), "h3:7401": reply(N3)}
    node = FormingNode()
    forming = run(node)
    await until(lambda: network.rounds > 5, what="some rounds")
    [record] = caplog.records
    assert record.levelno == logging.ERROR
    assert "--peers" in record.getMessage()
    network.replies["h2:7401"] = reply(N2)
    await forming
    assert len(node.calls) == 1


async def test_forming_ends_when_the_node_is_adopted(network: Network) -> None:
    node = FormingNode()
    forming = run(node)
    await until(lambda: network.rounds > 2, what="some rounds")
    node.identity = Identity(1, "c1")
    await forming
    assert node.calls == []
