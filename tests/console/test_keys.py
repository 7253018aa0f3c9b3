"""Browsing, editing and deleting keys in a real browser."""

import asyncio
from pathlib import Path

from tests.console.opened import NEEDS_CHROMIUM, PAST_VALUE, VALUE, console, open_key

pytestmark = NEEDS_CHROMIUM

LEAVING = {
    "another key": "document.querySelector('[data-key=key-62] button').click()",
    "a change in the list": "document.querySelector('#feed button').click()",
    "a new key": "document.querySelector('#new-key').click()",
    "its cross": "document.querySelector('[aria-label=Close]').click()",
    "the back button": "history.back()",
    "another address": "location.hash = '#keys?key=b'",
}


HOSTILE = (
    "<img src=x onerror=window.hacked=1>",
    "<script>window.hacked=1</script>",
    '"><svg onload=window.hacked=1>',
    "javascript:window.hacked=1//",
    "{{constructor.constructor('window.hacked=1')()}}",
    "back\u202ewards\x00\n",
    "' OR 1=1 --",
    "__proto__",
)


async def test_hostile_keys_and_values_are_text(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        await page.wait_text("#feed-state", "live")
        for text in HOSTILE:
            await keys.put(text, text)
        await keys.put(b"\xff\x00<b>", b"\x00\xff<script>window.hacked=1</script>")
        await keys.put("<i>/<b>dir", "x")
        await page.wait(f"document.querySelectorAll('#list li').length === {len(HOSTILE) + 2}")
        await page.wait_text("#list", "<script>window.hacked=1</")  # shown as a folder
        await page.click("#folders")  # flat, so that every key can be opened
        await page.wait("document.querySelectorAll('#list .folder').length === 0")
        count = await page.js("document.querySelectorAll('#list li').length")
        for row in range(count):
            await page.js(f"document.querySelectorAll('#list button')[{row}].click()")
            await page.wait("document.querySelector('#value')")
        shown = await page.text("#list")
        assert "<img src=x onerror=window.hacked=1>" in shown
        assert "\\u{202e}" in shown
        assert "\u202e" not in await page.text("body")
        assert "0xff003c623e" in shown
        await page.wait_text("#feed", "<script>window.hacked=1</script>")
        assert await page.js("window.hacked") is None
        inside = "document.querySelectorAll('main img, main script, main svg[onload], main b b')"
        assert await page.js(f"{inside}.length") == 0
        # Trusted Types would have blocked the injection too.
        refused = "try { document.body.innerHTML = '<b>'; 'done' } catch { 'refused' }"
        assert await page.js(refused) == "refused"
        page.errors = [each for each in page.errors if "TrustedHTML" not in each]


async def test_a_conflict_shows_both_values_and_overwrites_nothing(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        await keys.put("plan", "first")
        await page.click("[data-key^='key-'] button")
        await page.wait("document.querySelector('#value')?.value === 'first'")
        await page.fill("#value", "mine")
        revision = await keys.put("plan", "theirs")
        await page.wait_text("#notice", f"another client at revision {revision}")
        await page.press("s", control=True)
        await page.wait_text("#notice", "Conflict")
        assert (await page.js(VALUE), await page.text("#theirs")) == ("mine", "theirs")
        assert await keys.get("plan") == b"theirs"
        # After another change, overwriting the displayed revision conflicts again.
        await keys.put("plan", "later")
        await page.click("#notice button.danger")
        await page.wait_text("#theirs", "later")
        assert await keys.get("plan") == b"later"
        await page.click("#notice button.danger")
        await page.wait_text("#notice", "Saved at revision")
        assert await keys.get("plan") == b"mine"
        page.errors = [each for each in page.errors if "412" not in each]


async def test_bidi_controls_are_visible_in_fields_conflicts_and_errors(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        key = "a\u202e/k"
        await keys.put(key, "admin=\u202eeslaf")
        await page.js("location.hash = '#keys?key=a%e2%80%ae/k'")
        await page.wait("document.querySelector('#value')?.value === 'admin=«U+202E»eslaf'")
        assert await page.js("document.querySelector('#prefix').value") == "a«U+202E»/"
        await page.fill("#value", "pasted \u2067text")
        await keys.put(key, "\u202etheirs\x9b")
        await page.press("s", control=True)
        await page.wait_text("#theirs", "«U+202E»theirs«U+009B»")
        await page.js(
            """window.fetch = async () =>
              new Response(JSON.stringify({ detail: "no \\u202eway" }), { status: 403 })"""
        )
        await page.wait_text("#banner", "no \\u{202e}way")
        shown = await page.js("document.body.innerText + document.title")
        assert not set(shown) & set("\u202e\u2067\x9b")
        page.errors = [each for each in page.errors if "412" not in each]


async def test_saving_keeps_the_lease(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        shared = (await keys.ask("POST", "/v1/leases", {"ttl": "1h"}))["id"]
        await keys.put("own", "1", "?ttl=1h")
        await keys.put("shared", "1", f"?lease={shared}")
        await keys.put("forever", "1")
        before = {key: await keys.lease(key) for key in ("own", "shared", "forever")}
        assert before["forever"] == "0"
        for key, lease in before.items():
            await open_key(page, key)
            await page.wait_text("#detail", "never" if lease == "0" else "in 59 min")
            await page.fill("#value", "2")
            await page.press("s", control=True)
            await page.wait_text("#notice", "Saved")
            assert (await keys.get(key), await keys.lease(key)) == (b"2", lease)
        # Overwriting after a conflict keeps the key's current lease.
        await page.click("button[title='Show the previous version']")
        await page.wait(f"{PAST_VALUE} === '1'")
        await open_key(page, "own")
        await page.fill("#value", "mine")
        await keys.put("own", "theirs", "?ttl=2h")
        newer = await keys.lease("own")
        await page.press("s", control=True)
        await page.click("#notice button.danger")
        await page.wait_text("#notice", "Saved")
        assert (await keys.get("own"), await keys.lease("own")) == (b"mine", newer)
        assert newer != before["own"]
        page.errors = [each for each in page.errors if "412" not in each]


async def test_recreating_an_expired_key_keeps_its_ttl(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        lease = (await keys.ask("POST", "/v1/leases", {"ttl": "1h"}))["id"]
        await keys.put("brief", "1", f"?lease={lease}")
        await open_key(page, "brief")
        await page.wait_text("#detail", "in 59 min")
        await page.fill("#value", "typed")
        await keys.ask("DELETE", f"/v1/leases/{lease}")
        await page.wait_text("#notice", "deleted or has expired")
        await page.press("s", control=True)
        await page.wait_text("#notice", "Conflict. The key was deleted")
        assert await page.js("document.querySelector('#ttl').value") == "3600s"
        await page.click("#notice button.danger")
        await page.wait_text("#notice", "Saved")
        assert await keys.get("brief") == b"typed"
        assert await keys.lease("brief") != "0"
        page.errors = [each for each in page.errors if "412" not in each]


async def test_a_new_key_can_have_a_ttl(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        await page.press("n")
        await page.type("soon")
        await page.fill("#ttl", "tomorrow")
        await page.press("s", control=True)
        await page.wait_text("#notice", "Not saved: ttl")
        await page.fill("#ttl", "1.5h")
        await page.press("s", control=True)
        await page.wait_text("#notice", "Saved")
        await page.wait_text("#detail", "in 1 h 29 min")
        lease = await keys.lease("soon")
        # Saving again immediately keeps the TTL.
        await page.fill("#value", "x")
        await page.press("s", control=True)
        await page.wait("!document.querySelector('#save').disabled")
        await page.wait_text("#detail", "1 byte")
        assert (await keys.get("soon"), await keys.lease("soon")) == (b"x", lease)
        for ttl, expected in (("30s", "in 2"), ("7d", "in 6 d 23 h")):
            await page.js("document.querySelector('#new-key').click()")
            await page.fill("#name", ttl)
            await page.fill("#ttl", ttl)
            await page.press("s", control=True)
            await page.wait_text("#detail", expected)
        page.errors = [each for each in page.errors if "400" not in each]


async def test_unsaved_edits_prompt_before_leaving(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        await page.wait_text("#feed-state", "live")
        await keys.put("a", "first")
        await keys.put("a", "stored")
        await keys.put("b", "other")
        await page.wait_text("#feed", "b created")
        await page.click("[data-key=key-61] button")
        value = "document.querySelector('#value').value"
        await page.wait(f"{value} === 'stored'")
        await page.fill("#value", "typed")
        is_prompting = "document.querySelector('#unsaved').open"
        for action, leave in LEAVING.items():
            await page.js(leave)
            await page.wait(is_prompting)
            await page.press("Escape")  # keep editing
            await page.wait(f"!{is_prompting}")
            await page.wait("location.hash === '#keys?key=a'")
            assert await page.js(value) == "typed", action
        await page.press("Escape")  # leaves the field
        await page.press("Escape")
        await page.wait(is_prompting)
        await page.press("Enter")  # the default button keeps editing
        await page.wait(f"!{is_prompting}")
        # Switching views keeps the edit, so there is no prompt.
        await page.press("1")
        await page.press("2")
        assert await page.js(value) == "typed"
        # Reloading triggers the browser's own prompt.
        await page.send("Page.reload")
        await page.wait("true")
        assert page.dialogs == ["beforeunload"]
        assert await page.js(value) == "typed"
        # The prompt can also save or discard.
        await page.js(LEAVING["another key"])
        await page.click("#unsaved [value=save]")
        await page.wait(f"{value} === 'other'")
        assert await keys.get("a") == b"typed"
        await page.fill("#value", "typed")
        await page.js("history.back()")
        await page.click("#unsaved [value=discard]")
        await page.wait("document.querySelector('#detail-title').innerText === 'a'")
        await page.wait(f"{value} === 'typed' && location.hash === '#keys?key=a'")
        assert await keys.get("b") == b"other"
        # An unedited value closes without a prompt.
        await page.js(LEAVING["another key"])
        await page.wait(f"{value} === 'other'")


async def test_typing_during_a_save_is_kept(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        await keys.put("a", "1")
        await open_key(page, "a")
        await page.js(
            """{ const realFetch = fetch;
            window.fetch = async (url, how) => {
              if (how.method === "PUT") await new Promise((go) => { window.resume = go; });
              return realFetch(url, how);
            }; }"""
        )
        await page.fill("#value", "2")
        await page.press("s", control=True)
        await page.wait("window.resume")
        await page.type(" and more")
        await page.js("resume()")
        await page.wait_text("#notice", "Saved")
        assert await keys.get("a") == b"2"
        assert await page.js("document.querySelector('#value').value") == "2 and more"
        await page.js("document.querySelector('[aria-label=Close]').click()")
        await page.wait("document.querySelector('#unsaved').open")


async def test_slow_response_does_not_replace_an_edit(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        await keys.put("a", "1")
        await open_key(page, "a")
        await page.js(
            """{ const realFetch = fetch;
            window.fetch = async (url, how) => {
              const response = await realFetch(url, how);
              if (String(url).endsWith("%00")) await new Promise((go) => { window.resume = go; });
              return response;
            }; }"""
        )
        await keys.put("a", "2")
        await page.wait("window.resume")
        await page.fill("#value", "typed")
        await page.js("resume()")
        await page.wait_text("#notice", "Saving will show both values")
        assert await page.js(VALUE) == "typed"


async def test_save_with_a_lost_response_is_confirmed_later(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        await keys.put("a", "1")
        await open_key(page, "a")
        await page.js(
            """{ const realFetch = fetch;
            window.fetch = async (url, how) => {
              if (window.isCut && how.method !== "PUT") throw new TypeError("there is no network");
              const response = await realFetch(url, how);
              if (how.method !== "PUT") return response;
              window.isCut = true;
              throw new TypeError("the response is lost");
            }; }"""
        )
        await page.fill("#value", "2")
        await page.press("s", control=True)
        await page.wait_text("#notice", "It is unknown whether this was saved")
        await page.js("window.isCut = false")
        await page.type(" and more")
        await page.wait_text("#notice", "Saved at revision 2. Your later changes are not", 30)
        assert await page.js("document.querySelector('#value').value") == "2 and more"


async def test_an_edited_value_keeps_every_other_byte(tmp_path: Path) -> None:
    characters = "".join(map(chr, [*range(0x250), *range(0x2000, 0x2400), 0xFEFF, 0x1F600]))
    values = ["a\r\nb\r\n", "a\r\nb\nc\r", "no last line end", "\n\n", "\ttab", characters]
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        for number, value in enumerate(values):
            await keys.put(f"k{number}", value)
            await open_key(page, f"k{number}")
            await page.js("document.querySelector('#value').focus()")
            await page.js("document.querySelector('#value').setSelectionRange(0, 0)")
            await page.type("+")
            await page.press("s", control=True)
            await page.wait_text("#notice", "Saved")
            assert await keys.get(f"k{number}") == f"+{value}".encode()


async def test_change_outside_the_watched_prefix_is_detected(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        await keys.put("a/key", "1")
        await keys.put("b/key", "1")
        await page.js("location.hash = '#keys?prefix=b/&key=a/key'")
        await page.wait("document.querySelector('#value')?.value === '1'")
        await keys.put("a/key", "2")
        await page.wait("document.querySelector('#value').value === '2'")
        await page.wait_text("#notice", "Modified by another client")
        await page.fill("#value", "typed")
        await keys.put("a/key", "3")
        await page.wait_text("#notice", "Saving will show both values")
        assert await page.js("document.querySelector('#value').value") == "typed"


async def test_live_changes_resume_after_a_restart(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, cluster, node, keys):
        await page.wait_text("#feed-state", "live")
        await keys.put("before", "x")
        await page.wait_text("#feed", "before created")
        node.kill()
        await page.wait_text("#feed-state", "interrupted")
        node.start()
        await cluster.wait_leader(60)
        await keys.put("after", "x")
        await page.wait_text("#feed", "after created", 30)
        await page.wait_text("#list", "after")
        await page.wait_text("#feed-state", "live")
        assert "may be missing" not in await page.text("#feed")
        page.errors.clear()  # the browser logs the broken stream


async def test_keys_by_keyboard_alone(tmp_path: Path) -> None:
    async with console(tmp_path, count=1) as (page, _, _node, keys):
        focused = "document.activeElement.id"
        await page.press("n")
        await page.wait(f"{focused} === 'name'")
        await page.type("garden/tree")
        await page.press("Tab")
        while await page.js(focused) != "value":
            await page.press("Tab")
        await page.type("oak")
        await page.press("s", control=True)
        await page.wait_text("#notice", "Saved at revision 1")
        assert await keys.get("garden/tree") == b"oak"
        await page.press("Escape")  # leaves the field
        await page.press("Escape")  # closes the key
        await page.press("/")
        await page.wait(f"{focused} === 'prefix'")
        await page.wait_text("#list", "garden/")
        await page.press("ArrowDown")
        await page.wait("document.activeElement.classList.contains('folder')")
        outline = await page.js("getComputedStyle(document.activeElement).outlineStyle")
        assert outline == "solid"
        await page.press("Enter")
        await page.wait_text("#crumbs", "garden/")
        await page.wait_text("#list", "tree")
        await page.press("/")
        await page.press("ArrowDown")
        await page.press("Enter")
        await page.wait("document.querySelector('#value')?.value === 'oak'")
        await page.press("e")
        await page.wait(f"{focused} === 'value'")
        await page.js("document.activeElement.select()")
        await page.type("elm")
        await page.press("s", control=True)
        await page.wait_text("#notice", "Saved at revision 2")
        await page.click("button[title='Show the previous version']")
        await page.wait(f"{PAST_VALUE} === 'oak'")
        await page.wait_text("#detail", "the value as of revision 1")
        await page.press("Escape")
        await page.press("u")
        await page.wait_text("#list", "garden/")
        await page.press("?")
        await page.wait("document.querySelector('#shortcuts').open")
        await page.press("Escape")
        await page.press("1")
        await page.wait("!document.querySelector('#view-cluster').hidden")
        tab = "document.querySelector('[role=tab][aria-selected=true]').id"
        assert await page.js(tab) == "tab-cluster"


async def test_delete_asks_first_and_binary_stays_binary(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        await keys.put(b"bin\xfe", bytes(range(256)))
        await page.click("[data-key^='key-'] button")
        await page.wait_text("#detail", "These bytes are not UTF-8 text: shown in hex.")
        await page.js("document.querySelector('#value').focus()")
        await page.js("document.querySelector('#value').setSelectionRange(0, 8)")
        await page.type("deadbeef")
        await page.click("#save")
        await page.wait_text("#notice", "Saved at revision 2")
        assert await keys.get(b"bin\xfe") == b"\xde\xad\xbe\xef" + bytes(range(4, 256))
        await page.fill("#value", "not hex")
        await page.click("#save")
        await page.wait_text("#notice", "Invalid hex")
        await page.click("#delete")
        await page.wait_text("#confirm", "This deletes 0x62696efe")
        assert await keys.get(b"bin\xfe") is not None
        await page.click("#confirm-yes")
        await page.wait_text("#notice", "Deleted at revision 3")
        assert await keys.get(b"bin\xfe") is None
        await page.wait_text("#list", "No keys")
        # Opening and saving a value preserves CRLF.
        await keys.put("crlf", "a\r\nb\r\n")
        await page.click("[data-key^='key-'] button")
        await page.click("#unsaved [value=discard]")  # the invalid hex
        await page.wait_text("#detail", "Lines end in CR LF")
        await page.click("#save")
        await page.wait_text("#notice", "Saved")
        assert await keys.get("crlf") == b"a\r\nb\r\n"


async def test_late_response_for_another_key_is_dropped(tmp_path: Path) -> None:
    """Otherwise its value could be saved under the key that is now open."""
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        await keys.put("a", "old")
        await keys.put("a", "new")
        await keys.put("b", "other")
        await page.wait("document.querySelector('[data-key=key-62] button')")
        await page.click("[data-key=key-61] button")
        await page.wait("document.querySelector('#value')?.value === 'new'")
        await page.js(
            """{ const realFetch = fetch;
            window.fetch = (url, ...more) => String(url).includes("revision=")
              ? new Promise((resolve) => { window.resolvePast = resolve; })
              : realFetch(url, ...more); }"""
        )
        await page.click("button[title='Show the previous version']")
        await page.wait("window.resolvePast")
        await page.click("[data-key=key-62] button")
        await page.wait("document.querySelector('#value')?.value === 'other'")
        # The response's continuations run before the next task.
        await page.js(
            """resolvePast({ ok: true, headers: new Headers(), json: async () => ({ items: [{
              key: "a", key_encoding: "utf-8", value: "old", value_encoding: "utf-8",
              create_revision: 1, mod_revision: 1, version: 1, lease: "0" }] }) }),
            new Promise((done) => setTimeout(done))"""
        )
        assert await page.js(VALUE) == "other"
        assert await page.js("document.querySelector('#value').checkVisibility()")


async def test_pages_folders_search_and_live_changes(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        await asyncio.gather(*(keys.put(f"item{number:03}", "x") for number in range(130)))
        await keys.put("deep/er/key", "x")
        await page.wait_text("#list-count", "100+")
        await page.click("#more")
        await page.wait("document.querySelectorAll('#list li').length === 131")
        assert await page.js("document.querySelector('#more').hidden") is True
        await page.fill("#prefix", "item12")
        await page.wait("document.querySelectorAll('#list li').length === 10")
        await keys.put("item12x", "live")
        await page.wait_text("#list", "item12x")
        await page.wait_text("#feed", "item12x created live")
        await keys.put("other", "not watched here")
        await keys.put("item12x", "again")
        await page.wait_text("#feed", "item12x changed again")
        assert "other" not in await page.text("#feed")


async def test_a_folder_is_entered_by_keyboard(tmp_path: Path) -> None:
    async with console(tmp_path, view="keys", count=1) as (page, _, _node, keys):
        for key in ("a/one", "a/two", "b"):
            await keys.put(key, key)
        focused = "document.activeElement.innerText"
        await page.wait_text("#list", "b")
        await page.press("/")
        await page.press("ArrowDown")
        await page.press("Enter")
        await page.wait(f"{focused}.includes('one')")
        await page.press("ArrowDown")
        await page.press("Enter")
        await page.wait("document.querySelector('#value')?.value === 'a/two'")
        assert await page.js("document.title") == "a/two · RaftKV"
        await page.press("Escape")  # focus returns to the list
        await page.wait(f"{focused}.includes('two')")
