"""Parsing of requests for a single key."""

import pytest
from multidict import CIMultiDict

from raftkv.kv.commands import Append, Condition, Delete, Increment, Put, ReturnPrevious
from raftkv.node.events import Consistency
from raftkv.server.http import keys
from raftkv.server.http.keys import Write, parse_read
from raftkv.server.problems import Refused
from raftkv.server.web.calls import Request

NO_HEADERS: CIMultiDict[str] = CIMultiDict()


def headers(**lines: str) -> CIMultiDict[str]:
    return CIMultiDict({name.replace("_", "-"): value for name, value in lines.items()})


# ---- reads ----------------------------------------------------------------------------------


def test_a_plain_read_is_linearizable() -> None:
    asked = parse_read(b"k", "", NO_HEADERS)
    assert asked.key == b"k"
    assert asked.how == (Consistency.LINEARIZABLE, 0, 5.0, 0.0)
    assert not asked.as_json
    assert asked.if_match is asked.if_none_match is None


def test_read_parameters() -> None:
    asked = parse_read(b"k", "consistency=local&min_revision=42&timeout=250ms", NO_HEADERS)
    assert asked.how == (Consistency.LOCAL, 42, 0.25, 0.0)
    asked = parse_read(b"k", "consistency=bounded&max_stale=1m30s", NO_HEADERS)
    assert asked.how == (Consistency.BOUNDED, 0, 5.0, 90.0)


@pytest.mark.parametrize(
    ("query", "code"),
    [
        ("consistency=strong", "bad_parameter"),
        ("consistency=", "bad_parameter"),
        ("consistency=bounded", "bad_parameter"),
        ("max_stale=5s", "bad_parameter"),
        ("max_stale=5s&consistency=local", "bad_parameter"),
        ("max_stale=0s&consistency=bounded", "bad_parameter"),
        ("max_stale=11y&consistency=bounded", "bad_parameter"),
        ("min_revision=-1", "bad_parameter"),
        ("min_revision=", "bad_parameter"),
        ("min_revision=1e3", "bad_parameter"),
        ("min_revision=%D9%A7", "bad_parameter"),
        ("min_revision=9223372036854775808", "bad_parameter"),
        ("min_revision=" + "1" * 5000, "bad_parameter"),
        ("timeout=", "bad_parameter"),
        ("timeout=61", "bad_parameter"),
        ("timeout=0s", "bad_parameter"),
        ("timeout=-1s", "bad_parameter"),
        ("timeout=61s", "bad_parameter"),
        ("timeout=1e3s", "bad_parameter"),
        ("timeout=nans", "bad_parameter"),
        ("timeout=1d", "bad_parameter"),
        ("timeout=1s500ms2", "bad_parameter"),
        ("timeout=1s1m", "bad_parameter"),
        ("timeout=1m1s", "bad_parameter"),
        ("redirect=true", "bad_parameter"),
        ("op=append", "bad_parameter"),
        ("revision=0", "bad_parameter"),
        ("revision=-1", "bad_parameter"),
        ("revision=1.5", "bad_parameter"),
        ("revision=9223372036854775808", "bad_parameter"),
        ("prev=true", "bad_parameter"),
    ],
)
def test_read_parameters_refused(query: str, code: str) -> None:
    with pytest.raises(Refused) as caught:
        parse_read(b"k", query, NO_HEADERS)
    assert caught.value.problem.kind.code == code
    assert query.partition("=")[0].split("&")[0] in caught.value.problem.detail


def test_a_read_as_of_a_revision() -> None:
    assert parse_read(b"k", "", NO_HEADERS).revision == 0
    assert parse_read(b"k", "revision=9223372036854775807", NO_HEADERS).revision == 2**63 - 1


def test_greatest_min_revision() -> None:
    assert parse_read(b"k", "min_revision=9223372036854775807", NO_HEADERS).how.min_revision > 0


# ---- writes ---------------------------------------------------------------------------------


async def no_body(_: int) -> bytes:
    return b""


def parse_write(
    method: str, key: bytes, query: str, headers: CIMultiDict[str] = NO_HEADERS
) -> Write:
    """Values have at most 9 bytes."""
    request = Request(method, f"/v1/kv/?{query}", headers, no_body, query=query)
    return keys.parse_write(request, key, 9)


@pytest.mark.parametrize(
    ("method", "query", "command"),
    [
        ("PUT", "", Put(b"k", b"v")),
        ("DELETE", "", Delete(b"k")),
        ("POST", "op=append", Append(b"k", b"v", 9)),
        ("POST", "op=increment", Increment(b"k", 1)),
    ],
)
def test_write_operations(method: str, query: str, command: object) -> None:
    asked = parse_write(method, b"k", query)
    assert asked.complete(b"v") == command
    assert (asked.how.timeout_seconds, asked.how.may_redirect) == (5.0, False)


def test_write_parameters_and_conditions() -> None:
    asked = parse_write("PUT", b"k", "redirect=true&timeout=1m", headers(If_Match='"7"'))
    assert asked.how.may_redirect
    assert asked.how.timeout_seconds == 60.0
    assert asked.command.condition == Condition(revisions=(7,))
    asked = parse_write("POST", b"k", "op=append&redirect=false", headers(If_None_Match="*"))
    assert not asked.how.may_redirect
    assert asked.command.condition == Condition(exists=False)


def test_increments() -> None:
    for query, by in (("", 1), ("&by=5", 5), ("&by=-9223372036854775808", -(2**63))):
        asked = parse_write("POST", b"k", "op=increment" + query, NO_HEADERS)
        assert asked.complete(b"") == Increment(b"k", by)


def test_a_write_that_returns_the_previous_item() -> None:
    asked = parse_write("DELETE", b"k", "prev=true", NO_HEADERS)
    assert asked.complete(b"") == ReturnPrevious(Delete(b"k"))
    asked = parse_write("POST", b"k", "op=append&prev=true", NO_HEADERS)
    assert asked.complete(b"x") == ReturnPrevious(Append(b"k", b"x", 9))
    assert parse_write("PUT", b"k", "prev=false").complete(b"") == Put(b"k", b"")


@pytest.mark.parametrize(
    ("method", "query", "code"),
    [
        ("POST", "", "bad_parameter"),
        ("POST", "op=prepend", "bad_parameter"),
        ("POST", "op=increment&by=", "bad_parameter"),
        ("POST", "op=increment&by=1.5", "bad_parameter"),
        ("POST", "op=increment&by=9223372036854775808", "bad_parameter"),
        ("POST", "op=increment&by=-9223372036854775809", "bad_parameter"),
        ("POST", "op=increment&by=" + "1" * 5000, "bad_parameter"),
        ("POST", "op=append&by=1", "bad_parameter"),
        ("PUT", "by=1", "bad_parameter"),
        ("PUT", "op=append", "bad_parameter"),
        ("PUT", "redirect=1", "bad_parameter"),
        ("PUT", "redirect=", "bad_parameter"),
        ("PUT", "consistency=local", "bad_parameter"),
        ("PUT", "ttl=soon", "bad_parameter"),
        ("PUT", "ttl=0s", "bad_parameter"),
        ("PUT", "ttl=0.1ms", "bad_parameter"),
        ("PUT", "ttl=-1s", "bad_parameter"),
        ("PUT", "ttl=nan", "bad_parameter"),
        ("PUT", "ttl=1000000000000000000s", "bad_parameter"),
        ("PUT", "ttl=100000h", "bad_parameter"),
        ("PUT", "lease=7", "bad_parameter"),
        ("PUT", "lease=00000000000000FF", "bad_parameter"),
        ("PUT", "lease=", "bad_parameter"),
        ("PUT", "ttl=30s&lease=00000000000000ff", "bad_parameter"),
        ("DELETE", "ttl=30s", "bad_parameter"),
        ("POST", "op=append&ttl=30s", "bad_parameter"),
        ("PUT", "prev=1", "bad_parameter"),
        ("DELETE", "prefix=a", "bad_parameter"),
    ],
)
def test_write_parameters_refused(method: str, query: str, code: str) -> None:
    with pytest.raises(Refused) as caught:
        parse_write(method, b"k", query, NO_HEADERS)
    assert caught.value.problem.kind.code == code


@pytest.mark.parametrize(
    ("text", "ttl_ms"),
    [("30s", 30_000), ("1m30s", 90_000), ("500ms", 500), ("1.5s", 1500), ("1h1m1s1ms", 3_661_001)],
)
def test_a_key_with_a_lease(text: str, ttl_ms: int) -> None:
    asked = parse_write("PUT", b"k", f"ttl={text}", NO_HEADERS)
    assert asked.complete(b"v") == Put(b"k", b"v", None, 0, ttl_ms)
    asked = parse_write("PUT", b"k", "lease=00000000000000ff", NO_HEADERS)
    assert asked.complete(b"v") == Put(b"k", b"v", None, 255)


def test_commands() -> None:
    condition = Condition(exists=True)
    match = headers(If_Match="*")
    put = parse_write("PUT", b"k", "", match).complete(b"v")
    append = parse_write("POST", b"k", "op=append", match).complete(b"v")
    delete = parse_write("DELETE", b"k", "", match).complete(b"")
    assert put == Put(b"k", b"v", condition)
    assert append == Append(b"k", b"v", 9, condition)
    assert delete == Delete(b"k", condition)
