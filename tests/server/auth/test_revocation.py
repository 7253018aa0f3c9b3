"""Waits and streams end with the caller's rights, and responses reveal only what it may read."""

import asyncio
import json

import pytest

from raftkv.kv.commands import ChangeUsers, Put, RevokeLease, encode_command
from raftkv.kv.users import Permission
from raftkv.node.messages import FailureCode
from raftkv.server.api.settings import ADMIN, CLIENT
from raftkv.server.auth.access import Caller, WriteKey, prefix_to_revoke
from raftkv.server.auth.callers import Callers
from raftkv.server.etcd import rpc_pb2 as rpc
from raftkv.server.problems import Refused
from tests.server.auth.protected_node import ENABLE, KEY, node, reset, token_of
from tests.server.etcd.client import RpcError
from tests.server.http.fake_driver import FakeDriver
from tests.support.waiting import until

REVOCATIONS = pytest.mark.parametrize(
    "change",
    [ChangeUsers(2, True, {"writer": None}), ChangeUsers(2, True, {}, {"writer": ()})],
    ids=["user deleted", "permission revoked"],
)
WRITER = token_of("writer")


@pytest.fixture
async def cluster():
    async with node(CLIENT | ADMIN) as (served, client):
        reset(served.driver, ENABLE)
        yield served, client


def revoke(driver, change) -> None:
    """Revoke the rights, and write a secret in the same entry."""
    secrets = Put(KEY, b"secret"), Put(b"app/key/7", b"secret")
    driver.apply(*map(encode_command, (change, *secrets)))


@REVOCATIONS
@pytest.mark.parametrize(
    ("path", "request_", "response_type"),
    [
        (
            "/etcdserverpb.Watch/Watch",
            rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=KEY)),
            rpc.WatchResponse,
        ),
        ("/v3electionpb.Election/Observe", rpc.LeaderRequest(name=KEY), rpc.LeaderResponse),
    ],
    ids=["watch", "observe"],
)
async def test_grpc_stream_ends_before_the_next_change(
    cluster, change, path, request_, response_type
):
    served, client = cluster
    stream = client.open(path, response_type, token=WRITER)
    stream.send(request_)
    await stream.next()
    revoke(served.driver, change)
    if change.roles and response_type is rpc.WatchResponse:
        response = await stream.next()
        assert (response.canceled, len(response.events)) == (True, 0)
        assert response.cancel_reason.endswith("permission denied")
        return
    with pytest.raises(RpcError) as refused:
        await stream.next()
    assert refused.value.code == (7 if change.roles else 14)


@REVOCATIONS
async def test_keepalive_stream_ends(cluster, change):
    served, client = cluster
    path, request = "/etcdserverpb.Lease/LeaseKeepAlive", rpc.LeaseKeepAliveRequest(ID=7)
    stream = client.open(path, rpc.LeaseKeepAliveResponse, token=WRITER)
    stream.send(request)
    assert (await stream.next()).TTL == 30
    stream.send(request)
    served.driver.apply(encode_command(change))
    with pytest.raises(RpcError) as refused:
        await stream.next()
    assert refused.value.code == (7 if change.roles else 14)


@REVOCATIONS
async def test_etcd_lock_waiter_leaves_the_queue(cluster, change):
    served, client = cluster
    stream = client.open("/v3lockpb.Lock/Lock", rpc.LockResponse, token=WRITER)
    keys = set(served.driver.items)
    stream.send(rpc.LockRequest(name=KEY))
    stream.end()
    await until(lambda: served.watches.count)
    assert set(served.driver.items) > keys
    revoke(served.driver, change)
    with pytest.raises(RpcError) as refused:
        await stream.next()
    assert refused.value.code in (7, 16)
    # The client may call again at once, and must not find the key that is about to be deleted.
    assert set(served.driver.items) == keys


@REVOCATIONS
async def test_http_watch_ends_before_the_next_change(cluster, change):
    served, _ = cluster
    async with served.connect() as raw:
        head = f"Host: localhost\r\nConnection: close\r\nAuthorization: {WRITER}"
        raw.send(f"GET /v1/watch?prefix=app/ HTTP/1.1\r\n{head}\r\n\r\n".encode())
        assert (await raw.answer()).status == 200
        await until(lambda: served.watches.count)
        revoke(served.driver, change)
        assert b"secret" not in await raw.until_closed()


@REVOCATIONS
@pytest.mark.parametrize(
    ("method", "target", "body"),
    [
        ("GET", "/v1/kv/app/key?after=101&wait=60s", None),
        ("POST", "/v1/locks/app%2Fkey", b'{"ttl": "30s", "wait": "60s"}'),
    ],
    ids=["long poll", "lock"],
)
async def test_http_wait_is_cancelled(cluster, change, method, target, body):
    served, _ = cluster
    driver = served.driver
    driver.gate = asyncio.Event()
    waiting = asyncio.create_task(
        served.ask(method, target, body=body, headers={"Authorization": WRITER})
    )
    await until(lambda: driver.waiting)
    revoke(driver, change)
    await until(lambda: driver.cancelled)
    driver.gate.set()
    assert (await waiting).status in (401, 403)


@pytest.mark.parametrize(
    ("method", "target", "headers", "body"),
    [
        ("POST", "/v1/kv/app/key?op=increment&by=0", {}, None),
        ("POST", "/v1/kv/app/key?op=append", {}, "x"),
        ("PUT", "/v1/kv/app/key?prev=true", {}, "x"),
        ("PUT", "/v1/kv/app/key", {"If-Match": '"1"'}, "x"),
        ("DELETE", "/v1/kv/app/key", {"If-Match": "*"}, None),
        ("POST", "/v1/kv/app/key?op=increment", {"Idempotency-Key": "used"}, None),
        ("POST", "/v1/txn", {}, {"failure": [{"op": "increment", "key": "app/key"}]}),
    ],
)
async def test_write_only_user_learns_nothing_about_a_value(cluster, method, target, headers, body):
    served, _ = cluster
    encoded = None if body is None else json.dumps(body).encode()
    for caller, is_refused in (("writer", False), ("write-only", True)):
        given = headers | {"Authorization": token_of(caller)}
        response = await served.ask(method, target, body=encoded, headers=given)
        assert (response.status == 403) is is_refused


async def test_lease_of_a_lock_is_listed_only_for_who_may_read_its_name(cluster):
    served, _ = cluster
    for caller, count in (("reader", 3), ("user without roles", 1)):
        headers = {"Authorization": token_of(caller)}
        listed = await served.ask("GET", "/v1/leases", headers=headers)
        assert len(listed.json()["leases"]) == count


@pytest.mark.parametrize("permissions", [(), (Permission(b"a", b"c", True, True),)])
def test_key_attached_during_a_revocation_is_protected(permissions):
    driver = FakeDriver()
    reset(driver, ENABLE, ChangeUsers(2, True, {}, {"writer": permissions}))
    callers, caller = Callers(), Caller()
    callers.set_users(driver.users)
    callers.attach(caller, [WRITER], None, is_local=True)
    revocation = RevokeLease(102, prefix_to_revoke(caller, ()))
    driver.apply(encode_command(Put(b"foreign", b"", None, 102)), encode_command(revocation))
    assert b"foreign" in driver.items


@pytest.mark.parametrize(("name", "status"), [("writer", 200), ("reader", 403)])
async def test_fast_path_authorizes_a_certificate_once_users_are_enabled(
    cluster, monkeypatch, name, status
):
    served, _ = cluster
    monkeypatch.setattr("raftkv.server.http.fast.connection.common_name", lambda _: name)
    reset(served.driver)
    served.driver.unapplied = ENABLE
    assert (await served.ask("PUT", "/v1/kv/app/key", body=b"2")).status == status


def test_node_checks_a_request_again_if_the_users_changed_or_it_was_denied():
    driver, callers = FakeDriver(), Callers()
    reset(driver, ENABLE)
    callers.set_users(before := driver.users)
    allowed, denied = Caller(), Caller()
    for caller in allowed, denied:
        callers.attach(caller, [WRITER], None, is_local=True)
    allowed.must_be_allowed(WriteKey(b"app/key"))
    with pytest.raises(Refused):
        denied.must_be_allowed(WriteKey(b"foreign"))
    assert allowed.authorize(before) is None
    assert denied.authorize(before).code is FailureCode.FORBIDDEN
    reset(driver, ENABLE, ChangeUsers(2, True, {}, {"writer": ()}))
    assert allowed.authorize(driver.users).code is FailureCode.FORBIDDEN
