"""The Cluster service."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from raftkv.node.messages import Failure, FailureCode
from raftkv.raft.configuration import (
    AddLearner,
    PromoteLearner,
    RemoveMember,
    ReserveMember,
    UpdateMember,
)
from raftkv.raft.messages import Member, Reservation
from raftkv.server.api.settings import ApiSettings
from raftkv.server.config.flags import Flags
from raftkv.server.etcd import members
from raftkv.server.etcd import rpc_pb2 as rpc
from raftkv.server.peers.connection import ProbeReply
from tests.server.etcd.client import RpcError, etcd
from tests.server.http.fake_driver import CLUSTER, LEADER_ID, NODE_ID, FakeDriver

EMPTY = ProbeReply("n4", 4, None, "uninitialised", "n4:7401", "http://n4:7400", None, None)
ADD = rpc.MemberAddRequest(peerURLs=["http://n5:7401"])
REMOVE = rpc.MemberRemoveRequest(ID=LEADER_ID)


@pytest.fixture(autouse=True)
def _retry_without_waiting(monkeypatch):
    monkeypatch.setattr(members, "_RETRY_SECONDS", 0)


@pytest.fixture
def nodes(monkeypatch):
    """The fake nodes that a probe finds, by address."""
    there: dict[str, ProbeReply] = {"n4:7401": EMPTY}

    async def probe(address, _sender, _tls):
        if address not in there:
            raise ConnectionRefusedError("refused")
        return there[address]

    monkeypatch.setattr(members, "probe", probe)
    return there


async def test_members_are_listed(client):
    listed = await client.call("Cluster/MemberList", rpc.MemberListRequest(linearizable=True))
    assert [member.ID for member in listed.members] == [NODE_ID, LEADER_ID]
    assert listed.members[0].clientURLs == ["http://n1:7400"]
    assert listed.members[0].peerURLs == ["http://n1:7401"]


@pytest.mark.parametrize("is_learner", [True, False])
async def test_an_empty_node_is_added_by_its_address(client, nodes, is_learner):
    request = rpc.MemberAddRequest(peerURLs=["http://n4:7401"], isLearner=is_learner)
    await client.call("Cluster/MemberAdd", request)
    member = Member(4, "n4", "n4:7401", "http://n4:7400")
    assert client.driver.changes == [
        (AddLearner(member, promote_when_caught_up=not is_learner), None)
    ]


@pytest.mark.parametrize(
    ("urls", "text"),
    [
        ([], "given member URLs are invalid"),
        (["http://a:1", "b:1"], "given member URLs are invalid"),
        (["mailto://a:1"], "given member URLs are invalid"),
        (["http://a:1/path"], "given member URLs are invalid"),
        (["http://n4:port"], "given member URLs are invalid"),
        (["n4"], "given member URLs are invalid"),
        (["http://n1:7401"], "Peer URLs already exists"),
        (["http://n6:7401"], "cluster other"),
    ],
)
async def test_invalid_additions_are_rejected(client, nodes, urls, text):
    nodes["n6:7401"] = ProbeReply("n6", 6, "other", "running", "n6:7401", "", None, None)
    with pytest.raises(RpcError) as refused:
        await client.call("Cluster/MemberAdd", rpc.MemberAddRequest(peerURLs=urls))
    assert refused.value.text.startswith("etcdserver: ")
    assert refused.value.text.endswith(text)
    assert client.driver.changes == []


async def test_learners_are_promoted_and_members_removed(client):
    await client.call("Cluster/MemberPromote", rpc.MemberPromoteRequest(ID=7))
    await client.call("Cluster/MemberRemove", rpc.MemberRemoveRequest(ID=8))
    assert client.driver.changes == [(PromoteLearner(7), None), (RemoveMember(8), None)]


@pytest.mark.parametrize(
    ("reason", "code", "text"),
    [
        ("unknown_member", 5, "member not found"),
        ("not_a_learner", 9, "can only promote a learner member"),
        (
            "learner_lags",
            9,
            "can only promote a learner member which is in sync with leader",
        ),
        ("change_in_progress", 9, "because"),
    ],
)
async def test_refused_change_has_etcds_error(client, reason, code, text):
    client.driver.failure = Failure(FailureCode.REFUSED, "because", reason)
    with pytest.raises(RpcError) as refused:
        await client.call("Cluster/MemberPromote", rpc.MemberPromoteRequest(ID=7))
    assert (refused.value.code, refused.value.text) == (code, f"etcdserver: {text}")


async def test_update_changes_the_peer_address(client):
    request = rpc.MemberUpdateRequest(ID=LEADER_ID, peerURLs=["http://moved:7401"])
    await client.call("Cluster/MemberUpdate", request)
    assert client.driver.changes == [(UpdateMember(LEADER_ID, "moved:7401"), None)]
    request.peerURLs[0] = "http://n1:7401"
    with pytest.raises(RpcError, match="Peer URLs already exists"):
        await client.call("Cluster/MemberUpdate", request)
    assert len(client.driver.changes) == 1


async def test_a_node_that_has_not_started_gets_a_reserved_id(client, nodes):
    request = rpc.MemberAddRequest(peerURLs=["https://[::1]:7401", "http://n5:7401"])
    await client.call("Cluster/MemberAdd", request)
    ((change, _),) = client.driver.changes
    assert change == ReserveMember(Reservation(change.reservation.id, "[::1]:7401", True))


async def test_the_address_of_a_removed_member_that_still_runs_can_be_added(client, nodes):
    own = client.driver.members.cluster_id
    nodes["n5:7401"] = ProbeReply("n5", 5, own, "running", "n5:7401", "", None, None)
    nodes["alias:7401"] = ProbeReply("n1", NODE_ID, own, "running", "n1:7401", "", None, None)
    await client.call("Cluster/MemberAdd", rpc.MemberAddRequest(peerURLs=["http://n5:7401"]))
    with pytest.raises(RpcError, match="Peer URLs already exists"):
        await client.call("Cluster/MemberAdd", rpc.MemberAddRequest(peerURLs=["http://alias:7401"]))
    assert [type(change) for change, _ in client.driver.changes] == [ReserveMember]


@pytest.mark.parametrize(
    ("method", "message", "reason", "text"),
    [
        ("Add", ADD, "would_lose_quorum", "unhealthy cluster"),
        ("Add", ADD, "too_many_members", "too many learner members in cluster"),
        ("Remove", REMOVE, "would_lose_quorum", "unhealthy cluster"),
    ],
)
async def test_unsafe_change_has_etcds_error(client, nodes, *, method, message, reason, text):
    client.driver.failure = Failure(FailureCode.REFUSED, "because", reason)
    with pytest.raises(RpcError, match=text):
        await client.call(f"Cluster/Member{method}", message)


@pytest.mark.parametrize(("method", "message"), [("Add", ADD), ("Remove", REMOVE)])
@pytest.mark.parametrize("connected_seconds", [4, 6])
async def test_strict_check_needs_a_steady_quorum(nodes, method, message, connected_seconds):
    driver = FakeDriver(members=replace(CLUSTER, voters=(NODE_ID, LEADER_ID)))
    driver.transport = SimpleNamespace(
        tls=None, connected=lambda seconds=0: {LEADER_ID} if seconds <= connected_seconds else set()
    )
    async with etcd(
        driver, settings=ApiSettings("n1", Flags(strict_reconfig_check=True))
    ) as client:
        if connected_seconds > 5:
            await client.call(f"Cluster/Member{method}", message)
        else:
            with pytest.raises(RpcError, match="unhealthy cluster"):
                await client.call(f"Cluster/Member{method}", message)
    assert len(driver.changes) == (connected_seconds > 5)
