"""A node's memory follows the clients that it has now, without help from the garbage collector.

The calls are generated from the route and method tables, so a new one cannot be left out.
"""

import json
import logging
import socket
import ssl
import tracemalloc
from base64 import b64encode
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from select import select

import pytest

from raftkv.kv.prefetch import Urgency
from raftkv.node.messages import Channel
from raftkv.node.snapshots.backups import BACKUPS_MAX
from raftkv.server.api.settings import ApiSettings
from raftkv.server.grpc.frames import NUMBER, PREFACE, ErrorCode, FrameType, frame
from raftkv.server.net import listening, unread
from raftkv.server.peers.connection import Hello, ProtocolError, open_outgoing
from tests.server.auth.protected_node import HASH
from tests.server.visitors import Visitors, encoded, read_until, reset, succeeds
from tests.support.certificates import Authority
from tests.support.embedded import embedded_cluster
from tests.support.garbage import assert_nothing_is_left
from tests.support.waiting import until, until_sync

KEY = encoded("key")
PASSWORD = {"hashedPassword": b64encode(HASH).decode()}
LARGE = {"key": encoded("large/"), "range_end": encoded("large0")}
WATCH, RANGE, PUT = "/etcdserverpb.Watch/Watch", "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Put"


@pytest.fixture(params=["plain", pytest.param("TLS and users", marks=pytest.mark.long)])
def cluster(request, tmp_path, monkeypatch):
    """Return a function that starts nodes, and returns the visitors of the first and the others."""
    flags, tls, settings_of = {}, None, ApiSettings.of
    if request.param != "plain":
        authority = Authority(tmp_path)
        issued, tls = authority.issue("node"), authority.client_context()
        flags = {"tls_cert": issued.cert, "tls_key": issued.key, "peer_tls_ca": authority.cert}
        flags |= {"peer_tls_cert": issued.cert, "peer_tls_key": issued.key}
    monkeypatch.setattr(unread, "_CHECKS_PER_LIMIT", 300)  # each check drops the closed sockets
    # pytest would keep every record of the log.
    monkeypatch.setattr(logging.Logger, "handle", lambda _, record: note(record))
    errors = set()

    def note(record):
        if record.levelno >= logging.ERROR:
            errors.add(logging.Formatter().format(record))

    def start(size=1, **limits):
        monkeypatch.setattr(ApiSettings, "of", lambda each: replace(settings_of(each), **limits))
        node, *others = stack.enter_context(embedded_cluster(size, **flags))
        # A page fault would otherwise start the prefetch threads during a measurement.
        node._process._driver._page_cache.prefetch(lambda _: (), Urgency.SCRUB, lambda: None)
        visitors = Visitors(node, tls)
        node.json("POST", "/v3/lease/grant", {"ID": 7, "TTL": 600})
        if tls:
            node.json("POST", "/v3/auth/user/add", {"name": "root"} | PASSWORD)
            node.json("POST", "/v3/auth/user/grant", {"user": "root", "role": "root"})
            node.json("POST", "/v3/auth/enable", {})
            login = {"name": "root", "password": "password"}
            visitors.token = node.json("POST", "/v3/auth/authenticate", login)["token"]
            node.headers = {"Authorization": f"Bearer {visitors.token}"}
        return visitors, *others

    with ExitStack() as stack:
        yield start
        assert not errors, "\n".join(errors)


def at_rest(visitors):
    """Wait until the node has noticed that its clients have left."""
    servers = visitors.node._process._listeners.servers
    until_sync(lambda: not any(server.connection_count for server in servers))


def check(visitors, visit):
    assert_nothing_is_left(lambda: (visit(), at_rest(visitors)))


@contextmanager
def connected(visitors, requests, leave=socket.socket.close):
    """Yield a connection for each request, once the node has served a later one."""
    connections = [visitors.send(request) for request in requests]
    try:
        visitors.node.call("GET", "/livez")
        yield connections
    finally:
        for connection in connections:
            leave(connection)


# ---- every call -----------------------------------------------------------------------------

# These need another member, an upgrade, or a node without a cluster. Only their errors are covered.
NEVER_SUCCEED = {
    "MemberPromote",
    "MoveLeader",
    "POST /v1/cluster/members/{id}/promote",
    "POST /v1/cluster/members/{id}/replace",
    "POST /v1/cluster/leader",
    "POST /v1/upgrade/hold",
    "POST /v1/cluster/bootstrap",
    "POST /v1/cluster/recover",
    "PUT /v1/cluster/restore",
}


def prepare(visitors, name):  # noqa: C901, PLR0912 - a table of cases
    """Create what the call ``name`` needs, which an earlier one may have removed."""
    node = visitors.node

    def post(path, **fields):
        return json.loads(node.call("POST", path, fields)[1])

    if name == "LeaseGrant":
        post("/v3/lease/revoke", ID=7)
    elif name.startswith("Lease"):
        post("/v3/lease/grant", ID=7, TTL=600)
    elif name in ("Proclaim", "Resign"):
        visitors.leader = post("/v3/election/campaign", name=KEY, lease=7)["leader"]
    elif name == "AuthStatus":
        post("/v3/auth/enable")
    elif name in ("UserAdd", "RoleAdd"):
        post(f"/v3/auth/{name[:4].lower()}/delete", **{"name" if "User" in name else "role": KEY})
    elif name.startswith(("User", "Role")):
        post("/v3/auth/user/add", name=KEY, **PASSWORD)
        post("/v3/auth/role/add", name=KEY)
        if "Revoke" in name:
            post("/v3/auth/user/grant", user=KEY, role=KEY)
            post("/v3/auth/role/grant", name=KEY, perm={"key": KEY})
    elif name.startswith("Member") or "/members" in name:
        for member in post("/v3/cluster/member/list")["members"]:
            if member.get("isLearner"):
                post("/v3/cluster/member/remove", ID=member["ID"])
        node.call("DELETE", f"/v1/cluster/members/{visitors.member:016x}")
        visitors.member += 1  # the ID of a removed member cannot be used again
        if name not in ("MemberAdd", "POST /v1/cluster/members", "MemberList"):
            address = f"127.0.0.1:{visitors.unused_port}"
            urls = {"peer_url": address, "client_url": f"http://{address}"}
            post("/v1/cluster/members", id=f"{visitors.member:016x}", name="n4", **urls)
    elif "/v1/k" in name or "compact" in name.lower():
        visitors.revision = node.put("key", "1")
    elif "/v1/leases/" in name or "/v1/locks/" in name:
        for lease in node.json("GET", "/v1/leases")["leases"]:
            node.call("DELETE", f"/v1/leases/{lease['id']}")
        post("/v3/lease/grant", ID=7, TTL=600)
        if name != "POST /v1/locks/{name}":
            visitors.lock = post("/v1/locks/key", ttl="600s")


def success(visitors):
    failed = set()
    for name, request in visitors.each_request(lambda name: prepare(visitors, name)):
        with visitors.send(request) as connection:
            if not succeeds(connection):
                failed.add(name)
    needs_users = set() if visitors.token else {"AuthEnable", "Authenticate"}
    assert failed == NEVER_SUCCEED | needs_users


def error(visitors):
    requests = list(visitors.each_request(is_bad=True))
    if token := visitors.token:
        visitors.token = "wrong"
        requests += visitors.each_request()
        visitors.token = token
    for _, request in requests:
        with visitors.send(request) as connection:
            succeeds(connection)


def pending_requests(visitors, **options):
    # A drain would end the other calls, and it never waits.
    return [request for name, request in visitors.each_request(**options) if "drain" not in name]


def timeout(visitors):
    requests = pending_requests(visitors, timeout_ms=100)
    with connected(visitors, requests) as connections:
        for request, connection in zip(requests, connections, strict=True):
            if b"timeout" in request.lower():
                succeeds(connection)


def disconnect(visitors):
    requests = pending_requests(visitors)
    for leave in (socket.socket.close, reset):
        with connected(visitors, requests, leave):
            pass
    with connected(visitors, [each for each in requests if each.startswith(PREFACE)]) as calls:
        for connection in calls:
            connection.sendall(frame(FrameType.RST_STREAM, 0, 1, NUMBER.pack(ErrorCode.CANCEL)))
        visitors.node.call("GET", "/livez")


def incomplete_request(visitors):
    for leave in (socket.socket.close, reset):
        with connected(visitors, [each[:-1] for each in pending_requests(visitors)], leave):
            pass


@pytest.mark.long
@pytest.mark.parametrize("ending", [success, error, timeout, disconnect, incomplete_request])
def test_no_call_leaves_anything_behind(cluster, ending):
    visitors, *others = cluster(2 if ending in (timeout, disconnect) else 1)
    for other in others:
        other.stop()  # without a quorum, the calls wait
    check(visitors, lambda: ending(visitors))


# ---- clients that wait, lag or misbehave ----------------------------------------------------


def on_each_transport(visitors, path, fields, timeout_ms=None):
    transports = (visitors.grpc, visitors.gateway, visitors.websocket)
    return [encode(path, fields, timeout_ms) for encode in transports]


def waits(visitors, ms):
    """Return the requests that wait for a change of the key, or for its locks."""
    lock = json.dumps({"ttl": "30s", "wait": f"{ms}ms"}).encode()
    return [
        visitors.http("GET", f"/v1/kv/key?after={visitors.node.revision}&wait={ms}ms"),
        visitors.http("POST", "/v1/locks/key", lock),
        visitors.http("GET", "/v1/watch?key=key", X_RaftKV_Heartbeat="true"),
        *on_each_transport(visitors, WATCH, {"create_request": {"key": KEY}}, ms),
        *on_each_transport(visitors, "/v3lockpb.Lock/Lock", {"name": KEY, "lease": 8}, ms),
        *on_each_transport(visitors, "/v3electionpb.Election/Observe", {"name": KEY}, ms),
        *on_each_transport(visitors, "/etcdserverpb.Lease/LeaseKeepAlive", {"ID": 7}, ms),
    ]


def take_locks(node):
    node.json("POST", "/v1/locks/key", {"ttl": "600s"})
    node.json("POST", "/v3/lock/lock", {"name": KEY, "lease": 7})
    node.json("POST", "/v3/lease/grant", {"ID": 8, "TTL": 600})


def test_abandoned_and_expired_waits_leave_nothing_behind(cluster):
    (visitors,) = cluster()
    take_locks(visitors.node)

    def visit():
        with (
            connected(visitors, waits(visitors, 30_000)),
            connected(visitors, waits(visitors, 20)) as expiring,
        ):
            for connection in expiring:
                succeeds(connection)

    check(visitors, visit)


@pytest.mark.long
@pytest.mark.parametrize("cluster", ["TLS and users"], indirect=True)
def test_waits_of_a_deleted_user_leave_nothing_behind(cluster):
    (visitors,) = cluster()
    take_locks(node := visitors.node)

    def visit():
        node.json("POST", "/v3/auth/user/add", {"name": "guest"} | PASSWORD)
        node.json("POST", "/v3/auth/user/grant", {"user": "guest", "role": "root"})
        login = {"name": "guest", "password": "password"}
        visitors.token = node.json("POST", "/v3/auth/authenticate", login)["token"]
        with connected(visitors, waits(visitors, 30_000)) as connections:
            node.json("POST", "/v3/auth/user/delete", {"name": "guest"})
            assert not succeeds(connections[0])

    check(visitors, visit)


@pytest.mark.long
def test_clients_that_leave_during_large_transfers_leave_nothing_behind(cluster):
    (visitors,) = cluster()
    first, *_ = [visitors.node.put(f"large/{n}", "v" * 500_000) for n in range(8)]
    reads = [
        visitors.http("GET", "/v1/kv/large/1") * 4,
        visitors.http("GET", "/v1/kv?prefix=large/"),
        visitors.http("GET", "/v1/kv?prefix=large/&match=v&match_values=true"),
        visitors.http("GET", "/v1/kv?prefix=large/", Accept="application/x-ndjson"),
        visitors.http("GET", f"/v1/watch?prefix=large/&from={first}"),
        visitors.http("GET", "/v1/backup"),
        visitors.grpc(f"{RANGE}Stream", LARGE),
        *on_each_transport(visitors, "/etcdserverpb.Maintenance/Snapshot", {}),
        *on_each_transport(visitors, RANGE, LARGE),
        *on_each_transport(visitors, RANGE, LARGE | {"sort_target": "MOD"}),
        *on_each_transport(visitors, RANGE, {"key": encoded("large/1")}),
        *on_each_transport(visitors, WATCH, {"create_request": LARGE | {"start_revision": first}}),
    ]
    writes = [
        visitors.http("PUT", "/v1/kv/key", b"v" * 200_000),
        visitors.http("PUT", "/v1/kv/key", b"v" * 200_000, Expect="100-continue"),
        *on_each_transport(visitors, PUT, {"key": KEY, "value": "v" * 200_000}),
    ]

    def visit():
        with connected(visitors, reads + writes + [each[:-1] for each in writes]) as connections:
            assert all(map(succeeds, connections[: -len(writes)]))

    check(visitors, visit)


@pytest.mark.parametrize("transport", [Visitors.gateway, Visitors.websocket])
@pytest.mark.parametrize("value_bytes", [20_000, 1_000_000])
@pytest.mark.parametrize("cluster", ["plain"], indirect=True)
def test_slow_gateway_reader_holds_little_besides_its_share(cluster, transport, value_bytes):
    (visitors,), readers = cluster(), 10
    for number in range(1_000_000 // value_bytes):
        visitors.node.put(f"large/{number}", "v" * value_bytes)
    budget = visitors.node._process._service.shares.admission.budget
    tracemalloc.start()
    try:
        with connected(visitors, [transport(visitors, RANGE, LARGE)] * readers) as connections:
            assert all(map(succeeds, connections))
            uncounted_bytes = tracemalloc.get_traced_memory()[0] - budget.held_bytes
    finally:
        tracemalloc.stop()
    assert uncounted_bytes < readers * 500_000


@pytest.mark.long
def test_requests_that_wait_for_memory_leave_nothing_behind(cluster):
    (visitors,) = cluster(admission_bytes=2 << 20)
    for number in range(4):
        visitors.node.put(f"large/{number}", "v" * 500_000)
    value = b"v" * 900_000
    reads = [visitors.http("GET", "/v1/kv?prefix=large/&timeout=200ms")]
    reads += on_each_transport(visitors, RANGE, LARGE, 200)
    writes = [
        visitors.http("PUT", "/v1/kv/key?timeout=200ms", value),
        visitors.http("PUT", "/v1/kv/key?timeout=200ms", value, Expect="100-continue"),
        *on_each_transport(visitors, PUT, {"key": KEY, "value": value.decode()}, 200),
    ]
    stalled = on_each_transport(visitors, RANGE, LARGE) + [each[:50_000] for each in writes]

    def visit():
        with connected(visitors, stalled * 3), connected(visitors, reads) as late:
            for connection in late:
                succeeds(connection)

    check(visitors, visit)
    assert visitors.node._process._service.shares.admission.reads.refused_count


@pytest.mark.long
@pytest.mark.parametrize("cluster", ["plain"], indirect=True)
def test_gateway_list_that_is_cut_for_stalling_does_not_look_complete(cluster):
    (visitors,) = cluster(admission_bytes=2 << 20)
    for number in range(4):
        visitors.node.put(f"large/{number}", "v" * 1_000_000)
    with visitors.send(visitors.gateway(RANGE, LARGE)) as stalled:
        assert succeeds(stalled)
        assert len(visitors.node.json("POST", "/v3/kv/range", LARGE)["kvs"]) == 4
        rest = read_until(stalled, last_chunk := b"\r\n0\r\n\r\n")
    assert last_chunk not in rest
    assert len(rest) < 1_000_000, "the node has kept the page"


def test_abandoned_backups_do_not_keep_their_slots(cluster):
    (visitors,) = cluster()
    for _ in range(2 * BACKUPS_MAX):
        visitors.node.put("key", "needs a new snapshot")
        with connected(visitors, [visitors.http("GET", "/v1/backup")]):
            pass
        at_rest(visitors)
    assert visitors.node.call("GET", "/v1/backup")[0] == 200


@pytest.mark.long
def test_broken_and_silent_clients_leave_nothing_behind(cluster):
    (visitors,) = cluster(body_seconds_max=0.5, linger_seconds=0.1)
    watch = {"create_request": {"key": KEY}}
    chunked = visitors.http("PUT", "/v1/kv/key", Transfer_Encoding="chunked")
    requests = [
        b"nonsense\r\n\r\n",
        visitors.http("GET", "/", Long="x" * 40_000),
        chunked + b"nonsense\r\n",
        chunked,
        visitors.http("PUT", "/v1/kv/key", b"12")[:-1],
        visitors.http("PUT", "/v1/kv/key", Content_Length=1 << 30),
        visitors.grpc(WATCH, watch) + frame(FrameType.DATA, 0, 0),
        visitors.websocket(WATCH, watch) + b"\xff\xff",
        visitors.websocket(WATCH, watch) + b"\x88\x80\0\0\0\0",
    ]

    def visit():
        with connected(visitors, [b"", *requests, chunked]) as connections:
            connections[-1].sendall(b"nonsense\r\n")
            for connection in connections[1:]:
                read_until(connection, rb"(?!)")
        fail_handshakes(visitors.node.port)

    check(visitors, visit)


@pytest.mark.long
@pytest.mark.parametrize("cluster", ["TLS and users"], indirect=True)
@pytest.mark.parametrize(
    "limits", [{"HANDSHAKE_SECONDS_MAX": 0.05}, {"HANDSHAKES_MAX": 1, "HANDSHAKE_SECONDS_MIN": 0}]
)
def test_expired_and_canceled_handshakes_leave_nothing_behind(cluster, monkeypatch, limits):
    (visitors,) = cluster()
    visitors.tls = None
    for name, value in limits.items():
        monkeypatch.setattr(listening, name, value)
    (sockets,) = visitors.node._process._listeners._sockets

    def visit():
        for start in (b"", b"\x16\x03"):
            with visitors.send(start) as stalled:
                until_sync(lambda: sockets._opening or select([stalled], [], [], 0)[0])
                with visitors.send(b""):
                    assert not succeeds(stalled)
            until_sync(lambda: not sockets._opening)

    check(visitors, visit)


def fail_handshakes(port):
    for data in (b"", b"\x16\x03", b"\x16" * 100, b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"):
        for leave in (socket.socket.close, reset):
            connection = socket.create_connection(("127.0.0.1", port))
            connection.sendall(data)
            leave(connection)
    trusts_nobody = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with socket.create_connection(("127.0.0.1", port)) as connection, suppress(OSError):
        trusts_nobody.wrap_socket(connection, server_hostname="127.0.0.1")


@pytest.mark.long
def test_reconnecting_and_rejected_peers_leave_nothing_behind(cluster):
    visitors, other = cluster(2)
    node, peers = visitors.node, other._process._driver.transport

    async def cut():
        for connection in (old := set(peers._incoming)):
            connection.abort()
        await until(lambda: len(set(peers._latest.values()) - old) == len(Channel))

    async def fail_to_connect(port):
        with suppress(OSError, ProtocolError):
            await open_outgoing(f"127.0.0.1:{port}", Hello("another", 1, 2, 0), tls=peers.tls)

    def visit():
        other._in_loop(cut())
        fail_handshakes(peers._listening.port)
        for port in (peers._listening.port, node.port, visitors.unused_port):
            other._in_loop(fail_to_connect(port))

    check(visitors, visit)
