"""Given the same bytes, the fast path and aiohttp make the same node requests and responses."""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.kv.outcomes import (
    ConditionFailed,
    Deleted,
    IdempotencyMismatch,
    Incremented,
    Item,
    LockLost,
    NotACounter,
    Replayed,
    Returned,
    TooLarge,
    Written,
)
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.api.settings import ApiSettings
from raftkv.server.auth.tokens import Tokens
from raftkv.server.config.flags import Flags
from raftkv.server.loop.turns import Work
from tests.server.http import harness
from tests.server.http.fake_driver import FakeDriver, store_at
from tests.server.http.fast.support import TOKEN, answer, request
from tests.server.http.harness import SECONDS_MAX, Served, serving

LIMITS = ApiSettings("n1", Flags(max_value_bytes=1000), linger_seconds=0.05)

# The chunks to send, and the number of responses to wait for.
Step = tuple[list[bytes], int]


class AtOnce:
    """Replaces `Turns`, so that both listeners process input at the same moment.

    Whether a connection stays open after an error depends on how much has arrived.
    """

    def before(self, take: Work) -> None:
        take()

    def after(self, write: Work) -> None:
        asyncio.get_running_loop().call_soon(write)


def driver_without_turns() -> FakeDriver:
    driver = FakeDriver()
    driver.turns = AtOnce()
    return driver


class Pair:
    """A listener of each kind, with identical nodes."""

    def __init__(self, fast: Served, usual: Served) -> None:
        self.fast, self.usual = fast, usual

    def reset(self, failure: Failure | None = None) -> None:
        for served in (self.fast, self.usual):
            driver = served.driver
            driver.store = store_at(100)
            driver.failure = failure
            driver.outcomes.clear()
            driver.commands.clear()
            driver.reads.clear()
            driver.queries.clear()
            driver.timeouts.clear()

    async def compare(self, steps: list[Step]) -> list[bytes]:
        """Send the same bytes to both, assert equal behavior, and return the responses."""
        fast, usual = await asyncio.gather(exchange(self.fast, steps), exchange(self.usual, steps))
        if len(usual) == 2 and usual[0].startswith(b"HTTP/1.0 400"):
            # aiohttp rejects everything that arrives with bad headers; the fast path serves the
            # good requests.
            assert fast[-2:] == usual
            return fast
        assert fast == usual
        for name in ("commands", "reads", "queries", "timeouts", "max_stale_seconds"):
            assert getattr(self.fast.driver, name) == getattr(self.usual.driver, name)
        assert self.fast.driver.items == self.usual.driver.items
        return fast


async def exchange(served: Served, steps: list[Step]) -> list[bytes]:
    """Return the normalized responses, until all have arrived or the server closes."""
    got: list[bytes] = []
    async with asyncio.timeout(SECONDS_MAX), served.connect() as raw:
        try:
            for pieces, answers in steps:
                for piece in pieces:
                    raw.send(piece)
                    await asyncio.sleep(0)
                for _ in range(answers):
                    got.append(await answer(raw.reader))  # noqa: PERF401 keeps what came before
        except (asyncio.IncompleteReadError, ConnectionError) as error:
            got.append(b"closed" + getattr(error, "partial", b""))
    return got


class Both:
    """Runs both listeners for as long as a module's tests need them."""

    def __init__(self, runner: asyncio.Runner, pair: Pair) -> None:
        self.runner, self.pair = runner, pair

    def compare(self, *steps: Step) -> list[bytes]:
        return self.runner.run(self.pair.compare(list(steps)))


@pytest.fixture(scope="module", params=[False, True], ids=["open", "tokens"])
def both(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Both]:
    tokens: Tokens | None = None
    if request.param:
        file = tmp_path_factory.mktemp("tokens") / "tokens"
        # sha256 of TOKEN
        digest = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        file.write_text(f"{digest} write\n")
        tokens = Tokens(file)
        tokens.load()
    stack = AsyncExitStack()

    async def start() -> Pair:
        fast = await stack.enter_async_context(
            serving(driver_without_turns(), settings=LIMITS, tokens=tokens)
        )
        harness.is_fast = False
        try:
            usual = await stack.enter_async_context(serving(settings=LIMITS, tokens=tokens))
        finally:
            harness.is_fast = True
        return Pair(fast, usual)

    with asyncio.Runner() as runner:
        yield Both(runner, runner.run(start()))
        runner.run(stack.aclose())


KEYS = (
    "a",
    "b",
    "n",
    "%61",
    "%FF",
    "a%2Fb",
    "a/../b",
    "//",
    "%2",
    "%zz",
    "",
    "x" * (KEY_BYTES_MAX + 1),
    "a+b",
    "!$&'",
)
QUERIES = (
    "", "", "", "", "", "", "?", "?prev=true", "?ttl=30s", "?ttl=0s", "?timeout=2s", "?timeout=0",
    "?op=append", "?op=increment", "?op=increment&by=-5", "?by=1", "?consistency=local",
    "?consistency=bounded&max_stale=5s", "?min_revision=100", "?revision=101", "?revision=9999",
    "?lease=0000000000000065", "?redirect=true", "?x=1", "?prev=true&prev=true", "?prev=%74rue",
    "?after=1&wait=1ms", "?timeout=%FF", "?timeout=2500ms", "?timeout=61s", "?timeout=1s&prev=true",
)  # fmt: skip
HEADERS = (
    "Accept: */*", "Accept: application/json", "accept: application/json;q=0.5, text/html",
    "If-Match: *", 'If-Match: "101"', 'If-Match: "101-j"', "If-Match: 101", "If-None-Match: *",
    'If-None-Match: "101"', 'If-None-Match: W/"101"', "Idempotency-Key: 1", "Idempotency-Key: a b",
    "X-RaftKV-Fence: l:7", "X-RaftKV-Fence: l", "X-RaftKV-Cluster: c1", "X-RaftKV-Cluster: c2",
    "Origin: http://localhost", "Origin: http://evil.example", "User-Agent: test", "X-Other:  x",
    "Connection: keep-alive", "Connection: close", "Content-Encoding: gzip", "Expect: 100-continue",
    "Content-Type: text/plain", f"Authorization: Bearer {TOKEN}", "Authorization: Bearer x",
    "Host: localhost", "Transfer-Encoding: chunked", "Bad Header: x", "Upgrade: h2c",
)  # fmt: skip


paths = st.builds(
    lambda key, query: f"kv/{key}{query}",
    st.sampled_from(("a", "a", "b", "n")) | st.sampled_from(KEYS),
    st.just("") | st.sampled_from(QUERIES),
)
requests = st.builds(
    request,
    st.sampled_from(("GET", "PUT", "PUT", "DELETE", "POST", "PATCH")),
    paths | st.sampled_from(("k/YQ", "k/YQ==", "k/Y", "k/", "kv", "kv?prefix=", "cluster")),
    st.just([]) | st.lists(st.sampled_from(HEADERS), max_size=3),
    st.none() | st.sampled_from((b"", b"7", b"value", b"\xff\x00", b"x" * 1000, b"x" * 1001)),
    has_token=st.sampled_from((True, True, True, False)),
)
FAILURES = (
    Failure(FailureCode.UNKNOWN, "the connection broke"),
    Failure(FailureCode.NO_LEADER, "no leader"),
    Failure(FailureCode.OVERLOADED, "too much"),
    Failure(FailureCode.QUOTA, "full"),
    Failure(FailureCode.COMPACTED, "gone", revision=7),
)


def pieces(data: bytes, cuts: list[int]) -> list[bytes]:
    """``data`` cut into one part more than there are ``cuts``."""
    edges = [0, *sorted(cut % (len(data) + 1) for cut in cuts), len(data)]
    return [data[start:end] for start, end in pairwise(edges)]


@settings(max_examples=80, deadline=None)
@given(
    st.lists(requests, min_size=1, max_size=3),
    st.lists(st.integers(0, 1000), max_size=2),
    st.none() | st.none() | st.sampled_from(FAILURES),
)
def test_generated_requests(
    both: Both, asked: list[bytes], cuts: list[int], failure: Failure | None
) -> None:
    both.pair.reset(failure)
    both.compare(*((pieces(each, cuts), 1) for each in asked))


# aiohttp rejects everything that arrives with bad headers, so these are all valid.
good_requests = st.builds(
    request,
    st.sampled_from(("GET", "GET", "PUT", "DELETE")),
    st.sampled_from(("kv/a", "kv/b", "kv/a?prev=true", "kv/a?x=1", "k/YQ", "kv/", "cluster")),
    st.sampled_from(
        ([], [], ["Accept: application/json"], ["If-Match: *"], ["Idempotency-Key: 1"])
    ),
    st.sampled_from((None, b"v")),
    has_token=st.just(True),
)


@settings(max_examples=40, deadline=None)
@given(st.lists(good_requests, min_size=2, max_size=40), st.lists(st.integers(0, 9999), max_size=5))
def test_pipelined_requests(both: Both, asked: list[bytes], cuts: list[int]) -> None:
    both.pair.reset()
    data = b"".join(asked)
    # A route that ignores its body closes the connection if the body has not arrived, and behind
    # other requests that is a race. `test_generated_requests` separates headers from bodies.
    cuts = [cut for cut in cuts if not data[: cut % (len(data) + 1) + 1].endswith(b"\r\n\r\nv")]
    both.compare((pieces(data, cuts), len(asked)))


@settings(max_examples=40, deadline=None)
@given(requests, st.data())
def test_requests_with_a_byte_changed(both: Both, asked: bytes, data: st.DataObject) -> None:
    both.pair.reset()
    at = data.draw(st.integers(0, asked.index(b"\r\n\r\n") - 1))
    bad = (b"", b"\r", b"\n", b" ", b"\t", b":", b"\x00", b"\xff", b"%")
    changed = asked[:at] + data.draw(st.sampled_from(bad)) + asked[at + 1 :]
    # This ends the exchange, even if it is parsed as part of the first request.
    last = request("GET", "kv/a", ["Connection: close"], None, has_token=True)
    both.compare(([changed + last], 3))


def test_outcomes_of_writes(both: Both) -> None:
    put = request("PUT", "kv/a", [], b"v", has_token=True)
    item = Item(b"a", b"\xff", 1, 2, 3, 4)
    for outcome in (
        Written(7, 1), Written(8, 2), ConditionFailed(7, 3), ConditionFailed(7, 0), TooLarge(7, 9),
        Replayed(9, Written(7, 1)), Replayed(9, Returned(Written(7, 2), item)),
        Replayed(9, ConditionFailed(7, 3)), Returned(Written(7, 2), None), NotACounter(7),
        Incremented(7, 1, 5), Deleted(7, 1), IdempotencyMismatch(7), LockLost(7),
    ):  # fmt: skip
        both.pair.reset()
        for served in (both.pair.fast, both.pair.usual):
            served.driver.outcomes.append(outcome)
        (answer,) = both.compare(([put], 1))
        assert answer.startswith(b"HTTP/1.1 ")


@pytest.mark.parametrize("path", ["kv/a", "kv/a%3A%FF?timeout=2500ms", "kv/%zz", "kv/?timeout=1s"])
@pytest.mark.parametrize(
    "headers",
    [
        ["Idempotency-Key: 1"],
        ["If-Match: *", "Idempotency-Key: 1"],
        ["Idempotency-Key: 1", "Idempotency-Key: 2"],
        ["Idempotency-Key: " + "x" * 129],
    ],
    ids=["only", "with a condition", "twice", "too long"],
)
def test_key_in_the_last_line(both: Both, path: str, headers: list[str]) -> None:
    """Both paths must give the write the same fingerprint, or its retry could be refused."""
    both.pair.reset()
    last_lines = "".join(f"\r\n{line}" for line in headers).encode() + b"\r\n\r\n"
    plain = request("PUT", path, [], b"v", has_token=True)
    both.compare(([plain.replace(b"\r\n\r\n", last_lines)], 1))


def test_items_of_every_kind(both: Both) -> None:
    for value in (b"", b"v", b"\xff" * 1000):
        both.pair.reset()
        put = request("PUT", "kv/a?ttl=30s", [], value, has_token=True)
        again = request("PUT", "kv/a", [], value, has_token=True)
        get = request("GET", "kv/a", [], None, has_token=True)
        as_json = request("GET", "kv/a", ["Accept: application/json"], None, has_token=True)
        for sent in (put, get, as_json, again, get):
            (answer,) = both.compare(([sent], 1))
            assert answer.startswith((b"HTTP/1.1 200 OK", b"HTTP/1.1 201 Created"))


def test_fast_path_was_used(both: Both) -> None:
    """Otherwise these tests would compare aiohttp with itself."""
    both.pair.reset()

    async def ask() -> None:
        async with both.pair.fast.connect() as raw:
            for method in ("PUT", "GET", "DELETE"):
                raw.send(request(method, "kv/a", [], None, has_token=True))
                await raw.answer()
            assert not both.pair.fast.server.connections
            assert both.pair.fast.server.connection_count == 1

    both.runner.run(ask())
