"""The JSON gateway, which Patroni and APISIX use."""

import asyncio
import base64
import itertools
import json

import aiohttp
import pytest

from raftkv.kv.commands import Put, encode_command
from raftkv.server.api.settings import Listener
from raftkv.server.etcd.json_requests import parse_requests
from raftkv.server.etcd.rpc_pb2 import PutRequest, TxnRequest, WatchRequest
from tests.server.auth.support import two_tokens
from tests.server.etcd.support import b64, post
from tests.server.http.fake_driver import FakeDriver, store_at
from tests.server.http.harness import serving
from tests.support.waiting import until


async def test_keys_and_transactions():
    async with serving(FakeDriver(store=store_at(0))) as served:
        assert (await served.ask("GET", "/version")).json()["etcdserver"] == "3.7.0"
        put = await post(served, "kv/put", {"key": b64(b"k"), "value": b64(b"v")})
        assert put.status == 200
        assert put.json()["header"]["revision"] == "2"
        found = (await post(served, "kv/range", {"key": b64(b"k")})).json()
        assert found["count"] == "1"
        assert found["kvs"] == [
            {
                "key": b64(b"k"),
                "create_revision": "2",
                "mod_revision": "2",
                "version": "1",
                "value": b64(b"v"),
            }
        ]
        # The compare-and-swap that Patroni sends.
        txn = {
            "compare": [{"key": b64(b"k"), "target": "MOD", "mod_revision": "2"}],
            "success": [{"request_put": {"key": b64(b"k"), "value": b64(b"w")}}],
        }
        assert (await post(served, "kv/txn", txn)).json()["succeeded"] is True
        assert "succeeded" not in (await post(served, "kv/txn", txn)).json()


async def test_health_depends_on_a_leader():
    async with serving(tokens=two_tokens()) as served:
        found = await served.ask("GET", "/health?serializable=true")
        assert (found.status, found.json()) == (200, {"health": "true", "reason": ""})
        served.driver.change(leader=None)
        found = await served.ask("GET", "/health")
        assert (found.status, found.json()["health"]) == (503, "false")


async def test_errors():
    async with serving() as served:
        empty = await post(served, "kv/range", {})
        assert (empty.status, empty.json()["code"]) == (400, 3)
        assert empty.json()["error"] == empty.json()["message"] == "etcdserver: key is not provided"
        lease = await post(served, "lease/revoke", {"ID": "5"})
        assert (lease.status, lease.json()["code"]) == (404, 5)
        assert (await served.ask("POST", "/v3/kv/range", body=b"{")).status == 400
        assert (await post(served, "kv/nothing", {})).status == 404
        assert (await served.ask("GET", "/v3/kv/range")).status == 501
        foreign = await post(served, "kv/put", {"key": b64(b"k")}, Origin="http://evil.example")
        assert foreign.status == 403


async def test_a_lease_is_kept_alive():
    async with serving() as served, served.connect() as raw:
        granted = (await post(served, "lease/grant", {"TTL": "30"})).json()
        body = json.dumps({"ID": granted["ID"]}).encode()
        head = b"POST /v3/lease/keepalive HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n"
        raw.send(head % len(body) + body)
        answer = await raw.reader.readuntil(b"}\n")
        told = json.loads(answer[answer.index(b'{"result"') :])
        assert told["result"]["TTL"] == "30"


async def test_watch_sends_one_line_per_response():
    async with serving() as served, served.connect() as raw:
        body = json.dumps({"create_request": {"key": b64(b"k")}}).encode()
        head = b"POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n"
        raw.send(head % len(body) + body)
        assert b'"created":true' in await raw.reader.readuntil(b"}\n")
        served.driver.apply_put(b"k")
        assert b64(b"k").encode() in await raw.reader.readuntil(b"}\n")


async def read_chunk(raw):
    """Return the response in the next HTTP chunk, or None after the last one."""
    length = int(await raw.reader.readline(), 16)
    return json.loads(await raw.reader.readexactly(length + 2))["result"] if length else None


@pytest.mark.parametrize("size", [50_000, 1_000_000])
async def test_watch_sends_one_chunk_per_response(size):
    async with serving() as served, served.connect() as raw:
        body = json.dumps({"create_request": {"key": b64(b"k"), "prev_kv": True}}).encode()
        head = b"POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n"
        raw.send(head % len(body) + body)
        await raw.reader.readuntil(b"\r\n\r\n")
        assert (await read_chunk(raw))["created"]
        for value in (b"a" * size, b"b" * size):
            served.driver.apply(encode_command(Put(b"k", value)))
            (event,) = (await read_chunk(raw))["events"]
            assert event["kv"]["value"] == b64(value)


async def test_token_authentication():
    async with serving(tokens=two_tokens()) as served:
        assert (await post(served, "kv/range", {"key": b64(b"k")})).status == 401
        wrong = await post(served, "auth/authenticate", {"name": "x", "password": "no"})
        assert wrong.status == 400
        user = {"name": "x", "password": "all"}
        token = (await post(served, "auth/authenticate", user)).json()["token"]
        found = await post(served, "kv/range", {"key": b64(b"k")}, Authorization=token)
        assert found.status == 200


@pytest.mark.parametrize(
    ("path", "body", "named"),
    [
        *[
            ("kv/put", {"key": "aw==", "value": value}, "value")
            for value in ("hello world!", "a", "aw=", "aw==aw==", "abcd====", "\u00e9\u00e9", 5, [])
        ],
        *[
            ("kv/put", {"key": "aw==", "lease": lease}, "lease")
            for lease in ("1_0", " 1", "", 1.5, True, 1 << 63, "1e999", [1])
        ],
        ("kv/put", {"key": "aw==", "prev_kv": "true"}, "prev_kv"),
        ("kv/put", [], "object"),
        ("kv/deleterange", {"key": "aw==", "range_end": "{}"}, "range_end"),
        ("kv/deleterange", {"key": "aw==", "range_end": "", "rangeEnd": "AA=="}, "range_end"),
        ("kv/txn", {"compare": [{"key": "aw==", "target": "MODIFIED"}]}, "target"),
        ("kv/txn", {"compare": [{"key": "aw==", "version": 1, "lease": 1}]}, "target_union"),
        ("kv/txn", {"compare": {}}, "compare"),
        ("kv/txn", {"success": [{"request_put": {"key": "k!"}}]}, "key"),
        ("kv/txn", {"success": [{"request_put": ""}]}, "request_put"),
        ("auth/role/add", {"name": 5}, "name"),
    ],
)
async def test_malformed_field_is_rejected_and_changes_nothing(path, body, named):
    async with serving() as served:
        response = await post(served, path, body)
        assert (response.status, response.json()["code"]) == (400, 3)
        assert named in response.json()["message"]
        assert served.driver.commands == []


@pytest.mark.parametrize(
    "body", [b'{"key":"aw==","key":"bA=="}', b'{"key":"aw=="}x', b"[" * 10**5], ids=len
)
async def test_malformed_json_is_rejected(body):
    async with serving() as served:
        assert (await served.ask("POST", "/v3/kv/put", body=body)).status == 400
        assert served.driver.commands == []


@pytest.mark.parametrize("value", ["+/8=", "-_8", "+/\n8=\n"])
async def test_every_spelling_that_etcd_accepts(value):
    async with serving() as served:
        body = {"key": "aw", "value": value, "prevKv": True, "lease": 0.0, "other": 1, "x": None}
        assert (await post(served, "kv/put", body)).status == 200
        assert served.driver.items[b"k"].value == b"\xfb\xff"


async def test_json_has_no_spaces_and_v3beta_is_an_alias():
    async with serving() as served:
        await post(served, "kv/put", {"key": "YQ==", "value": "Yg=="})
        found = await served.ask("POST", "/v3beta/kv/range", body=b'{"key":"YQ=="}')
        assert b'"value":"Yg=="' in found.body
        assert (await served.ask("GET", "/health")).body == b'{"health":"true","reason":""}'
        assert "hash_revision" in (await post(served, "maintenance/hashkv", {})).json()


async def stream(served, path: str, body: str) -> list[dict]:
    url = f"http://127.0.0.1:{served.port}/v3/{path}"
    async with aiohttp.request("POST", url, data=body) as response:
        return [json.loads(line)["result"] for line in (await response.read()).splitlines()]


async def test_snapshot_is_streamed():
    async with serving() as served:
        chunks = await stream(served, "maintenance/snapshot", "")
        data = b"".join(base64.b64decode(chunk["blob"]) for chunk in chunks)
        assert data.startswith(served.driver.backup_bytes)


async def test_snapshot_sends_one_chunk_per_response():
    async with serving() as served, served.connect() as raw:
        served.driver.backup_bytes = bytes(600_000)
        raw.send(b"POST /v3/maintenance/snapshot HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await raw.reader.readuntil(b"\r\n\r\n")
        data = b""
        while result := await read_chunk(raw):
            data += base64.b64decode(result["blob"])
        assert data.startswith(served.driver.backup_bytes)


async def test_stream_takes_several_requests_in_one_body():
    async with serving() as served:
        await post(served, "lease/grant", {"ID": 1, "TTL": 30})
        results = await stream(served, "lease/keepalive", '{"ID":1}{"ID":2}\n {"ID":1}')
        assert [each.get("TTL") for each in results] == ["30", None, "30"]
        twice = await served.ask("POST", "/v3/kv/put", body=b'{"key":"YQ=="}' * 2)
        assert (twice.status, served.driver.items) == (400, {})


async def test_websocket():
    async with serving(tokens=two_tokens()) as served, aiohttp.ClientSession() as session:
        url, token = f"http://127.0.0.1:{served.port}/v3/", ("Bearer", "all")
        async with session.ws_connect(url + "watch", protocols=token) as watch:
            for key in (b"a", b"b"):
                await watch.send_json({"create_request": {"key": b64(key)}})
                assert (await watch.receive_json())["result"]["created"]
            async with session.ws_connect(url + "kv/put", protocols=token) as put:
                await put.send_json({"key": b64(b"b")})
                assert "header" in await put.receive_json()
                assert (await put.receive()).type is aiohttp.WSMsgType.CLOSE
            assert (await watch.receive_json())["result"]["watch_id"] == "1"
        await until(lambda: served.watches.count == 0)
        for protocols, body, code in ((token, "{", 3), ((), '{"key":"YQ=="}', 16)):
            async with session.ws_connect(url + "kv/put", protocols=protocols) as put:
                await put.send_str(body)
                assert (await put.receive_json())["code"] == code
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await session.ws_connect(url + "watch", origin="http://other.example")


async def test_watch_ends_with_its_connection_and_at_a_drain():
    async with serving() as served, aiohttp.ClientSession() as session:
        url, body = f"http://127.0.0.1:{served.port}/v3/watch", {"create_request": {"key": "YQ=="}}
        async with session.post(url, json=body) as response:
            await response.content.readline()
            assert served.watches.count == 1
        await until(lambda: served.watches.count == 0)
        async with session.post(url, json=body) as response:
            await response.content.readline()
            served.server.end_watches()
            assert json.loads(await response.read())["error"]["code"] == 14


async def test_named_health_checks_and_exclusions():
    async with serving(listener=Listener.METRICS) as served:

        async def status(target: str) -> int:
            return (await served.ask("GET", target)).status

        verbose = await served.ask("GET", "/readyz/linearizable_read?verbose")
        assert verbose.body == b"[+]linearizable_read ok\nok\n"
        assert await status("/livez/serializable_read") == 200
        assert await status("/readyz/other") == 404
        served.driver.change(is_voter=False, hash_mismatches=1, leader=None)
        served.driver.change(seconds_since_leader=60.0, logical_bytes=5, quota_bytes=5)
        for failing in ("/readyz/non_learner", "/readyz/data_corruption", "/readyz"):
            assert await status(failing) == 503
        assert await status("/readyz?exclude=linearizable_read&exclude=non_learner") == 200
        assert await status("/livez?exclude=serializable_read") == 200
        assert (await served.ask("GET", "/health")).json()["reason"] == "ALARM NOSPACE"
        assert await status("/health?exclude=NOSPACE") == 503
        assert await status("/health?exclude=NOSPACE&serializable=true") == 200


async def test_large_range_is_streamed_over_http_and_websocket():
    async with serving() as served, aiohttp.ClientSession() as session:
        values = {b"k%d" % number: bytes([number]) * 100_000 for number in range(12)}
        for key, value in values.items():
            served.driver.apply(encode_command(Put(key, value)))
        url, body = f"http://127.0.0.1:{served.port}/v3/kv/range", {"key": "aw", "range_end": "bA"}
        async with session.post(url, json=body) as response:
            assert response.headers["Transfer-Encoding"] == "chunked"
            found = await response.json()
        assert found["count"] == "12"
        assert {kv["key"]: kv["value"] for kv in found["kvs"]} == {
            b64(key): b64(value) for key, value in values.items()
        }
        async with session.ws_connect(url) as socket:
            await socket.send_json(body)
            assert await socket.receive_json() == found


async def test_too_many_operations_are_refused_before_the_rest_is_parsed():
    async with serving() as served:
        body = b'{"success":[' + b'{"request_put":{"key":"YQ=="}},' * 129 + b"not JSON"
        refused = (await served.ask("POST", "/v3/kv/txn", body=body)).json()
        assert refused["message"] == "etcdserver: too many operations in txn request"
        assert refused["code"] == 3
        ranges = [{"request_range": {"key": "YQ=="}}] * 128
        assert (await post(served, "kv/txn", {"success": ranges})).status == 200


@pytest.mark.parametrize(
    "body",
    [
        b'{"unknown":[%b0]}' % (b"0," * 5000),
        b'{"unknown":[%b0]}' % (b"[[{}]]," * 2000),
        b'{%b"x":0}' % b"".join(b'"%d":0,' % number for number in range(5000)),
        b'{"create_request":{"filters":[%b0]}}' % (b"0," * 5000),
        b"{}" * 5000,
    ],
    ids=len,
)
async def test_large_body_is_parsed_over_many_turns(body, monkeypatch):
    # Each look at the clock takes ten microseconds, however fast the machine is.
    monkeypatch.setattr(
        "raftkv.server.loop.time_limit.perf_counter", itertools.count(0, 1e-5).__next__
    )
    task = asyncio.create_task(parse_requests(body, WatchRequest, is_stream=True, txn_ops_max=1))
    turns = 0
    while not task.done():
        turns += 1
        await asyncio.sleep(0)
    assert task.result()
    assert turns >= 10


@pytest.mark.parametrize(
    "body",
    [
        *(b'{"x":%b}' % each for each in (b"", b"[1,]", b"[1 2]", b"{1:2}", b"[}", b"nul", b"01")),
        *(b'{"key":"aw",}', b'{"key" "aw"}', b'{"key":"aw"', b'{"key":no}'),
        b'{"x":1e99999999999999999999}',
        b'{"x":%b}' % (b"[" * 101 + b"]" * 101),
        b'{"x":{"a":1,"a":2}}',
    ],
    ids=lambda body: body[:20].decode(),
)  # fmt: skip
async def test_syntax_errors_are_rejected_anywhere(body):
    with pytest.raises(ValueError, match=r"Expecting|range|deeply|duplicate"):
        await parse_requests(body, PutRequest, is_stream=False, txn_ops_max=1)


TOKENS = [
    *("{", '"success"', ":", "[", "{", '"request\\u005fput"', ":", "{", '"key"', ":", '"aw"', ","),
    *('"lease"', ":", "5", ",", '"value"', ":", "null", "}", "}", ",", "{", "}", "]", ","),
    *('"failure"', ":", "[", "]", ",", '"x"', ":", "[", "1", ",", "{", '"y"', ":", "2", "}", "]"),
    "}",
]


@pytest.mark.parametrize("space", ["", " ", "\r\n\t "])
async def test_white_space_is_allowed_around_every_token(space):
    body = space.join(["", *TOKENS, ""]).encode()
    expected = TxnRequest(success=[{"request_put": {"key": b"k", "lease": 5}}, {}])
    parsed = await parse_requests(body, TxnRequest, is_stream=False, txn_ops_max=9)
    assert parsed == [expected.SerializeToString()]


async def test_a_body_that_is_cut_short_or_lacks_a_token_is_rejected():
    cut = [TOKENS[:at] for at in range(1, len(TOKENS))]
    incomplete = [TOKENS[:at] + TOKENS[at + 1 :] for at in range(len(TOKENS))]
    for tokens in cut + incomplete:
        with pytest.raises(ValueError, match=r"Expecting|must be"):
            await parse_requests(
                " ".join(tokens).encode(), TxnRequest, is_stream=False, txn_ops_max=9
            )
