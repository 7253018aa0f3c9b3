"""The locks view in a real browser."""

import asyncio
from contextlib import asynccontextmanager
from urllib.parse import quote

import pytest

from tests.console.network import Network
from tests.console.opened import NEEDS_CHROMIUM, console

pytestmark = NEEDS_CHROMIUM

LOCKS = {"view": "locks", "count": 1}
# Each row as [name, holders, waiters].
ROWS = """[...document.querySelectorAll("#locks tr")].map((row) => [
  row.querySelector(".key").innerText,
  ...[".holders b", ".waiters li"].map((part) => [...row.querySelectorAll(part)].map((each) => each.textContent)),
])"""  # noqa: E501


async def take(keys, path, owner, **more):
    return await keys.ask("POST", f"/v1/{path}", {"ttl": "1h", "owner": owner, **more})


@asynccontextmanager
async def waiting(page, keys, path, owners, **more):
    """Queue the owners in order, and yield their requests."""
    async with asyncio.TaskGroup() as group:
        requests = []
        for owner in owners:
            requests.append(group.create_task(take(keys, path, owner, wait="4m", **more)))
            await page.wait_text("#locks", owner)
        yield requests
        for request in requests:
            request.cancel()


async def test_a_lock_is_released_to_its_first_waiter(tmp_path, browser):
    async with console(tmp_path, **LOCKS, browser=browser) as (page, _, _, keys):
        held = await take(keys, "locks/jobs", "stuck")
        async with waiting(page, keys, "locks/jobs", ["zoe", "ann"]) as (first, _):
            assert await page.js(ROWS) == [["jobs", ["stuck"], ["zoe", "ann"]]]
            await page.click("#locks button")
            await page.wait_text("#confirm", f"stuck holds it with token {held['token']}")
            assert "may still be running" in await page.text("#confirm")
            await page.press("Enter")  # Cancel is the default
            await page.double_click("#locks button")
            assert (await keys.ask("GET", "/v1/locks/jobs"))["owner"] == "stuck"
            await page.click("#confirm-yes")
            await page.wait_text("#locks-notice", "Released the lock jobs, which stuck held")
            assert (await first)["owner"] == "zoe"
            await page.wait_text("#locks .holders", "zoe")
            assert await page.js(ROWS) == [["jobs", ["zoe"], ["ann"]]]


async def test_only_the_token_that_was_shown_is_released(tmp_path, browser):
    async with console(tmp_path, **LOCKS, browser=browser) as (page, _, _, keys):
        page.expected.append("412")
        first = await take(keys, "locks/jobs", "worker")
        await page.click("#locks button")
        await keys.ask("DELETE", f"/v1/locks/jobs?token={first['token']}")
        second = await take(keys, "locks/jobs", "worker")
        await page.wait_text("#locks", f"token {second['token']},")
        await page.click("#confirm-yes")
        await page.wait_text("#locks-notice", "Nothing was released")
        assert (await keys.ask("GET", "/v1/locks/jobs"))["token"] == second["token"]


async def test_a_semaphore_is_one_entry_whose_permits_can_be_released(tmp_path, browser):
    async with console(tmp_path, **LOCKS, browser=browser) as (page, _, _, keys):
        path = "semaphores/exports"
        for limit, owner in enumerate(["one", "two"], 1):
            await take(keys, path, owner, limit=limit)
        await take(keys, "locks/exports", "plain")
        async with waiting(page, keys, path, ["zoe", "bob", "ann"], limit=2) as (first, *_):
            assert await page.js(ROWS) == [
                ["exports", ["plain"], []],
                ["exports", ["one", "two"], ["zoe", "bob", "ann"]],
            ]
            await page.click("[aria-label='Release permit 1 of exports']")
            await page.wait_text("#confirm", "two holds it")
            await page.click("#confirm-yes")
            assert (await first)["name"] == "exports/semaphore/1"
            await page.wait_text("#locks tr:last-child .holders", "zoe")
            assert (await page.js(ROWS))[1] == ["exports", ["one", "zoe"], ["bob", "ann"]]


async def test_a_semaphore_that_spans_pages_has_all_its_waiters(tmp_path):
    async with console(tmp_path, **LOCKS) as (page, _, _, keys):
        permits = (take(keys, f"locks/big/semaphore/{each}", f"h{each}") for each in range(1000))
        await asyncio.gather(*permits)
        async with waiting(page, keys, "semaphores/big", ["zoe", "ann"], limit=1000):
            holders = [f"h{number}" for number in range(1000)]
            assert await page.js(ROWS) == [["big", holders, ["zoe", "ann"]]]


@pytest.mark.parametrize("name", [b"a/../b//c", b"job/keepalive", b"\xff ?#%41"])
async def test_a_lock_of_any_name_is_released(tmp_path, name):
    async with console(tmp_path, **LOCKS) as (page, _, _, keys):
        assert "token" in await take(keys, f"locks/{quote(name, safe='')}", "worker")
        await page.click("#locks button")
        await page.click("#confirm-yes")
        await page.wait_text("#locks-notice", "Released")
        assert (await keys.ask("GET", "/v1/locks"))["locks"] == []


async def test_a_lost_response_is_reported_as_unknown(tmp_path):
    async with console(tmp_path, **LOCKS) as (page, _, _, keys):
        await take(keys, "locks/jobs", "worker")
        await (await Network.of(page)).plan("lose response")
        await page.click("#locks button")
        await page.click("#confirm-yes")
        await page.wait_text("#locks-notice", "It is unknown whether this was released")


async def test_locks_and_leases_are_listed_on_a_phone(tmp_path):
    async with console(tmp_path, count=1, width=390) as (page, _, _node, keys):
        owner = "worker\u202e" + "x" * 100
        lock = await keys.ask("POST", "/v1/locks/jobs", {"ttl": "1h", "owner": owner})
        await page.press("3")
        await page.wait_text("#locks", "worker\\u{202e}")
        await page.wait_text("#leases", lock["lease"])
        for expected in ("jobs", lock["lease"], "59 min"):
            await page.wait_text("#locks", expected)
        assert await page.js("document.documentElement.scrollWidth") <= 390
        await keys.ask("DELETE", f"/v1/locks/jobs?token={lock['token']}")
        await page.wait("document.querySelector('#locks-count').innerText === '0'")
