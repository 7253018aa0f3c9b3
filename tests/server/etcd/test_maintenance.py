"""The Maintenance and Health services."""

import asyncio
import hashlib

import pytest

from raftkv.kv.outcomes import Written
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.api.service import Service
from raftkv.server.etcd import rpc_pb2 as rpc
from raftkv.server.problems import DEADLINE, Refused
from tests.server.auth.support import two_tokens
from tests.server.etcd.client import RpcError, etcd
from tests.server.http.fake_driver import LEADER_ID, NODE_ID
from tests.support.waiting import until


async def test_status_and_alarm(client):
    response = await client.call("Maintenance/Status", rpc.StatusRequest())
    assert (response.version, response.leader, response.raftTerm, response.isLearner) == (
        "3.7.0",
        NODE_ID,
        7,
        False,
    )
    assert list(response.errors) == []
    assert 0 < response.dbSizeInUse <= response.dbSize
    assert client.driver.revision == 0, "Status does not enable the API"
    client.driver.change(logical_bytes=5, quota_bytes=5, leader=None)
    response = await client.call("Maintenance/Status", rpc.StatusRequest())
    assert len(response.errors) == 2
    (alarm,) = (await client.call("Maintenance/Alarm", rpc.AlarmRequest())).alarms
    assert (alarm.memberID, alarm.alarm) == (NODE_ID, rpc.NOSPACE)


async def test_status_reports_the_size_that_the_quota_applies_to(client):
    client.driver.change(db_bytes=1_150_000, logical_bytes=610_000, quota_bytes=1_000_000)
    response = await client.call("Maintenance/Status", rpc.StatusRequest())
    assert (response.dbSize, response.dbSizeQuota) == (610_000, 1_000_000)


async def test_move_leader_needs_the_leader_and_a_voter(client):
    await client.call("Maintenance/MoveLeader", rpc.MoveLeaderRequest(targetID=LEADER_ID))
    assert client.driver.transfers == [LEADER_ID]
    with pytest.raises(RpcError, match="bad leader transferee"):
        await client.call("Maintenance/MoveLeader", rpc.MoveLeaderRequest(targetID=5))
    client.driver.change(leader=LEADER_ID)
    with pytest.raises(RpcError, match="etcdserver: not leader"):
        await client.call("Maintenance/MoveLeader", rpc.MoveLeaderRequest(targetID=NODE_ID))


async def test_equal_keys_have_equal_hashes(client):
    for number in range(600):
        client.driver.apply_put(b"%d" % number)
    first = await client.call("Maintenance/HashKV", rpc.HashKVRequest())
    await client.put(b"5", b"other")
    other = await client.call("Maintenance/HashKV", rpc.HashKVRequest())
    again = await client.call("Maintenance/HashKV", rpc.HashKVRequest(revision=first.hash_revision))
    assert first.hash == again.hash != other.hash
    assert (await client.call("Maintenance/Hash", rpc.HashRequest())).hash == other.hash


async def test_health(client):
    stream = client.open("/grpc.health.v1.Health/Check", rpc.HealthCheckResponse)
    stream.send(rpc.HealthCheckRequest())
    stream.end()
    assert (await stream.next()).status == rpc.HealthCheckResponse.SERVING


async def test_file_token_works_as_a_password(client):
    request = rpc.AuthenticateRequest(name="root", password="all")
    with pytest.raises(RpcError, match="authentication is not enabled"):
        await client.call("Auth/Authenticate", request)
    async with etcd(tokens=two_tokens()) as guarded:
        assert (await guarded.call("Auth/Authenticate", request)).token == "all"
        request.password = "wrong"
        with pytest.raises(RpcError, match="authentication failed, invalid user ID or password"):
            await guarded.call("Auth/Authenticate", request)


async def test_snapshot_is_a_backup_with_etcds_checksum(client):
    stream = client.open("/etcdserverpb.Maintenance/Snapshot", rpc.SnapshotResponse)
    stream.send(rpc.SnapshotRequest())
    stream.end()
    await stream.status
    pieces = [await stream.next() for _ in range(stream.answers.qsize())]
    assert pieces[-1].remaining_bytes == 0
    data = b"".join(piece.blob for piece in pieces)
    backup = client.driver.backup_bytes
    assert data.startswith(backup)
    assert len(data) % 512 == 32
    assert data[-32:] == hashlib.sha256(data[:-32]).digest()
    assert client.driver.backups_ended == 1


@pytest.mark.parametrize("leader", [LEADER_ID, None])
@pytest.mark.parametrize("lacks_a_write", [False, True])
async def test_snapshot_of_a_member_that_cannot_catch_up(
    client, monkeypatch, leader, lacks_a_write
):
    async def barrier(*_):
        client.driver.change(leader=leader)
        raise Refused(DEADLINE, "lagging")

    await client.get(b"k")
    if lacks_a_write:
        client.driver.outcomes.append(Written(2, 1))
    await client.put(b"k")
    monkeypatch.setattr(Service, "barrier", barrier)
    stream = client.open("/etcdserverpb.Maintenance/Snapshot", rpc.SnapshotResponse)
    stream.send(rpc.SnapshotRequest())
    stream.end()
    if leader and lacks_a_write:
        with pytest.raises(RpcError, match="timed out"):
            await stream.next()
    else:
        assert (await stream.next()).blob


async def test_health_of_an_unknown_service(client):
    stream = client.open("/grpc.health.v1.Health/Check", rpc.HealthCheckResponse)
    stream.send(rpc.HealthCheckRequest(service="other"))
    stream.end()
    with pytest.raises(RpcError, match="unknown service"):
        await stream.next()


async def test_physical_compaction_waits_until_the_space_is_freed(client):
    await client.put(b"k")
    client.driver.is_swept = False
    request = rpc.CompactionRequest(revision=2, physical=True)
    compacting = asyncio.ensure_future(client.call("KV/Compact", request))
    await until(lambda: client.driver.store.compacted_revision == 2)
    await client.get(b"k")
    assert not compacting.done()
    client.driver.is_swept = True
    await compacting


async def alarms(client, action="GET", **fields) -> list[int]:
    response = await client.call("Maintenance/Alarm", rpc.AlarmRequest(action=action, **fields))
    return [alarm.memberID for alarm in response.alarms]


async def test_alarms_are_raised_listed_and_cleared(client):
    for member in (7, 0):
        assert await alarms(client, "ACTIVATE", memberID=member, alarm="NOSPACE") == [member]
    assert await alarms(client) == list(client.driver.store.alarms) == [0, 7]
    assert await alarms(client, alarm="CORRUPT") == []
    for cleared in ([7], []):
        assert await alarms(client, "DEACTIVATE", memberID=7, alarm="NOSPACE") == cleared
    assert await alarms(client) == [0]
    with pytest.raises(RpcError, match="NOSPACE"):
        await alarms(client, "ACTIVATE", alarm="CORRUPT")


async def test_a_full_store_shows_as_an_alarm_until_space_is_freed(client):
    client.driver.change(logical_bytes=100, quota_bytes=100)
    client.driver.outcomes.append(Failure(FailureCode.QUOTA, "full"))
    with pytest.raises(RpcError, match="database space exceeded"):
        await client.put(b"k")
    assert await alarms(client) == [NODE_ID]
    client.driver.change(logical_bytes=50)
    assert await alarms(client) == []


async def test_health_watch_reports_changes(client):
    stream = client.open("/grpc.health.v1.Health/Watch", rpc.HealthCheckResponse)
    stream.send(rpc.HealthCheckRequest())
    stream.end()
    assert (await stream.next()).status == rpc.HealthCheckResponse.SERVING
    client.driver.change(leader=None)
    assert (await stream.next()).status == rpc.HealthCheckResponse.NOT_SERVING


@pytest.mark.parametrize(
    ("method", "message"),
    [
        ("Status", rpc.StatusRequest()),
        ("Alarm", rpc.AlarmRequest()),
        ("Defragment", rpc.DefragmentRequest()),
    ],
)
async def test_the_header_includes_a_write_that_is_not_applied_yet(client, method, message):
    client.driver.outcomes.append(Written(revision=9, version=1))
    await client.put(b"k")
    assert client.driver.revision < 9
    assert (await client.call(f"Maintenance/{method}", message)).header.revision == 9
