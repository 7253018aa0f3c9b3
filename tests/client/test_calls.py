"""The client against real listeners and misbehaving servers."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from urllib.parse import unquote_to_bytes

import pytest
from hypothesis import given
from hypothesis import strategies as st
from yarl import URL

from raftkv.client import Client, Deleted, Written
from raftkv.client.errors import (
    AccessError,
    ConditionFailedError,
    OutcomeUnknownError,
    RequestFailedError,
    UnreachableError,
)
from raftkv.client.protocol.origin import parse_endpoint
from raftkv.client.protocol.wire import key_path
from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.http.parameters import key_of_base64url, key_of_path
from tests.client.support import open_session, write_token_file
from tests.server.http.fake_driver import FakeDriver
from tests.server.http.harness import Served, serving
from tests.support.dead_addresses import REFUSED
from tests.support.embedded import embedded_node
from tests.support.http_relay import Fault, Scripted, in_turn, refusal
from tests.support.timing import time_limit


@asynccontextmanager
async def client_of(
    *served: Served, timeout_seconds: float = 60.0, retry_writes: bool = True
) -> AsyncIterator[Client]:
    endpoints = [f"127.0.0.1:{each.port}" for each in served]
    async with Client(
        endpoints, timeout_seconds=timeout_seconds, retry_writes=retry_writes
    ) as client:
        yield client


# ---- plain use ------------------------------------------------------------------------------


async def test_put_get_append_delete(node) -> None:
    async with Client(node.url, timeout_seconds=60) as client:
        assert await client.get(b"k") is None
        assert await client.put(b"k", b"one") == Written(1, 1)
        assert await client.append(b"k", b"\xff") == Written(2, 2)
        item = await client.get(b"k", consistency="local", min_revision=2)
        assert item is not None
        assert (item.value, item.create_revision, item.mod_revision) == (b"one\xff", 1, 2)
        assert (item.version, item.revision) == (2, 2)
        query = node.relay.requests[-1].query
        assert (query["consistency"], query["min_revision"]) == ("local", "2")
        assert await client.delete(b"k") == Deleted(1, 3)
        assert await client.delete(b"k") == Deleted(0, 3)
        assert await client.put(b"empty", b"") == Written(4, 1)
        empty = await client.get(b"empty")
        assert empty is not None
        assert empty.value == b""


async def test_conditions(node) -> None:
    async with Client(node.url, timeout_seconds=60) as client:
        await client.put(b"k", b"one", create_only=True)
        with pytest.raises(ConditionFailedError) as caught:
            await client.put(b"k", b"two", create_only=True)
        assert caught.value.mod_revision == 1
        with pytest.raises(ConditionFailedError):
            await client.append(b"k", b"two", if_match=7)
        await client.put(b"k", b"two", if_match=1)
        with pytest.raises(ConditionFailedError) as caught:
            await client.delete(b"absent", if_match=7)
        assert caught.value.mod_revision is None


async def test_status_and_cluster(node) -> None:
    async with Client(node.url, timeout_seconds=60) as client:
        assert (await client.status(client.endpoints[0]))["name"] == "n1"
        assert (await client.cluster())["fault_tolerance"] == 0


@given(st.binary(min_size=1, max_size=KEY_BYTES_MAX))
def test_key_path_round_trips(key: bytes) -> None:
    path = key_path(key)
    if path.startswith("/v1/kv/"):
        text = path.removeprefix("/v1/kv/")
        assert key_of_path(text) == unquote_to_bytes(text) == key
        assert not {"", ".", ".."} & set(text.split("/"))
    else:
        assert key_of_base64url(path.removeprefix("/v1/k/")) == key


@pytest.mark.parametrize("key", [b"..", b"a/../b", b"./a", b"a//b", b"/a", b"a/", b"/"])
def test_keys_that_proxies_would_normalize_use_base64url(key: bytes) -> None:
    assert key_path(key).startswith("/v1/k/")


@pytest.mark.parametrize("key", [b"a", b"a/b", b"...", b".a", b"a%2Fb", b"\xff", b"a b+c?d#e"])
async def test_readable_keys_are_sent_verbatim(node, key: bytes) -> None:
    assert key_path(key).startswith("/v1/kv/")
    async with Client(node.url, timeout_seconds=60) as client:
        await client.put(key, b"v")
        assert list(node.values()) == [key]


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("127.0.0.1:7400", "http://127.0.0.1:7400"),
        ("http://db:7400/", "http://db:7400"),
        ("https://db", "https://db"),
        ("[::1]:7400", "http://[::1]:7400"),
    ],
)
def test_endpoints(text: str, url: str) -> None:
    assert str(parse_endpoint(text)) == url


@pytest.mark.parametrize("text", ["", "http://", "ftp://db", "http://db/path", "db:port", ":7400"])
def test_invalid_endpoint_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="is not an endpoint"):
        parse_endpoint(text)


def test_a_client_needs_an_endpoint() -> None:
    with pytest.raises(ValueError, match="at least one"):
        Client([])


# ---- failures and retries -------------------------------------------------------------------


async def test_fails_over_when_connection_is_refused(node) -> None:
    async with Client([REFUSED, node.url], timeout_seconds=60) as client:
        assert await client.put(b"k", b"v") == Written(1, 1)
    assert node.revision == 1


async def test_fail_fast_raises_immediately_when_no_endpoint_listens() -> None:
    async with (
        Client([REFUSED, REFUSED], timeout_seconds=3600, fail_fast=True) as client,
        asyncio.timeout(60),
    ):
        with pytest.raises(UnreachableError, match="connection refused"):
            await client.put(b"k", b"v")
        with pytest.raises(UnreachableError, match="connection refused"):
            await client.status(client.endpoints[0])


async def test_dns_failure_names_the_host(monkeypatch: pytest.MonkeyPatch) -> None:
    def resolve(*_args: object, **_kwargs: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr("socket.getaddrinfo", resolve)
    async with Client(["http://nosuch.invalid:7400"], fail_fast=True) as client:
        with pytest.raises(UnreachableError, match=r"resolve nosuch\.invalid"):
            await client.get(b"k")


async def test_uncommitted_write_is_retried_on_another_endpoint() -> None:
    refusing = FakeDriver(failure=Failure(FailureCode.NO_LEADER, "no leader"))
    async with serving(refusing) as first, serving() as second, client_of(first, second) as client:
        assert await client.put(b"k", b"v") == Written(101, 1)
        # The second node gets it once without a session, and once in the session that it offers.
        assert (len(refusing.commands), len(second.driver.commands)) == (1, 2)


async def test_unknown_outcome_is_not_retried_without_idempotency_key() -> None:
    unknown = FakeDriver(failure=Failure(FailureCode.UNKNOWN, "the leader went away"))
    async with (
        serving(unknown) as first,
        serving() as second,
        client_of(first, second, retry_writes=False) as client,
    ):
        for call in (client.put(b"k", b"v"), client.append(b"k", b"v"), client.delete(b"k")):
            with pytest.raises(OutcomeUnknownError, match="may or may not"):
                await call
        assert (len(unknown.commands), len(second.driver.commands)) == (3, 0)


async def test_rejection_is_not_retried(node) -> None:
    async with Client(node.url, timeout_seconds=60) as client:
        with pytest.raises(RequestFailedError) as caught:
            await client.put(b"k", b"x" * ((1 << 20) + 1))
        assert (caught.value.status, caught.value.code) == (413, "too_large")
        with pytest.raises(RequestFailedError, match=f"1 to {KEY_BYTES_MAX} bytes"):
            await client.get(b"x" * (KEY_BYTES_MAX + 1))
        assert node.revision == 0


async def test_retry_after_is_honoured() -> None:
    refusing = FakeDriver(failure=Failure(FailureCode.NO_LEADER, "no leader"))
    async with serving(refusing) as served, client_of(served, timeout_seconds=1) as client:
        with pytest.raises(RequestFailedError) as caught:
            await client.put(b"k", b"v")
        assert caught.value.code == "no_leader"
        # Retry-After says 1 s, which is beyond the deadline.
        assert len(refusing.commands) == 1


@asynccontextmanager
async def connected_to(node, *, timeout_seconds=60, **options):
    """Yield a client that has a session and a connection, with no request on record."""
    async with Client(
        [node.url], timeout_seconds=timeout_seconds, prefer_leader=False, **options
    ) as client:
        with suppress(AccessError):
            await (
                client.delete(b"other")
                if options.get("retry_writes") is False
                else open_session(client, node)
            )
        node.relay.requests.clear()
        yield client


# This ends a call's retries at once, because it is beyond the deadline.
MUCH_LATER = {"Retry-After": "3600"}


@pytest.mark.parametrize("method", ["PUT", "DELETE", "POST"])
async def test_broken_pooled_connection_does_not_resend_a_write(node, method):
    written = node.put("k", b"v")
    async with connected_to(node, retry_writes=False) as client:
        calls = {
            "PUT": lambda: client.put(b"k", b"v"),
            "DELETE": lambda: client.delete(b"k"),
            "POST": lambda: client.append(b"k", b"v"),
        }
        # HTTP libraries resend a request when a reused connection closes without a response.
        node.relay.faults = in_turn(Fault(after=True))
        with pytest.raises(OutcomeUnknownError):
            await calls[method]()
    assert [request.method for request in node.relay.requests] == [method]
    assert node.revision == written + 1


async def test_retried_write_is_byte_identical(node):
    start = node.revision
    async with connected_to(node) as client:
        node.relay.faults = in_turn(Fault(after=True), Fault(after=True))
        assert await client.put(b"k", b"v") == Written(start + 1, 1)
        attempts = [
            (each.method, each.target, each.headers.items(), each.body)
            for each in node.relay.requests
        ]
        assert attempts == [attempts[0]] * 3
        # A new call gets a new key.
        assert await client.put(b"k", b"v") == Written(start + 2, 2)
    first, *_, last = (request.headers["Idempotency-Key"] for request in node.relay.requests)
    assert first is not None
    assert first != last


async def test_outcome_stays_unknown_until_it_is_resolved(node):
    async with connected_to(node) as client:
        # The first response is lost. Later "not committed" responses say nothing about that
        # attempt.
        node.relay.faults = in_turn(
            Fault(after=True),
            refusal(503, "no_leader"),
            refusal(503, "no_leader", headers=MUCH_LATER),
        )
        with pytest.raises(OutcomeUnknownError):
            await client.put(b"k", b"v", create_only=True)
    assert len(node.relay.requests) == 3
    assert node.get("k") == b"v"


@pytest.mark.parametrize(
    ("token", "error"),
    [
        # The replayed outcome of the first attempt.
        ("right", ConditionFailedError),
        # An error that does not come from an applied command resolves nothing.
        ("wrong", OutcomeUnknownError),
    ],
)
async def test_only_an_applied_outcome_resolves_a_lost_attempt(tmp_path, token, error):
    token_file = write_token_file(tmp_path / "tokens", right="write")
    with embedded_node(auth_token_file=token_file) as node:
        node.headers = {"Authorization": "Bearer right"}
        node.put("k", b"exists")
        async with connected_to(node, token=token) as client:
            node.relay.faults = in_turn(Fault(after=True))
            with pytest.raises(error):
                await client.put(b"k", b"v", create_only=True)
        assert len(node.relay.requests) == 2


async def test_unknown_outcome_is_retried_with_the_same_key(node):
    start = node.revision
    async with connected_to(node) as client:
        node.relay.faults = in_turn(refusal(504, "unknown", outcome="unknown", retryable=False))
        assert await client.append(b"k", b"v") == Written(start + 1, 1)
    first, second = (request.headers["Idempotency-Key"] for request in node.relay.requests)
    assert first is not None
    assert first == second


async def test_retries_end_at_the_deadline(node):
    async with connected_to(node, timeout_seconds=2) as client, asyncio.timeout(60):
        # A node would send Retry-After, which leaves little time for a second attempt.
        node.relay.faults = lambda _: refusal(503, "no_leader")
        with pytest.raises(RequestFailedError) as caught:
            await client.put(b"k", b"v")
    assert caught.value.code == "no_leader"
    assert len(node.relay.requests) >= 2


@pytest.mark.long
async def test_read_is_retried_after_a_broken_connection(node):
    written = node.put("k", b"v")
    node.relay.faults = in_turn(Fault(before=True), Fault(after=True))
    async with Client([node.url], timeout_seconds=60) as client:
        item = await client.get(b"k")
    assert item is not None
    assert (item.value, item.mod_revision) == (b"v", written)
    assert len(node.relay.requests) == 3


async def test_proxy_error_page_leaves_write_outcome_unknown(node):
    page = Scripted(502, b"oops")
    async with connected_to(node, retry_writes=False) as client:
        node.relay.faults = in_turn(page, page, Scripted(502, b"oops", MUCH_LATER))
        with pytest.raises(OutcomeUnknownError, match="502"):
            await client.put(b"k", b"v")
        assert len(node.relay.requests) == 1
        with pytest.raises(RequestFailedError, match="502"):
            await client.get(b"k")
        assert len(node.relay.requests) == 3  # a read is safe to repeat


async def test_server_error_on_a_read_is_not_an_unknown_outcome(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def wrong_result(*_: object) -> Written:
        return Written(1, 1)  # wrong result type for a read: a server bug

    async with serving() as served, client_of(served) as client:
        monkeypatch.setattr(served.driver, "read", wrong_result)
        with pytest.raises(RequestFailedError, match="internal error"):
            await client.get(b"k")


async def test_success_from_a_foreign_server_is_an_error(node):
    async with connected_to(node) as client:
        node.relay.faults = lambda _: Scripted(200, b"hi")
        with pytest.raises(OutcomeUnknownError, check=lambda error: error.code == "foreign_answer"):
            await client.put(b"k", b"v")
        with pytest.raises(RequestFailedError, check=lambda error: error.code == "foreign_answer"):
            await client.get(b"k")
        with pytest.raises(RequestFailedError, check=lambda error: error.code == "foreign_answer"):
            await client.status(client.endpoints[0])


async def test_redirects_are_not_followed(node):
    async with connected_to(node) as client:
        node.relay.faults = lambda _: Scripted(307, headers={"Location": "/elsewhere"})
        with pytest.raises(OutcomeUnknownError, match="307"):
            await client.put(b"k", b"v")
        assert len(node.relay.requests) == 1


async def test_write_timeout_is_an_unknown_outcome() -> None:
    driver = FakeDriver(gate=asyncio.Event())
    async with (
        serving(driver) as served,
        client_of(served, timeout_seconds=time_limit(0.5), retry_writes=False) as client,
    ):
        with pytest.raises(OutcomeUnknownError, match="timed out"):
            await client.put(b"k", b"v")
        assert len(driver.commands) == 1


async def test_unopened_client_raises() -> None:
    with pytest.raises(RuntimeError, match="context manager"):
        await Client([REFUSED]).get(b"k")


@pytest.mark.parametrize(
    "text",
    [
        "db",
        "HTTP://DB:80/",
        "https://db:443",
        "https://db:80",
        "[::1]:7400",
        "http://ann:pw@db:1",
        "straße.example:1",
    ],
)
def test_endpoint_means_the_same_as_its_url(text: str) -> None:
    url = URL(text if "://" in text else f"http://{text}").origin()
    origin = parse_endpoint(text)
    assert (origin, origin.authority) == (
        (url.scheme, url.raw_host, url.port),
        url.host_port_subcomponent,
    )
    assert Client([url]).endpoints == (URL(str(url)),)
