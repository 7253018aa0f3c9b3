"""Searching a range with `match`: glob semantics, paging, bounds and grants."""

import asyncio
import math
import threading
from fnmatch import fnmatchcase
from hashlib import sha256
from urllib.parse import urlencode

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.kv.commands import Put, encode_command
from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.server.api import search
from raftkv.server.api.search import Search
from raftkv.server.auth.tokens import Tokens
from raftkv.server.problems import Refused
from tests.server.http.fake_driver import FakeDriver
from tests.server.http.harness import serving

TOKEN = {"Authorization": "Bearer app"}


def driver_with(items):
    driver = FakeDriver()
    driver.apply(*(encode_command(Put(key, value)) for key, value in items.items()))
    return driver


async def pages(served, **query):
    result = []
    while True:
        response = await served.ask("GET", f"/v1/kv?{urlencode(query)}", headers=TOKEN)
        assert response.status == 200, response.body
        result.append(response.json()["items"])
        query["cursor"] = response.json()["next_cursor"]
        if query["cursor"] is None:
            return result


async def keys(served, **query):
    return [item["key"] for page in await pages(served, **query) for item in page]


@given(st.text("ab*?[]!-é", max_size=8), st.text("ab]![-é\n", max_size=12))
def test_glob_agrees_with_fnmatch(glob, text):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(search, "_WINDOW", 2)
        matcher = Search(glob, in_values=False, ignore_case=False)
        is_match = asyncio.run(matcher.matches(text.encode(), math.inf))
    assert is_match == fnmatchcase(text, glob)
    assert not is_match or text.encode().startswith(matcher.prefix)


async def test_keys_values_and_case():
    items = {b"a/host": b"db.example", b"b/HOST": b"\xff", b"c": b"\xffthe Host", b"d": b""}
    async with serving(driver_with(items)) as served:
        assert await keys(served, match="*host*") == ["a/host"]
        assert await keys(served, match="?/host", ignore_case="true") == ["a/host", "b/HOST"]
        assert await keys(served, match="a*", prefix="b") == []
        [[item]] = await pages(served, match="*Host", match_values="true", keys_only="true")
        assert item["key"] == "c"
        assert "value" not in item


@pytest.mark.parametrize("order", ["asc", "desc"])
async def test_pages_are_bounded_and_complete(monkeypatch, order):
    monkeypatch.setattr(search, "_CHUNKS_MAX", 2)
    items = {b"k%04d" % number: b"" for number in range(2100)}
    async with serving(driver_with(items)) as served:
        assert await pages(served, match="*none*", order=order) == [[], [], []]
        expected = sorted((f"k{n:04}" for n in range(0, 2100, 100)), reverse=order == "desc")
        assert await keys(served, match="*00", limit=4, order=order) == expected
        assert max(map(len, await pages(served, match="*00", limit=4, order=order))) == 4


async def test_large_value_yields_to_the_event_loop_and_obeys_the_deadline(monkeypatch):
    monkeypatch.setattr(search, "_TURN_SECONDS", -1)
    matcher = Search("*" + "?" * 20 + "b*", in_values=True, ignore_case=False)
    task = asyncio.create_task(matcher.matches(b"a" * 100 * search._WINDOW, math.inf))
    iterations = 0
    while not task.done():
        iterations += 1
        await asyncio.sleep(0)
    assert iterations >= 100
    assert not task.result()
    with pytest.raises(Refused):
        await matcher.matches(b"a", 0)


async def test_search_is_limited_to_the_granted_prefix(tmp_path):
    (tmp_path / "tokens").write_text(f"{sha256(b'app').hexdigest()} read app/\n")
    tokens = Tokens(tmp_path / "tokens")
    tokens.load()
    driver = driver_with({b"app/a": b"secret", b"other": b"secret"})
    async with serving(driver, tokens=tokens) as served:
        assert await keys(served, match="app/*") == ["app/a"]
        assert await keys(served, match="secret", match_values="true", prefix="app/") == ["app/a"]
        for query in ("match=*", "match=app/*&match_values=true", "match=app/*&ignore_case=true"):
            assert (await served.ask("GET", f"/v1/kv?{query}", headers=TOKEN)).status == 403


@pytest.mark.parametrize(
    "query",
    [
        "match=",
        "match=" + "x" * (KEY_BYTES_MAX + 1),
        "match=%ff",
        "match=a&delimiter=/",
        "match_values=true",
    ],
    ids=lambda query: query[:20],
)
async def test_invalid_search_is_rejected(query):
    async with serving() as served:
        response = await served.ask("GET", f"/v1/kv?{query}")
        assert response.code() == "bad_parameter"
        assert "match" in response.json()["detail"]


@pytest.mark.parametrize(
    ("glob", "text"),
    [("*" + "a?" * 200 + "*", "b" * 999 + "ab" * 200), ("[a-\uffff]", "\u4e00")],
    ids=len,
)
async def test_expensive_glob_is_not_compiled_on_the_event_loop(monkeypatch, glob, text):
    threads, compile_glob = [], Search._compile
    monkeypatch.setattr(
        Search, "_compile", lambda self: threads.append(threading.get_ident()) or compile_glob(self)
    )
    matcher = Search(glob, in_values=False, ignore_case=True)
    assert await matcher.matches(text.encode(), math.inf)
    assert not await matcher.matches(b"0", math.inf)
    assert len(threads) == 1
    assert threading.get_ident() not in threads
