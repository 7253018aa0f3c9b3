"""Every call, on every listener, for every kind of caller.

The calls are generated from the route and method tables. A call that `NEEDS` does not list must be
refused to all but administrators, so a new one cannot be left out.
"""

import json
import re
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import pytest
from google.protobuf import json_format

from raftkv.kv.commands import (
    ChangeUsers,
)
from raftkv.server.api.settings import ADMIN, CLIENT, Listener
from raftkv.server.etcd.methods import RPCS
from raftkv.server.grpc.call import Code
from raftkv.server.http.routes import ROUTES
from tests.server.auth.protected_node import (
    ENABLE,
    USER,
    node,
    request_of,
    reset,
    token_of,
    with_roles,
)
from tests.server.etcd.client import RpcError
from tests.server.http.fake_driver import FakeDriver
from tests.server.http.harness import serving

LOCK_LEASE = 104  # holds the lock of that name, and no key

# What a call needs: "nothing", "any" valid credentials, or rights on the keys below app/.
NEEDS = {
    "nothing": "GET /openapi.json,GET /livez,GET /readyz,GET /,GET /console/{file},"
    "OPTIONS /v1/status,OPTIONS /v1/cluster,Check,Health.Watch,Authenticate",
    "any": "GET /v1/status,GET /v1/cluster,GET /metrics,GET /v1/leases,GET /v1/locks,"
    "MemberList,Status,Alarm,AuthStatus",
    "leases": "POST /v1/leases,LeaseGrant",
    "read": "GET /v1/kv,GET /v1/kv/{key},GET /v1/k/{base64url},GET /v1/watch,GET /v1/leases/{id},"
    "GET /v1/locks/{name},Range,RangeStream,Watch,LeaseTimeToLive,LeaseLeases,Leader,Observe",
    "write": "DELETE /v1/kv,PUT /v1/kv/{key},DELETE /v1/kv/{key},PUT /v1/k/{base64url},"
    "DELETE /v1/k/{base64url},DELETE /v1/leases/{id},POST /v1/leases/{id}/keepalive,"
    "POST /v1/locks/{name},DELETE /v1/locks/{name},POST /v1/locks/{name}/keepalive,"
    "POST /v1/semaphores/{name},Put,DeleteRange,LeaseRevoke,LeaseKeepAlive,Unlock",
    "backup": "GET /v1/backup",
    "both": "POST /v1/kv/{key},POST /v1/k/{base64url},POST /v1/txn,"
    "Txn,Lock,Campaign,Proclaim,Resign",
}
NEED_OF = {name: need for need, names in NEEDS.items() for name in names.split(",")}

NOBODY = {"nothing"}
GUEST = {"nothing", "any", "leases"}
READ_WRITE = set(NEEDS) - {"backup"}
EVERYTHING = {*NEEDS, "admin"}
RIGHTS = {
    "anonymous": NOBODY,
    "bad token": NOBODY,
    "deleted user": NOBODY,
    "user without roles": GUEST,
    "reader": GUEST | {"read"},
    "write-only": GUEST | {"write"},
    "writer": READ_WRITE,
    "root": EVERYTHING,
    "file token": {"nothing", "any", "read"},
    "account without grant": NOBODY,
    "backup account": {"nothing", "any", "read", "backup"},
    "operator": NOBODY,  # on the client port
}
# These only describe the node, so they are authorized by its own copy of the users.
NODE_STATUS = {"any", "nothing"}


# ---- the calls ------------------------------------------------------------------------------


class Call(NamedTuple):
    label: str
    name: str  # as in `NEEDS`
    listener: Listener
    is_refused: Callable  # (served, gRPC client, token)

    @property
    def need(self) -> str:
        return NEED_OF.get(self.name, "admin")


async def call_route(route, served, _client, token) -> bool:
    names = {"key": "app/key", "base64url": "YXBwL2tleQ", "id": f"{LOCK_LEASE:016x}"}
    target = re.sub(r"{(\w+)}", lambda match: names.get(match[1], "app%2Fkey"), route.path)
    query = {"prefix": "app/", "op": "increment", "token": LOCK_LEASE}
    given = "&".join(f"{name}={value}" for name, value in query.items() if name in route.query)
    example = route.example
    if route.path == "/v1/txn":
        example = {"success": [{"op": "increment", "key": "app/key"}]}
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    if route.method == "OPTIONS":
        headers["Origin"] = "http://n2:7400"
    body = None if example is None else json.dumps(example).encode()
    target += f"?{given}" if given else ""
    return (await served.ask(route.method, target, body=body, headers=headers)).status in (401, 403)


REFUSAL = re.compile("permission denied|invalid auth token|user name is empty|served only on")


async def call_grpc(path, _served, client, token) -> bool:
    rpc = RPCS[path]
    stream = client.open(path, rpc.response_type, **({"token": token} if token else {}))
    stream.send(request_of(rpc))
    stream.end()
    try:
        response = await stream.next()
    except RpcError as error:
        if error.code == Code.INTERNAL:
            raise
        return bool(REFUSAL.search(error.text))
    if not stream.status.done():
        stream.cancel()
    return bool(REFUSAL.search(getattr(response, "cancel_reason", "")))


async def call_gateway(rpc, path, served, _client, token) -> bool:
    body = json_format.MessageToJson(request_of(rpc)).encode()
    head = f"POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n"
    head += f"Authorization: {token}\r\n" if token else ""
    async with served.connect() as raw:
        raw.send(head.encode() + b"\r\n" + body)
        response = await raw.answer()
        text = response.body
        if not text:  # the start of the first chunk of a stream
            size = int(await raw.reader.readline(), 16)
            text = await raw.reader.readexactly(min(size, 4096))
    assert b'"code":13' not in text.replace(b" ", b""), path
    return bool(REFUSAL.search(text.decode())) or b"no such path" in text


def each_call():
    for route in ROUTES:
        name = f"{route.method} {route.path}"
        yield Call(name, name, route.listener, partial(call_route, route))
    for path, rpc in RPCS.items():
        name = "Health.Watch" if path.endswith("Health/Watch") else rpc.name
        yield Call(path, name, rpc.listener, partial(call_grpc, path))
        for json_path in rpc.json_paths.split():
            yield Call(json_path, name, rpc.listener, partial(call_gateway, rpc, json_path))


CALLS = tuple(each_call())
LISTENERS = {"client": CLIENT, "admin": ADMIN, "both": CLIENT | ADMIN}


def effects(driver: FakeDriver):
    counts = map(len, (driver.commands, driver.changes, driver.transfers, driver.drains))
    return (*counts, len(driver.bootstraps), driver.backups)


@pytest.mark.long
@pytest.mark.parametrize("caller", RIGHTS)
@pytest.mark.parametrize("listener", ["client", "admin", "both"])
async def test_call_is_served_only_with_the_rights_it_needs(listener, caller):
    rights = EVERYTHING if (caller, listener) == ("operator", "admin") else RIGHTS[caller]
    wrong = []
    async with node(LISTENERS[listener]) as (served, client):
        for call in CALLS:
            if not call.listener & LISTENERS[listener]:
                continue
            reset(served.driver, ENABLE)
            before = effects(served.driver)
            is_refused = await call.is_refused(served, client, token_of(caller))
            is_changed = is_refused and effects(served.driver) != before
            is_allowed = call.need in rights or (caller, call.name) == ("anonymous", "AuthStatus")
            if is_changed or is_refused == is_allowed:
                wrong.append((call.label, "refused" if is_refused else "served"))
    assert not wrong


@pytest.mark.parametrize(
    ("caller", "known", "in_force"),
    [
        ("anonymous", (), ENABLE),
        ("root", (ENABLE,), ChangeUsers(2, True, {"root": None})),
        ("root", (ENABLE,), ChangeUsers(2, True, {"root": USER})),
    ],
    ids=["users enabled", "user deleted", "role revoked"],
)
async def test_call_is_refused_if_a_change_of_users_overtakes_it(caller, known, in_force):
    """The listener admits the call, and the node learns of the change before it takes effect."""
    still_allowed = GUEST if in_force.users.get("root") is USER else NOBODY
    wrong = []
    async with node(CLIENT | ADMIN) as (served, client):
        driver = served.driver
        for call in CALLS:
            if call.need in NODE_STATUS | still_allowed or call.name in WITHOUT_EFFECT:
                continue
            reset(driver, *known)
            driver.unapplied = in_force
            if not await call.is_refused(served, client, token_of(caller)):
                wrong.append(call.label)
    assert not wrong


# These change nothing on a member of a cluster.
WITHOUT_EFFECT = {"POST /v1/cluster/bootstrap", "PUT /v1/cluster/restore"}


@pytest.mark.parametrize("was_enabled", [True, False])
async def test_lagging_member_does_not_refuse_a_new_user(was_enabled):
    old = ChangeUsers(1, was_enabled, {"other": USER})
    new = ChangeUsers(2, True, {"root": with_roles("root")})
    wrong = []
    async with node(CLIENT | ADMIN) as (served, client):
        for call in CALLS:
            if call.name != "Authenticate":
                reset(served.driver, old)
                served.driver.unapplied = new
                if await call.is_refused(served, client, token_of("root")):
                    wrong.append(call.label)
    assert not wrong


async def test_metrics_listener_serves_nothing_but_probes_and_metrics():
    async with serving(listener=Listener.METRICS) as served:
        reset(served.driver, ENABLE)
        open_paths = {
            route.path
            for route in ROUTES
            if (await served.ask(route.method, route.path)).status not in (404, 405)
        }
        assert (await served.ask("GET", "/metrics")).status == 200
        assert (await served.ask("POST", "/v3/kv/range", body=b"{}")).status == 404
    assert open_paths == {"/livez", "/readyz", "/metrics"}
