"""Management and enforcement of etcd's users, roles and permissions."""

import base64
import json
from functools import partial

import bcrypt
import pytest

from raftkv.kv.commands import ChangeUsers
from raftkv.server.etcd import rpc_pb2 as rpc
from raftkv.server.etcd.rpc_pb2 import Permission
from raftkv.server.grpc.call import Code
from tests.server.auth.support import two_tokens
from tests.server.etcd.client import RpcError, etcd
from tests.server.etcd.support import add_user, auth, enable, log_in
from tests.server.http.fake_driver import FakeDriver, store_at

WRONG = "authentication failed, invalid user ID or password"


async def add_role(client, name: str, *permissions: tuple[int, bytes, bytes]) -> None:
    await auth(client, "RoleAdd", rpc.AuthRoleAddRequest(name=name))
    for kind, key, end in permissions:
        given = Permission(permType=kind, key=key, range_end=end)
        request = rpc.AuthRoleGrantPermissionRequest(name=name, perm=given)
        await auth(client, "RoleGrantPermission", request)


async def is_refused(call, text: str) -> None:
    with pytest.raises(RpcError) as refused:
        await call
    assert refused.value.text == f"etcdserver: {text}"


async def test_permissions_are_enforced(client):
    await client.put(b"other")
    await add_role(
        client,
        "r",
        (Permission.READWRITE, b"a", b"b"),
        (Permission.READ, b"b", b"c"),
        (Permission.WRITE, b"blind", b""),
        (Permission.WRITE, b"x", b""),
    )
    await add_user(client, "ann", "pw", "r")
    await enable(client)
    token = await log_in(client, "ann", "pw")
    await client.put(b"a1", b"v", token=token)
    await client.put(b"x", b"v", token=token)
    await client.put(b"blind", b"v", token=token)
    assert (await client.get(b"a", b"c", token=token)).count == 2, "two ranges that touch"
    denied = "permission denied"
    await is_refused(client.put(b"b1", token=token), denied)
    await is_refused(client.get(b"x", token=token), denied)
    await is_refused(client.put(b"x", prev_kv=True, token=token), denied)
    await is_refused(client.get(b"a", b"d", token=token), denied)
    await is_refused(client.get(b"a", b"\0", token=token), denied)
    await is_refused(client.delete(b"a", b"c", token=token), denied)
    await is_refused(client.get(b"other", token=token), denied)
    await is_refused(auth(client, "UserList", rpc.AuthUserListRequest(), token=token), denied)
    own = await auth(client, "UserGet", rpc.AuthUserGetRequest(name="ann"), token=token)
    assert list(own.roles) == ["r"]
    role = await auth(client, "RoleGet", rpc.AuthRoleGetRequest(role="r"), token=token)
    assert role.perm[0] == Permission(permType=Permission.READWRITE, key=b"a", range_end=b"b")
    lease = await client.call("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=9), token=token)
    await client.put(b"a1", lease=lease.ID, token=token)
    await client.call("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=lease.ID), token=token)
    assert (await client.get(b"a1", token=token)).count == 0


async def test_enabled_users_protect_both_protocols(client):
    root = await enable(client)
    await client.put(b"k", b"v", token=root)
    await is_refused(client.get(b"k"), "user name is empty")
    await is_refused(client.get(b"k", token="x.y"), "invalid auth token")
    await is_refused(client.get(b"k", token=root[:-3] + "abc"), "invalid auth token")
    answer = await client.served.ask("GET", "/v1/kv/k")
    assert answer.status == 401
    given = {"Authorization": f"Bearer {root}"}
    assert (await client.served.ask("GET", "/v1/kv/k", headers=given)).body == b"v"
    assert (await client.served.ask("GET", "/v1/cluster", headers=given)).status == 200
    assert (await client.served.ask("GET", "/livez")).status == 200
    body = json.dumps({"name": "root", "password": "secret"}).encode()
    answer = await client.served.ask("POST", "/v3/auth/authenticate", body=body)
    assert json.loads(answer.body)["token"] == root
    answer = await client.served.ask(
        "POST", "/v3/kv/range", body=b'{"key": "aw=="}', headers={"Authorization": root}
    )
    assert json.loads(answer.body)["count"] == "1"
    health = client.open("/grpc.health.v1.Health/Check", rpc.HealthCheckResponse)
    health.send(rpc.HealthCheckRequest())
    health.end()
    assert (await health.next()).status == rpc.HealthCheckResponse.SERVING
    await auth(client, "AuthDisable", rpc.AuthDisableRequest(), token=root)
    assert (await client.get(b"k")).count == 1


async def test_anonymous_watch_ends_when_users_are_enabled(client):
    watch = client.open("/etcdserverpb.Watch/Watch", rpc.WatchResponse)
    watch.send(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"k")))
    assert (await watch.next()).created
    await enable(client)
    with pytest.raises(RpcError, match="log in again"):
        await watch.next()


async def test_new_password_revokes_all_tokens(client):
    await add_user(client, "ann", "old", "root")
    root = await enable(client)
    old = await log_in(client, "ann", "old")
    request = rpc.AuthUserChangePasswordRequest(name="ann", password="new")
    await auth(client, "UserChangePassword", request, token=root)
    await is_refused(client.get(b"k", token=old), "invalid auth token")
    await is_refused(log_in(client, "ann", "old"), WRONG)
    await is_refused(log_in(client, "nobody", "new"), WRONG)
    await auth(
        client,
        "UserAdd",
        rpc.AuthUserAddRequest(name="bare", options=rpc.UserAddOptions(no_password=True)),
        token=root,
    )
    request.name = "bare"
    with pytest.raises(RpcError, match="no_password"):
        await auth(client, "UserChangePassword", request, token=root)
    with pytest.raises(RpcError, match="password was given for no password user"):
        await log_in(client, "bare", "new")
    new = await log_in(client, "ann", "new")
    await client.get(b"k", token=new)
    await auth(client, "UserDelete", rpc.AuthUserDeleteRequest(name="ann"), token=root)
    await is_refused(client.get(b"k", token=new), "invalid auth token")


async def test_user_and_role_management_follows_etcd(client):
    name = rpc.AuthUserAddRequest(name="ann", password="x")
    enabling = rpc.AuthEnableRequest()
    await is_refused(auth(client, "AuthEnable", enabling), "root user does not exist")
    await is_refused(log_in(client, "ann", "x"), "authentication is not enabled")
    await auth(client, "UserAdd", name)
    await is_refused(auth(client, "UserAdd", name), "user name already exists")
    await is_refused(auth(client, "UserAdd", rpc.AuthUserAddRequest()), "user name is empty")
    grant = rpc.AuthUserGrantRoleRequest(user="ann", role="r")
    await is_refused(auth(client, "UserGrantRole", grant), "role name not found")
    await add_role(client, "r", (Permission.READ, b"k", b""), (Permission.READ, b"k", b"l"))
    await is_refused(add_role(client, "r"), "role name already exists")
    await is_refused(add_role(client, "s", (Permission.READ, b"", b"")), "invalid auth management")
    await is_refused(
        add_role(client, "t", (Permission.READ, b"b", b"a")), "invalid auth management"
    )
    await auth(client, "UserGrantRole", grant)
    await auth(client, "UserGrantRole", grant)
    revoke = rpc.AuthRoleRevokePermissionRequest(role="r", key=b"k", range_end=b"l")
    await auth(client, "RoleRevokePermission", revoke)
    await is_refused(
        auth(client, "RoleRevokePermission", revoke), "permission is not granted to the role"
    )
    await auth(client, "RoleDelete", rpc.AuthRoleDeleteRequest(role="r"))
    roles = await auth(client, "UserGet", rpc.AuthUserGetRequest(name="ann"))
    assert list(roles.roles) == []
    revoke_role = rpc.AuthUserRevokeRoleRequest(name="ann", role="r")
    await is_refused(auth(client, "UserRevokeRole", revoke_role), "role is not granted to the user")
    await add_user(client, "root")
    await is_refused(auth(client, "AuthEnable", enabling), "root user does not have root role")
    given = await auth(client, "AuthStatus", rpc.AuthStatusRequest())
    assert (given.enabled, given.authRevision > 1) == (False, True)
    assert client.driver.revision == 1, "none of that is a change of keys"
    listed = await auth(client, "RoleList", rpc.AuthRoleListRequest())
    assert list(listed.roles) == ["s", "t"]


async def test_file_tokens_stay_valid_when_users_are_enabled():
    async with etcd(FakeDriver(store=store_at(0)), tokens=two_tokens()) as client:
        request = rpc.AuthUserAddRequest(name="root", password="secret")
        await is_refused(auth(client, "UserAdd", request), "invalid auth token")
        await is_refused(auth(client, "UserAdd", request, token="some"), "permission denied")
        await auth(client, "UserAdd", request, token="all")
        grant = rpc.AuthUserGrantRoleRequest(user="root", role="root")
        await auth(client, "UserGrantRole", grant, token="all")
        await auth(client, "AuthEnable", rpc.AuthEnableRequest(), token="all")
        for token in ("all", await log_in(client, "root", "secret")):
            await client.put(b"k", token=token)
        assert await log_in(client, "whoever", "all") == "all"


def hashed(password: bytes, cost: int = 4) -> str:
    return base64.b64encode(bcrypt.hashpw(password, bcrypt.gensalt(cost, b"2a"))).decode()


async def test_hashed_password_is_honoured(client):
    await auth(client, "UserAdd", rpc.AuthUserAddRequest(name="ann", hashedPassword=hashed(b"one")))
    root = await enable(client)
    await log_in(client, "ann", "one")
    change = rpc.AuthUserChangePasswordRequest(name="ann", hashedPassword=hashed(b"x" * 72))
    await auth(client, "UserChangePassword", change, token=root)
    token = await log_in(client, "ann", "x" * 80)  # bcrypt ignores all but 72 bytes
    await auth(client, "UserGet", rpc.AuthUserGetRequest(name="ann"), token=token)
    for wrong in ("", "one", "\0", change.hashedPassword, root):
        await is_refused(log_in(client, "ann", wrong), WRONG)


async def test_change_without_any_password_blocks_the_login(client):
    await add_user(client, "ann", "one")
    await auth(client, "UserChangePassword", rpc.AuthUserChangePasswordRequest(name="ann"))
    root = await enable(client)
    for wrong in ("", "one"):
        await is_refused(log_in(client, "ann", wrong), WRONG)
    change = rpc.AuthUserChangePasswordRequest(name="ann", password="two")
    await auth(client, "UserChangePassword", change, token=root)
    await log_in(client, "ann", "two")


@pytest.mark.parametrize(
    "fields",
    [
        {"hashedPassword": "not base64"},
        {"hashedPassword": "aGVsbG8="},
        {"hashedPassword": base64.b64encode(b"$2a$31$" + b"." * 53).decode()},
        {"hashedPassword": hashed(b"one"), "password": "two"},
    ],
)
async def test_unusable_hash_is_rejected(client, fields):
    await add_user(client, "ann", "one")
    before = client.driver.users
    for method, request in (
        ("UserAdd", rpc.AuthUserAddRequest(name="bob", **fields)),
        ("UserChangePassword", rpc.AuthUserChangePasswordRequest(name="ann", **fields)),
    ):
        with pytest.raises(RpcError, match="hashedPassword") as refused:
            await auth(client, method, request)
        assert refused.value.code == Code.INVALID_ARGUMENT
    assert client.driver.users is before


async def test_unknown_permission_type_grants_nothing(client):
    with pytest.raises(RpcError, match="permType"):
        await add_role(client, "r", (7, b"k", b""))
    assert client.driver.users.roles == {"r": ()}


async def test_member_list_needs_no_token_until_users_are_enabled():
    """etcdctl 3.6 sends no credentials when it lists the members for `--cluster`."""
    async with etcd(tokens=two_tokens()) as client:
        list_members = partial(client.call, "Cluster/MemberList")
        request = rpc.MemberListRequest(linearizable=True)
        assert (await list_members(request)).members
        await is_refused(list_members(request, token="wrong"), "invalid auth token")
        await is_refused(
            client.call("Maintenance/Status", rpc.StatusRequest()), "invalid auth token"
        )
        client.driver.unapplied = ChangeUsers(1, True)
        for _ in range(2):
            await is_refused(list_members(request), "user name is empty")


async def test_any_user_sees_the_ttl_of_a_lease_but_not_its_keys(client):
    await client.call("Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=1, TTL=9))
    await client.put(b"k", lease=1)
    await add_user(client, "guest", "pw")
    await enable(client)
    call = partial(client.call, "Lease/LeaseTimeToLive", token=await log_in(client, "guest", "pw"))
    assert (await call(rpc.LeaseTimeToLiveRequest(ID=1))).grantedTTL == 9
    await is_refused(call(rpc.LeaseTimeToLiveRequest(ID=1, keys=True)), "permission denied")
