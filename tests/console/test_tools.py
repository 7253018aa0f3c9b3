"""JSON tools, rollback and search in a real browser."""

import asyncio
import hashlib
from pathlib import Path

from tests.console.chromium import Chromium
from tests.console.opened import (
    FORMAT_JSON,
    IS_CONFIRMING,
    NEEDS_CHROMIUM,
    VALUE,
    console,
    open_key,
)
from tests.support.cluster import Cluster

pytestmark = NEEDS_CHROMIUM


async def test_json_is_formatted_and_not_broken_without_confirmation(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        await keys.put("app", '{"ratio":1.10}')
        await open_key(page, "app")
        await page.click(FORMAT_JSON)
        await page.click("#save")
        await page.wait_text("#notice", "Saved")
        formatted = b'{\n  "ratio": 1.10\n}'
        assert await keys.get("app") == formatted
        await page.fill("#value", '{"ratio":')
        await page.click(FORMAT_JSON)
        await page.wait_text("#notice", "Invalid JSON")
        await page.click("#save")
        await page.wait(IS_CONFIRMING)
        await page.press("Enter")  # Cancel is the default
        await page.wait("!document.querySelector('#save').disabled")
        assert (await keys.get("app"), await page.js(VALUE)) == (formatted, '{"ratio":')
        await page.click("#save")
        await page.wait(IS_CONFIRMING)
        await page.click("#confirm-yes")
        await page.wait_text("#notice", "Saved")
        assert await keys.get("app") == b'{"ratio":'


async def test_diff_and_rollback_keep_the_lease(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        await keys.put("app", "same\r\nold")
        await keys.put("app", "same\r\nnew", "?ttl=1h")
        await open_key(page, "app")
        await page.click("button[title='Show the previous version']")
        await page.wait_text("#diff .removed", "-old")
        assert await page.text("#diff .added") == "+new"
        await keys.put("app", "same\r\nnewer", "?ttl=1h")
        lease = await keys.lease("app")
        await page.wait_text("#diff .added", "+newer")
        await page.js("{ const now = Date.now; Date.now = () => now() + 5000; }")  # time to read it
        await page.click("#roll-back")
        await page.wait_text("#notice", "Rolled back")
        assert (await keys.get("app"), await keys.lease("app")) == (b"same\r\nold", lease)
        assert await page.js(VALUE) == "same\nold"


async def test_search_pages_and_survives_a_reload(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        await asyncio.gather(*(keys.put(f"svc/{number}/Port", "80") for number in range(130)))
        await keys.put("note", "the port [1]")
        await page.press("f")
        await page.wait("document.activeElement.id === 'search'")
        await page.type("port")
        await page.wait_text("#list-count", "100 matches so far")
        await page.click("#more")
        await page.wait_text("#list-count", "130 matches")
        await page.fill("#search", "svc/12?/*")
        await page.wait_text("#list-count", "10 matches")
        await page.fill("#search", "[1]")
        await page.wait_text("#list", "No matches")
        await page.click("#in-values")
        await page.wait_text("#list", "note")
        await page.js("window.isOld = true")
        await page.reload()
        await page.wait("!window.isOld && document.querySelector('#search').value === '[1]'")
        await page.wait_text("#list", "note")


async def test_rollback_does_not_overwrite_a_change_just_before_the_click(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        for value in ("old", "new"):
            await keys.put("app", value)
        await open_key(page, "app")
        await page.click("button[title='Show the previous version']")
        await page.wait_text("#diff .added", "+new")
        await page.js("{ const now = Date.now(); Date.now = () => now; }")
        await keys.put("app", "theirs")
        await page.wait_text("#diff .added", "+theirs")
        await page.click("#roll-back")
        await page.wait_text("#theirs", "theirs")
        assert await keys.get("app") == b"theirs"
        page.errors[:] = [error for error in page.errors if "412" not in error]


async def test_deleted_key_is_restored_and_lists_its_versions(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        revisions = [await keys.put("app", f"value {number}") for number in range(12)]
        await keys.ask("DELETE", "/v1/kv/app")
        await page.fill("#prefix", "app")
        await page.click("#find-deleted")
        await page.wait_text("#last-value", "value 11")
        await page.click("#undelete")
        await page.wait_text("#notice", "Restored")
        assert (await keys.get("app"), await page.js(VALUE)) == (b"value 11", "value 11")

        await page.click("button[title='List the versions']")
        await page.click("#versions .link")
        await page.wait_text("#versions", "No earlier versions")
        assert "deleted" in await page.text("#versions li:nth-child(2)")
        await page.click(f"#versions [data-revision='{revisions[0]}']")
        await page.wait_text("#diff .removed", "-value 0")
        await page.click("#roll-back")
        await page.wait_text("#notice", "Rolled back")
        assert await keys.get("app") == b"value 0"


async def test_search_finds_a_pasted_url(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        await keys.put("hook", "POST https://example.com/a?ids[]=1&b=2")
        await keys.put("other", "POST https://example.com/a-ids[]=1&b=2")
        await page.click("#in-values")
        await page.fill("#search", "https://example.com/a?ids[]=1")
        await page.wait_text("#list-count", "1 match")
        assert "hook" in await page.text("#list")


async def test_search_results_follow_changes(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        names = "[...document.querySelectorAll('#list .name')].map((n) => n.innerText).join()"
        for key in ("a/port", "b/port", "note"):
            await keys.put(key, "80")
        await page.fill("#search", "port")
        await page.wait(f"{names} === 'a/port,b/port'")
        await keys.ask("DELETE", "/v1/kv/a/port")
        await keys.put("c/port", "80")
        await page.wait(f"{names} === 'b/port,c/port'")
        await page.click("#in-values")
        await page.wait("location.hash.includes('values')")
        await keys.put("note", "the port")
        await page.wait(f"{names} === 'b/port,c/port,note'")


async def test_denied_list_is_not_shown_as_empty(tmp_path: Path) -> None:
    tokens = tmp_path / "tokens"
    grants = {"boss": "admin", "narrow": "read app/"}
    tokens.write_text(
        "".join(f"{hashlib.sha256(t.encode()).hexdigest()} {g}\n" for t, g in grants.items())
    )
    extra = ("--auth-token-file", str(tokens))
    async with Cluster(tmp_path, 1, extra, token="boss") as cluster, Chromium() as page:
        await page.open(f"{(await cluster.wait_leader()).url}/#keys")
        await page.wait("document.activeElement.id === 'token'")
        await page.type("narrow")
        await page.press("Enter")
        await page.wait("!document.querySelector('#sign-in').open")
        await page.wait_text("#list", "Access denied")
        assert "limited to a prefix, enter that whole prefix" in await page.text("#list")
        await page.fill("#prefix", "app/")
        await page.wait_text("#list", "No keys start with")
        await page.fill("#prefix", "other/")
        await page.wait_text("#list", "Access denied")
