"""What a client remembers holds for one cluster, and for a limited time."""

import asyncio
import pickle
import queue
from contextlib import suppress

import pytest

from raftkv.client import (
    ConditionFailedError,
    Fence,
    LeaseLostError,
    LockLostError,
    NotFoundError,
    RequestFailedError,
    SyncClient,
    op,
)
from raftkv.client.runtime import clock
from tests.client.support import lock_tokens, renew_often
from tests.support.http_relay import Fault
from tests.support.waiting import until_sync


@pytest.fixture
def connect(node):
    clients = []

    def make(**options):
        clients.append(SyncClient(node.url, timeout_seconds=60, prefer_leader=False, **options))
        return clients[-1]

    yield make
    for client in clients:
        client.close()


@pytest.mark.parametrize("is_same_client", [False, True])
def test_earlier_holder_cannot_use_the_same_token(node, connect, is_same_client):
    client = connect()
    other = client if is_same_client else connect()
    old, new = client.lock("jobs", 600), other.lock("jobs", 600)
    old.acquire()
    node.restart_empty()
    with new:
        assert old.token == new.token
        for fence in (old.fence, pickle.loads(pickle.dumps(old.fence))):
            with pytest.raises(ConditionFailedError, match="another cluster") as refused:
                other.put("k", "old", fence=fence)
            assert refused.value.code == "lock_lost"
        with pytest.raises(LockLostError):
            old.release()
        client.put("k", "new", fence=new.fence)
    assert node.get("k") == b"new"


def test_earlier_holders_learn_of_the_loss_at_the_next_renewal(node, connect, monkeypatch):
    renew_often(monkeypatch)
    client, terms = connect(), queue.SimpleQueue()

    def lead(term):
        terms.put(term)
        term.wait()

    with (
        suppress(LeaseLostError),
        client.lock("jobs", 600) as lock,
        client.lease(600) as lease,
        client.election("leader").campaign(lead, ttl_seconds=600),
    ):
        term = terms.get(timeout=60)
        node.relay.faults = lambda _: Fault(before=True)
        node.restart_empty()
        with SyncClient(node.direct_url, timeout_seconds=60) as other:
            granted = [
                other.acquire_lock("jobs", 600, owner="other").token,
                other.grant_lease(600).id,
                other.acquire_lock("leader", 600, owner="other").token,
            ]
        assert granted == [lock.token, lease.id, term.token]
        node.relay.faults = lambda _: None
        assert (lock.lost.wait(60), lease.lost.wait(60), term.wait(60)) == (True, True, True)
    assert len(node.json("GET", "/v1/leases")["leases"]) == 3
    assert node.get("leader") is None


def test_manual_calls_use_only_their_own_grants(node, connect):
    client, other = connect(), connect()
    token, lease = client.acquire_lock("jobs", 600, owner="me").token, client.grant_lease(600).id
    node.restart_empty()
    assert other.acquire_lock("jobs", 600, owner="other").token == token
    assert other.grant_lease(600).id == lease
    for call in (
        lambda: client.put("k", "", fence=Fence("jobs", token)),
        lambda: client.keep_lock_alive("jobs", token),
        lambda: client.release_lock("jobs", token),
    ):
        with pytest.raises(ConditionFailedError):
            call()
    for call in (
        lambda: client.put("k", "", lease=lease),
        lambda: client.txn().then(op.put("k", "", lease=lease)).commit(),
        lambda: client.keep_lease_alive(lease),
        lambda: client.revoke_lease(lease),
    ):
        with pytest.raises(NotFoundError):
            call()
    assert (node.get("k"), lock_tokens(node)) == (None, {"jobs": token})
    client.put("k", "", lease=lease)  # having given up its own, it means that of the new cluster


def test_fence_compares_by_name_and_token(connect):
    with connect().lock("jobs") as lock:
        plain = Fence("jobs", lock.token)
        assert lock.fence.epoch
        assert (lock.fence == plain, lock.fence != plain) == (True, False)
        assert {lock.fence} == {plain}


def test_reads_and_caches_follow_the_new_cluster(node, connect):
    client = connect(read_your_writes=True)
    for number in range(5):
        client.put("old", str(number))
    pinned = connect(cluster_id=client.status()["cluster_id"], read_your_writes=True)
    assert pinned.get("old")
    with client.cache("") as cache:
        node.restart_empty()
        revision = node.put("new", "")
        assert (client.get("old", consistency="local"), client.revision) == (None, revision)
        until_sync(lambda: [item.key for item in cache.items()] == [b"new"])
    with pytest.raises(RequestFailedError) as refused:
        pinned.get("new")
    assert refused.value.status == 421


async def test_time_asleep_counts(client, monkeypatch):
    async with client.cache("") as cache:
        with pytest.raises(LockLostError, match="paused"):  # noqa: PT012
            async with client.lock("jobs", 600) as lock:
                awake, slept = clock.elapsed, []
                for module in ("runtime.clock", "cache"):
                    monkeypatch.setattr(
                        f"raftkv.client.{module}.elapsed", lambda: awake() + sum(slept)
                    )
                slept.append(500)
                assert not lock.is_lost
                slept.append(100)
                assert (lock.is_lost, cache.state) == (True, "stale")
                await asyncio.Event().wait()  # canceled long before the next renewal is due


def test_lease_survives_a_restore(node, connect, tmp_path):
    client = connect(read_your_writes=True)
    lease = client.grant_lease(600).id
    with client.backup() as backup:
        (tmp_path / "backup").write_bytes(b"".join(backup))
    epoch = client._inner._grants.find(lease).epoch
    node.restart_empty(restoring=tmp_path / "backup")
    client.put("k", "", lease=lease)
    assert client.keep_lease_alive(lease).id == client.get("k").lease == lease
    assert client._inner._transport.context.position[0] not in ("", epoch)
