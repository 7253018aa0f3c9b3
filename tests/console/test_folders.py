"""Deleting and restoring folders in a real browser."""

import asyncio
import io
import json

import aiohttp
import pytest

from tests.console.chromium import Chromium
from tests.console.network import Network
from tests.console.opened import IS_CONFIRMING, NEEDS_CHROMIUM, VALUE, Keys, console, open_key
from tests.support.cluster import Cluster
from tests.support.http_relay import Fault, HttpRelay, in_turn

pytestmark = NEEDS_CHROMIUM

IN_A = {"view": "keys?prefix=a/", "count": 1}


async def delete_folder(page, outcome="Deleted"):
    await page.click("#delete-folder")
    await page.click("#confirm-yes")
    await page.wait_text("#folder-notice", outcome)


async def restore(page, what, outcome):
    await page.click(f"#deletions [aria-label='Restore {what}']")
    await page.wait_text("#folder-notice", outcome)


async def seconds_left(keys, key):
    text = (await keys.ask("GET", f"/v1/leases/{await keys.lease(key)}"))["remaining"]
    return int(text[:-2]) / 1000 if text.endswith("ms") else int(text[:-1])


async def test_folder_is_deleted_only_after_confirming_the_current_count(tmp_path):
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        for key in ("a/1", "a/sub/2", "ab"):
            await keys.put(key, "v")
        await page.wait_text("#list", "ab")
        is_hidden = "document.querySelector('#delete-folder').hidden"
        assert await page.js(is_hidden)
        await page.click("#list .folder")
        await page.wait(f"!{is_hidden}")
        await page.click("#delete-folder")
        await page.wait(IS_CONFIRMING)
        assert await page.text("#confirm-yes") == "Delete 2 keys"
        await keys.put("a/3", "v")
        await page.click("#confirm-yes")
        await page.wait_text("#confirm-yes", "Delete 3 keys")
        assert await keys.get("a/1") == b"v"
        await page.click("#confirm-yes")
        await page.wait_text("#folder-notice", "Deleted 3 keys")
        assert (await keys.get("a/sub/2"), await keys.get("ab")) == (None, b"v")


async def test_delete_folder_does_not_appear_in_the_place_of_another_button(tmp_path):
    async with console(tmp_path, **IN_A) as (page, _, _, keys):
        left = "document.querySelector('#show-deleted').getBoundingClientRect().left"
        before = await page.js(left)
        await keys.put("a/1", "one")
        await page.wait("document.querySelector('#delete-folder').checkVisibility()")
        assert await page.js(left) == before


async def test_deleting_a_folder_is_undone(tmp_path):
    async with console(tmp_path, view="keys?prefix=a/", count=1) as (page, _, _node, keys):
        values = {b"a/%d" % number: b"%d" % number for number in range(130)}
        values |= {b"a/\xff%d" % number: b"\xff\0" * 500_000 for number in range(4)}
        await asyncio.gather(*(keys.put(key, value) for key, value in values.items()))
        lease, ended = [(await keys.ask("POST", "/v1/leases", {"ttl": "1h"}))["id"] for _ in "ab"]
        await keys.put("a/worker", "up", f"?lease={lease}")
        await keys.put("a/former", "up", f"?lease={ended}")
        await page.wait("!document.querySelector('#delete-folder').hidden")
        await page.click("#delete-folder")
        await page.wait(IS_CONFIRMING)
        await page.click("#confirm-yes")
        await page.wait_text("#folder-notice", "Deleted 136 keys")
        await keys.put("a/7", "newer")
        await keys.ask("DELETE", f"/v1/leases/{ended}")
        await page.click("#crumbs button")
        await page.click("#undo-delete")
        await page.wait_text("#folder-notice", "Restored 134 keys")
        assert "value of 1 key:\na/7\nSkipped 1 key" in await page.text("#folder-notice")
        assert {key: await keys.get(key) for key in values} == values | {b"a/7": b"newer"}
        assert (await keys.lease("a/worker"), await keys.get("a/former")) == (lease, None)


async def test_a_folder_is_restored_after_a_reload_with_its_expiries(tmp_path, browser):
    async with console(tmp_path, **IN_A, browser=browser) as (page, _, _, keys):
        await keys.put("a/plain", b"\xff\r\n")
        await keys.put("a/trial", "on", "?ttl=7d")
        left = await seconds_left(keys, "a/trial")
        await page.click("#delete-folder")
        await page.wait_text("#confirm", "1 key has an expiry or a lease")
        assert await page.text("#confirm li") == "a/trial"
        await page.click("#confirm-yes")
        await page.wait_text("#folder-notice", "Deleted 2 keys")
        await page.reload()
        await restore(page, "2 keys under a/", "Restored 2 keys.")
        assert (await keys.get("a/plain"), await keys.get("a/trial")) == (b"\xff\r\n", b"on")
        assert await keys.lease("a/plain") == "0"
        assert await seconds_left(keys, "a/trial") == pytest.approx(left, abs=240)


async def test_undo_does_not_wait_for_the_lookup_of_leases(tmp_path):
    async with console(tmp_path, **IN_A) as (page, _, _, keys):
        await keys.put("a/trial", "on", "?ttl=7d")
        await page.js(
            """{ const realFetch = fetch;
            let lookups = 0;  // the second one follows the delete
            window.fetch = (url, how) => String(url).includes("/leases") && ++lookups === 2
              ? new Promise(() => {}) : realFetch(url, how); }"""
        )
        await delete_folder(page)
        await page.click("#undo-delete")
        await page.wait_text("#folder-notice", "Restored 1 key")
        assert await keys.get("a/trial") == b"on"


async def test_one_key_of_a_deleted_folder_keeps_its_expiry(tmp_path):
    async with console(tmp_path, **IN_A) as (page, _, _, keys):
        await keys.put("a/trial", "on", "?ttl=1h")
        await delete_folder(page)
        await open_key(page, "a/trial")
        await page.click("#undelete")
        await page.wait_text("#message", "Restored")
        assert await seconds_left(keys, "a/trial") == pytest.approx(3600, abs=240)


async def test_an_earlier_delete_is_restored_after_a_second_one(tmp_path, browser):
    async with console(tmp_path, **IN_A, browser=browser) as (page, _, _, keys):
        values = {key: f"of {key}".encode() for key in ("a/1", "a/2", "b/1", "b/2")}
        for key, value in values.items():
            await keys.put(key, value)
        await delete_folder(page, "under a/")
        await page.click("#crumbs button")
        await page.wait_text("#list", "b/")
        await page.click("#list .folder")
        await page.wait_text("#list-count", "2 keys")
        await delete_folder(page, "under b/")
        await page.click("#crumbs button")
        await page.click("#show-deleted")
        await restore(page, "2 keys under a/", "Restored 2 keys")
        assert {key: await keys.get(key) for key in values} == values | {"b/1": None, "b/2": None}


async def test_a_folder_is_restored_after_a_lost_response(tmp_path, browser):
    async with console(tmp_path, **IN_A, browser=browser) as (page, _, _, keys):
        await keys.put("a/1", "one")
        await keys.put("a/2", "two", "?ttl=1h")
        await (await Network.of(page)).plan("lose response", "lose request")
        await delete_folder(page, "It is unknown whether this was deleted")
        await page.click("#show-deleted")
        await restore(page, "2 keys under a/", "Could not restore all keys")
        await page.click("#folder-notice button")
        await page.wait_text("#folder-notice", "Restored 2 keys")
        assert (await keys.get("a/1"), await keys.get("a/2")) == (b"one", b"two")


async def test_a_delete_that_the_browser_resends_keeps_its_undo(tmp_path):
    async with console(tmp_path, **IN_A) as (page, _, node, keys), HttpRelay(node.port) as relay:
        await keys.put("a/1", "one")
        lose_first = in_turn(Fault(after=True))
        relay.faults = lambda request: lose_first(request) if request.method == "DELETE" else None
        await page.open(f"{relay.url}/#keys?prefix=a/")
        await delete_folder(page, "Deleted 1 key")
        assert sum(request.method == "DELETE" for request in relay.requests) == 2
        await page.click("#undo-delete")
        await page.wait_text("#folder-notice", "Restored 1 key")
        assert await keys.get("a/1") == b"one"
        await page.open("about:blank")


async def test_keys_whose_expiry_is_unknown_are_named_and_get_a_new_one(tmp_path):
    async with console(tmp_path, **IN_A) as (page, _, _, keys):
        page.expected.append("400")
        await keys.put("a/plain", "one")
        await keys.put("a/trial", "two", "?ttl=7d")
        await page.wait_text("#list", "trial")
        await keys.ask("DELETE", "/v1/kv?prefix=a/")
        await page.reload()
        await restore(page, "2 keys under a/", "Skipped 1 key whose lease has ended:\na/trial")
        assert (await keys.get("a/plain"), await keys.get("a/trial")) == (b"one", None)
        await page.fill("#restore-ttl", "tomorrow")
        await page.press("Enter")
        await page.wait_text("#folder-notice", "Could not restore all keys")
        await page.fill("#restore-ttl", "2h")
        await page.click("#restore-expired")
        await page.wait_text("#folder-notice", "Restored 1 key")
        assert await keys.get("a/trial") == b"two"
        assert await seconds_left(keys, "a/trial") == pytest.approx(7200, abs=240)


async def test_later_deletions_do_not_hide_a_large_one(tmp_path):
    async with console(tmp_path, view="keys", count=1) as (page, _, _, keys):
        await keys.put("a/sub/1", "one")
        await keys.put("a/sub/2", "two")
        await keys.ask("DELETE", "/v1/kv?prefix=a/sub/")
        for number in range(30):
            await keys.put(f"a/job-{number}", "done")
            await keys.ask("DELETE", f"/v1/kv/a/job-{number}")
        await page.fill("#prefix", "a/")
        await page.wait_text("#deleted-state", "of 31 deletions")
        assert "a/job-29" in await page.text("#deletions li")
        await restore(page, "2 keys under a/sub/", "Restored 2 keys")
        assert (await keys.get("a/sub/2"), await keys.get("a/job-29")) == (b"two", None)
        await keys.ask("DELETE", "/v1/kv/a/sub/1")
        await page.click("#deleted-newer")
        await page.wait_text("#deletions li", "a/sub/1")


async def test_a_restore_keeps_to_the_limits_of_the_node(tmp_path):
    async with (
        Cluster(tmp_path, 1, ("--max-txn-ops", "4")) as cluster,
        aiohttp.ClientSession() as session,
        Chromium() as page,
    ):
        keys = Keys(session, cluster.urls[0])
        values = {f"a/{number}": b"%d" % number for number in range(10)}
        for key, value in values.items():
            await keys.put(key, value)
        # etcd's API has a higher limit. This is the key a/big.
        body = json.dumps({"key": "YS9iaWc=", "value": "AAAA" * 400_000}).encode()
        await session.post(f"{cluster.urls[0]}/v3/kv/put", data=io.BytesIO(body))
        await page.open(f"{cluster.urls[0]}/#keys?prefix=a/")
        await delete_folder(page, "Deleted 11 keys")
        await page.click("#undo-delete")
        await page.wait_text("#folder-notice", "Restored 10 keys.\nCould not restore 1 key")
        assert (await page.text("#folder-notice li")).startswith("a/big: ")
        assert {key: await keys.get(key) for key in values} == values


async def test_an_undo_is_not_blamed_on_another_client(tmp_path):
    async with console(tmp_path, **IN_A) as (page, _, _, keys):
        await keys.put("a/1", "one")
        await open_key(page, "a/1")
        await delete_folder(page)
        await page.wait_text("#last-value", "one")
        await page.click("#undo-delete")
        await page.wait_text("#message", "Created again at revision 3")
        assert (await keys.get("a/1"), await page.js(VALUE)) == (b"one", "one")
        assert "another client" not in await page.text("#detail")
