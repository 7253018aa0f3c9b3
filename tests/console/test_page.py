"""The cluster view, failover, sign-in and accessibility in a real browser."""

import hashlib
import signal
from pathlib import Path
from time import monotonic
from typing import Any

import aiohttp
import pytest
from yarl import URL

from tests.console.browser import Browser
from tests.console.chromium import Chromium
from tests.console.opened import NEEDS_CHROMIUM, Keys, console
from tests.support.cluster import Cluster
from tests.support.waiting import until

pytestmark = NEEDS_CHROMIUM

# How soon a new leader must appear after the old one is killed.
LEADER_SECONDS_MAX = 2.0


async def leader_shown(page: Browser) -> str:
    return (await page.text("#tiles [data-key=leader] b")).strip()


async def test_a_new_leader_is_shown_within_two_seconds(tmp_path: Path) -> None:
    async with console(tmp_path) as (page, cluster, node, _):
        leader = await cluster.wait_leader()
        await page.wait_text("#tiles [data-key=leader] b", leader.name)
        await page.js("window.notReloaded = true")
        killed_at = monotonic()
        leader.kill()
        others = [each.name for each in cluster.nodes if each is not leader]
        names = ", ".join(f"'{name}'" for name in others)
        await page.wait(
            "[" + names + "].includes("
            "document.querySelector('#tiles [data-key=leader] b').innerText.trim())",
            LEADER_SECONDS_MAX,
        )
        seconds = monotonic() - killed_at
        print(f"shown {seconds:.2f} s after the kill")  # noqa: T201
        assert seconds < LEADER_SECONDS_MAX
        assert await page.js("window.notReloaded") is True
        await page.wait_text("#members", "Not responding")
        await page.wait_text("#tiles [data-key=health] b", "2 of 3")
        now = await leader_shown(page)
        await page.wait_text("#events", f"{now} leads term")
        await page.wait_text("#events", f"{leader.name} is not responding")
        assert node.is_running
        leader.start()
        await page.wait_text("#tiles [data-key=health] b", "3 of 3", 30)
        await page.wait_text("#events", f"{leader.name} is responding again")


async def test_a_dead_former_leader_has_no_known_lag(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, Chromium() as page:
        leader = await cluster.wait_leader()
        leader.kill()
        successor = await cluster.wait_leader(other_than=leader)
        await page.open(f"{successor.url}/")
        await page.wait_text("#members tr[data-role=follower] .lag", "up to date")
        await page.wait_text("#members tr[data-role=silent]", leader.name)
        assert await page.text("#members tr[data-role=silent] .lag") == "–"  # noqa: RUF001


async def test_events_show_the_election_that_replaced_the_pages_node(tmp_path: Path) -> None:
    async with console(tmp_path) as (page, cluster, _, _keys):
        page.expected += ["ERR_EMPTY_RESPONSE"]
        leader = await cluster.wait_leader()
        await page.open(f"{leader.url}/")
        await page.wait_text("#tiles [data-key=health] b", "3 of 3")
        leader.kill()
        successor = await cluster.wait_leader(other_than=leader)
        await page.wait_text("#tiles [data-key=leader] b", successor.name)
        substitute, polls = await page.text("#events-by"), len(page.requested)
        reporters = set()

        async def has_polled() -> bool | None:
            reporters.add(await page.text("#events-by"))
            return len(page.requested) > polls + 40 or None

        await until(has_polled, 60, what="the page has polled about ten times")
        assert reporters == {substitute}
        latest = (await page.text("#events")).splitlines()[:10]  # each has a time and a text
        assert any(line.startswith(f"{successor.name} leads term") for line in latest)


async def test_page_fails_over_when_its_node_dies(tmp_path: Path) -> None:
    async with console(tmp_path) as (page, cluster, node, _):
        node.kill()
        await page.wait_text(
            "#banner", f"{node.name}, which served this page, is not responding", 10
        )
        leader = await cluster.wait_leader()
        await page.wait_text("#tiles [data-key=leader] b", leader.name)
        other = await page.js("new URL(document.querySelector('#banner a').href).port")
        assert int(other) in {each.port for each in cluster.running}
        for each in cluster.running:
            each.kill()
        await page.wait_text("#banner", "no other member can be reached", 10)
        assert await page.text("#link-text") == "not responding"
        for each in cluster.nodes:
            each.start()
        await page.wait_text("#link-text", f"live from {node.name}", 60)
        await page.wait("document.querySelector('#banner').hidden")
        # A recovering node has no member list yet, so it rejects cross-origin reads. Some of
        # them may still be in flight.
        page.expected += ["ERR_CONNECTION", "ERR_FAILED", "No 'Access-Control-Allow-Origin' header"]


async def test_paused_node_times_out_and_is_used_again(tmp_path: Path) -> None:
    async with console(tmp_path) as (page, _, node, _keys):
        node.send_signal(signal.SIGSTOP)
        try:
            await page.wait_text("#banner", "which served this page, is not responding", 10)
        finally:
            node.send_signal(signal.SIGCONT)
        await page.wait_text("#link-text", f"live from {node.name}", 20)
        # The browser logs the aborted requests.
        page.errors.clear()


async def test_member_that_failed_before_the_page_opened_is_shown(tmp_path: Path) -> None:
    async with console(tmp_path) as (page, cluster, node, _):
        leader = await cluster.wait_leader()
        dead = next(each for each in cluster.nodes if each not in (leader, node))
        dead.kill()
        await page.open("about:blank")
        await page.open(f"{node.url}/")
        await page.wait_text("#tiles [data-key=health] b", "2 of 3")
        row = "[...document.querySelectorAll('#members tr')].find((row) => row.innerText"
        await page.wait(f"{row}.includes('{dead.name}')).innerText.includes('Not responding')")


async def test_learner_and_its_promotion_are_shown(tmp_path: Path) -> None:
    async with console(tmp_path) as (page, cluster, _, keys):
        for number in range(20):
            await keys.put(f"k{number}", "v")
        ports = (cluster.nodes[0].port + 7, cluster.nodes[0].port + 8)
        extra = cluster.new_node("n4", ports, ())
        extra.start()
        try:

            async def waits() -> dict[str, Any] | None:
                found = await cluster.status(extra)
                return found if found and found["state"] == "uninitialised" else None

            status = await until(waits, 30, what="n4 waits to be added")
            leader = await cluster.wait_leader()
            member = {
                "id": status["member_id"],
                "name": "n4",
                "peer_url": f"127.0.0.1:{ports[1]}",
                "client_url": extra.url,
                "promote": "manual",
            }
            base = f"{leader.url}/v1/cluster/members"
            async with aiohttp.ClientSession() as session:
                async with session.post(base, json=member) as response:
                    assert response.status == 200, await response.text()
                await page.wait_text("#change", "n4 is a learner")
                await page.wait_text("#members", "Learner")
                await page.wait_text("#events", "n4 was added as a learner")

                async def promoted() -> bool | None:
                    async with session.post(f"{base}/{member['id']}/promote") as response:
                        return True if response.status == 200 else None

                await until(promoted, 30, what="n4 may vote")
            await page.wait_text("#events", "n4 was promoted")
            await page.wait_text("#config", "4 voters")
            await page.wait("document.querySelector('#change').hidden")
            assert "add member" not in (await page.text("body")).lower()
        finally:
            extra.kill()


async def test_the_address_survives_a_reload_and_goes_back_and_forward(tmp_path: Path) -> None:
    odd = [b"a//b/../c", "ключ & Co/é?#%41".encode(), b"\xff/" + b"\x00" * 509]
    async with console(tmp_path, view="keys", count=1) as (page, _, node, keys):
        shown = "document.querySelector('#value')?.value"
        places = []
        for number, key in enumerate(odd):
            await keys.put(key, f"value {number}")
            row = f"[data-key=key-{key.hex()}] button"
            await page.js("document.querySelector('#folders').checked || true")
            if number == 0:
                await page.click("#folders")
            await page.click(row)
            await page.wait(f"{shown} === 'value {number}'")
            places.append(await page.js("location.href"))
        await page.reload()
        await page.wait(f"{shown} === 'value 2'")
        await page.js("history.back()")
        await page.wait(f"{shown} === 'value 1'")
        await page.js("history.forward()")
        await page.wait(f"{shown} === 'value 2'")
        await page.press("1")
        await page.wait("location.hash === '#cluster'")
        await page.js("history.back()")
        await page.wait(f"!document.querySelector('#view-keys').hidden && {shown} === 'value 2'")
        for number, place in enumerate(places):
            await page.open("about:blank")
            await page.open(place)
            await page.wait(f"{shown} === 'value {number}'")
        await page.open("about:blank")
        await page.open(f"{node.url}/#keys?prefix=a/")
        await page.wait_text("#crumbs", "a/")
        await page.wait_text("#list", "/")


@pytest.mark.parametrize("view", ["cluster", "keys"])
async def test_a_phone_never_scrolls_sideways(tmp_path: Path, view: str) -> None:
    size = {"width": 390, "height": 844}
    async with console(tmp_path, view=view, **size) as (page, cluster, node, keys):
        await keys.put("a" * 400, "b" * 3000)
        await keys.put("folder-with-a-long-name-" * 5 + "/x", "y")
        wide = "document.documentElement.scrollWidth"
        if view == "keys":
            await page.wait_text("#list", "aaaa")
            assert await page.js(wide) <= 390
            await page.click("[data-key^='key-'] button")
            await page.wait("document.querySelector('#value')?.value.length === 3000")
            assert await page.js("getComputedStyle(document.querySelector('.list')).display") == (
                "none"
            )
        else:
            await page.wait_text("#members", "Follower")
            assert await page.js(wide) <= 390
            await page.click("#positions")
            await page.wait("document.querySelector('#members .c-last').checkVisibility()")
            for other in cluster.nodes:
                if other is not node:
                    other.kill()  # produces the longest labels
            await page.wait_text("#link-text", "no leader")
            await page.wait_text("#members", "Not responding")
        assert await page.js(wide) <= 390
        small = await page.js(
            "[...document.querySelectorAll('button')].filter((b) => b.offsetParent && "
            "b.offsetHeight < 24).map((b) => b.outerHTML)"
        )
        assert small == []
        page.errors = [each for each in page.errors if "404" not in each]


def luminance(colour: str) -> float:
    parts = [float(part) / 255 for part in colour.strip("rgba()").split(",")[:3]]
    linear = [p / 12.92 if p <= 0.03928 else ((p + 0.055) / 1.055) ** 2.4 for p in parts]
    return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2]


def contrast(one: str, other: str) -> float:
    dark, light = sorted((luminance(one), luminance(other)))
    return (light + 0.05) / (dark + 0.05)


# All visible text, as [text, color, background].
TEXTS = """[...document.querySelectorAll('body *')].filter((node) =>
  node.checkVisibility() && !node.closest(':disabled, .hidden, noscript') &&
  [...node.childNodes].some((child) => child.nodeType === 3 && child.data.trim())
).map((node) => {
  let at = node, ground;
  do { ground = getComputedStyle(at).backgroundColor; at = at.parentElement; }
  while (at && /, 0\\)$/.test(ground));
  return [node.textContent.trim().slice(0, 40), getComputedStyle(node).color, ground];
})"""


NAMED = {"button", "textbox", "searchbox", "checkbox", "tab", "link", "dialog", "tabpanel", "list"}


async def test_contrast_and_accessible_names(tmp_path: Path) -> None:
    """WCAG AA: text has a contrast of 4.5 to 1, and every control has a name."""
    async with console(tmp_path) as (page, _, _node, keys):
        await keys.put("a/b", "1", "?ttl=1h")
        await keys.put("a/b", "2")
        seen: set[str] = set()

        async def check_page() -> None:
            for scheme in ("light", "dark"):
                await page.prefer(scheme)
                for text, colour, background in await page.js(TEXTS):
                    assert contrast(colour, background) >= 4.5, (scheme, text, colour, background)
                    seen.add(text)
            tree = await page.send("Accessibility.getFullAXTree")
            for node in tree["nodes"]:
                if not node["ignored"] and node["role"]["value"] in NAMED:
                    assert node.get("name", {}).get("value"), node

        await page.wait_text("#members", "Follower")
        await check_page()
        await page.js("location.hash = '#keys?key=a/b'")
        await page.wait("document.querySelector('#value')")
        await check_page()
        await page.fill("#value", "mine")
        await keys.put("a/b", "theirs")
        await page.press("s", control=True)
        await page.wait_text("#notice", "Conflict")
        await check_page()
        await page.js("document.querySelector('#new-key').click()")
        await page.wait("document.querySelector('#unsaved').open")
        await check_page()
        await page.click("#unsaved [value=discard]")
        await page.wait("document.querySelector('#ttl')?.checkVisibility()")
        await check_page()
        await page.press("Escape")
        await page.press("?")
        await check_page()
        assert {
            "Leader",
            "Changes",
            "Conflict.",
            "Discard",
            "Expires after",
            "show this help",
        } <= seen
        page.errors = [each for each in page.errors if "412" not in each]


async def test_the_first_tab_skips_to_the_content(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, _keys):
        await page.press("Tab")
        assert "Skip" in await page.js("document.activeElement.innerText")
        await page.press("Enter")
        await page.wait("document.activeElement.id === 'main'")
        assert await page.js("location.hash") == "#keys"


async def test_dark_and_light_by_the_system_and_by_the_toggle(tmp_path: Path) -> None:
    async with console(tmp_path, count=1) as (page, _, node, _keys):
        back = "getComputedStyle(document.body).backgroundColor"
        seen = {}
        for scheme in ("light", "dark"):
            await page.prefer(scheme)
            seen[scheme] = await page.js(back)
            # WCAG AA requires a contrast of 4.5 to 1.
            for selector in (".muted", ".brand", "#link", "tr .role", "#tab-cluster", ".tile b"):
                style = f"getComputedStyle(document.querySelector('{selector}'))"
                colour = await page.js(f"{style}.color")
                for background in await page.js(BACKGROUNDS % selector):
                    assert contrast(colour, background) >= 4.5, (
                        scheme,
                        selector,
                        colour,
                        background,
                    )
        assert luminance(seen["dark"]) < 0.05
        assert luminance(seen["light"]) > 0.8
        await page.press("t")  # auto -> light, regardless of the system
        assert await page.js(back) == seen["light"]
        await page.press("t")
        await page.prefer("light")
        assert await page.js(back) == seen["dark"]
        await page.open("about:blank")
        await page.open(f"{node.url}/")
        await page.wait_text("#theme", "Dark")
        assert await page.js(back) == seen["dark"]


# The nearest background that is not transparent.
BACKGROUNDS = """[(() => { let at = document.querySelector('%s'), found;
  do { found = getComputedStyle(at).backgroundColor; at = at.parentElement; }
  while (at && /, 0\\)$/.test(found)); return found; })()]"""


async def test_token_is_requested_and_stored_only_in_the_tab(tmp_path: Path) -> None:
    tokens = tmp_path / "tokens"
    grants = {"reader": "read", "boss": "admin", "narrow": "read app/"}
    tokens.write_text(
        "".join(f"{hashlib.sha256(t.encode()).hexdigest()} {g}\n" for t, g in grants.items())
    )
    extra = ("--auth-token-file", str(tokens))
    async with Cluster(tmp_path, 3, extra, token="boss") as cluster, Chromium() as page:
        leader = await cluster.wait_leader()
        node = next(each for each in cluster.nodes if each is not leader)
        await page.open(f"{node.url}/")
        await page.wait("document.querySelector('#sign-in').open")
        assert "n1" not in await page.text("#tiles")
        await page.wait("document.activeElement.id === 'token'")
        await page.type("wrong")
        await page.press("Enter")
        await page.wait_text("#sign-in-error", "Not accepted: ")
        await page.fill("#token", "reader")
        await page.press("Enter")
        await page.wait("!document.querySelector('#sign-in').open")
        await page.wait_text("#tiles [data-key=leader] b", leader.name)
        assert await page.js("JSON.stringify(sessionStorage)") == '{"raftkv-token":"reader"}'
        assert "reader" not in await page.js("JSON.stringify(localStorage) + document.cookie")
        assert not any("reader" in url for url in page.requested)
        # The token is read-only.
        await page.press("n")
        await page.type("a")
        await page.press("s", control=True)
        await page.wait_text("#notice", "Not saved: ")
        # Failover to other members also works with a token.
        await page.press("1")
        node.kill()
        await page.wait_text("#banner", "Showing the cluster from", 10)
        node.start()
        await page.wait_text("#link-text", f"live from {node.name}", 60)
        await page.click("#sign-out")
        async with page.reloading():
            await page.click("#unsaved [value=discard]")  # the new key
        await page.wait("document.querySelector('#sign-in').open")
        assert await page.js("sessionStorage.length") == 0
        assert not [each for each in page.errors if "violat" in each.lower()]


async def test_edit_and_watch_survive_a_token_change(tmp_path: Path) -> None:
    tokens = tmp_path / "tokens"

    def grant(*names: str) -> None:
        lines = [f"{hashlib.sha256(name.encode()).hexdigest()} admin\n" for name in names]
        tokens.write_text("".join(lines))

    grant("boss", "old")
    extra = ("--auth-token-file", str(tokens))
    headers = {"Authorization": "Bearer boss"}
    async with (
        Cluster(tmp_path, 1, extra, token="boss") as cluster,
        aiohttp.ClientSession(headers=headers) as session,
        Chromium() as page,
    ):
        node = await cluster.wait_leader()
        keys = Keys(session, node.url)
        await keys.put("a", "1")
        await page.open(f"{node.url}/#keys?key=a")
        await page.wait("document.querySelector('#sign-in').open")
        await page.type("old")
        await page.press("Enter")
        await page.wait_text("#feed-state", "live")
        await page.wait_text("#list", "a")
        await page.wait("document.querySelector('#value')?.value === '1'")
        await page.fill("#value", "typed")
        grant("boss", "new")
        await page.wait("document.querySelector('#sign-in').open", 30)
        await page.wait_text("#feed-state", "interrupted")
        await keys.put("b", "later")
        await page.fill("#token", "new")
        await page.press("Enter")
        await page.wait_text("#feed", "b created later")
        await page.wait_text("#feed-state", "live")
        await page.wait_text("#list", "b")
        assert await page.js("document.querySelector('#value').value") == "typed"


async def test_no_requests_go_to_other_hosts(tmp_path: Path) -> None:
    async with console(tmp_path) as (page, cluster, node, keys):
        await keys.put("a/b", "c")
        await page.press("2")
        await page.wait_text("#list", "a/")
        await page.press("1")
        await page.wait("document.querySelectorAll('#members tr').length === 3")
        hosts = {str(URL(url).origin()) for url in page.requested if url.startswith("http")}
        assert hosts == {node.url}
        assert cluster.running == cluster.nodes
