"""A save writes what is on screen, and nothing replaces the user's text without a way back."""

import pytest

from tests.console.network import Network
from tests.console.opened import (
    FORMAT_JSON,
    IS_CONFIRMING,
    NEEDS_CHROMIUM,
    PAST_VALUE,
    VALUE,
    console,
    open_key,
)

pytestmark = NEEDS_CHROMIUM

BRING_BACK = ".set-aside li:last-child button"


async def save(page):
    await page.click("#save")
    await page.wait_text("#message", "Saved")


async def conflict(page, keys, mine):
    """Edit the key `plan`, let another client change it, and save."""
    page.expected.append("412")
    await keys.put("plan", "first")
    await open_key(page, "plan")
    await page.fill("#value", mine)
    await keys.put("plan", "theirs")
    await page.press("s", control=True)
    await page.wait_text("#theirs", "theirs")


async def test_overwrite_stores_the_merged_text(tmp_path, browser):
    async with console(tmp_path, view="keys", count=1, browser=browser) as (page, _, _, keys):
        await conflict(page, keys, "mine")
        await page.type(" and theirs")
        await page.click("#overwrite")
        await page.wait_text("#message", "Saved")
        assert (await keys.get("plan"), await page.js(VALUE)) == (
            b"mine and theirs",
            "mine and theirs",
        )


async def test_a_changed_name_withdraws_the_offer_to_overwrite(tmp_path, browser):
    async with console(tmp_path, view="keys", count=1, browser=browser) as (page, _, _, keys):
        page.expected.append("412")
        await keys.put("taken", "theirs")
        await page.click("#new-key")
        await page.fill("#name", "taken")
        await page.fill("#value", "mine")
        await page.click("#save")
        await page.wait_text("#conflict", "This key already exists")
        await page.fill("#name", "free")
        assert not await page.is_visible("#overwrite")
        await save(page)
        assert (await keys.get("taken"), await keys.get("free")) == (b"theirs", b"mine")
        assert await page.text("#detail-title") == "free"


@pytest.mark.parametrize(("ttl", "keeps_lease"), [("", True), ("never", False)])
async def test_a_new_key_that_overwrites_keeps_the_lease(tmp_path, ttl, keeps_lease):
    async with console(tmp_path, view="keys", count=1) as (page, _, _, keys):
        page.expected.append("412")
        await keys.put("session", "theirs", "?ttl=1h")
        lease = await keys.lease("session") if keeps_lease else "0"
        await page.click("#new-key")
        await page.fill("#name", "session")
        await page.fill("#value", "mine")
        await page.click("#save")
        await page.wait_text("#conflict", "Overwriting keeps its lease, unless")
        await page.fill("#ttl", ttl)
        await page.click("#overwrite")
        await page.wait_text("#message", "Saved")
        assert (await keys.get("session"), await keys.lease("session")) == (b"mine", lease)


async def test_an_expiry_stays_on_screen_when_another_client_creates_the_key(tmp_path):
    async with console(tmp_path, view="keys?key=app", count=1) as (page, _, _, keys):
        page.expected.append("412")
        await page.fill("#ttl", "24h")
        await page.fill("#value", "mine")
        await keys.put("app", "theirs")
        await page.wait_text("#message", "Saving will show both values")
        await page.click("#save")
        assert await page.is_visible("#ttl")
        await page.click("#overwrite")
        await page.wait_text(".facts", "in 23 h 59 min")
        assert await keys.get("app") == b"mine"
        assert not await page.is_visible("#ttl")


async def test_a_save_after_the_users_own_delete_is_no_conflict(tmp_path):
    async with console(tmp_path, view="keys", count=1) as (page, _, _, keys):
        await keys.put("app", "{}")
        await open_key(page, "app")
        await page.click("#delete")
        await page.click("#confirm-yes")
        await page.wait_text("#message", "Deleted")
        await page.fill("#value", "plain")
        await save(page)
        assert await keys.get("app") == b"plain"


async def test_a_conflict_leaves_the_focus_in_the_field(tmp_path, browser):
    async with console(tmp_path, view="keys", count=1, browser=browser) as (page, _, _, keys):
        await conflict(page, keys, "mine")
        await page.press(" ")
        assert (await page.js(VALUE), await keys.get("plan")) == ("mine ", b"theirs")


async def test_another_clients_change_moves_no_button(tmp_path):
    async with console(tmp_path, view="keys", count=1) as (page, _, _, keys):
        places = """["save", "delete", "overwrite", "list-versions"].map((id) =>
          document.getElementById(id).getBoundingClientRect().toJSON())"""
        await conflict(page, keys, "mine")
        before = await page.js(places)
        await keys.put("plan", "later")
        await page.wait_text("#message", "Modified by another client")
        assert await page.js(places) == before


async def test_a_conflict_below_a_long_value_is_on_the_screen(tmp_path):
    async with console(tmp_path, view="keys", count=1, height=600) as (page, _, _, keys):
        await conflict(page, keys, "line\n" * 100)
        await page.wait(
            "document.querySelector('#overwrite').getBoundingClientRect().bottom <= innerHeight"
        )


async def test_text_that_the_stored_value_replaced_is_brought_back(tmp_path, browser):
    async with console(tmp_path, view="keys", count=1, browser=browser) as (page, _, _, keys):
        await conflict(page, keys, "mine\nsecond line")
        await page.click("#use-stored")
        assert await page.js(VALUE) == "theirs"
        await page.fill("#value", "another try")
        await page.click(BRING_BACK)
        assert await page.js(VALUE) == "mine\nsecond line"
        await save(page)
        assert await keys.get("plan") == b"mine\nsecond line"
        await page.click("[aria-label=Close]")
        await page.wait_text("#unsaved", "Your earlier text")
        await page.press("Escape")
        await page.click(BRING_BACK)
        assert await page.js(VALUE) == "another try"


@pytest.mark.parametrize("retry", ["#save", "#undelete"])
async def test_a_restore_is_retried_after_an_outage(tmp_path, browser, retry):
    async with console(tmp_path, view="keys", count=1, browser=browser) as (page, _, _, keys):
        await keys.put("app", "one\r\ntwo")
        await keys.ask("DELETE", "/v1/kv/app")
        await open_key(page, "app")
        await page.wait_text("#last-value", "two")
        network = await Network.of(page)
        await network.cut()
        await page.click("#undelete")
        await page.wait_text("#message", "It is unknown whether this was saved")
        await network.mend()
        await page.wait_text("#message", "It is safe to try again")
        assert await page.js(VALUE) == "one\ntwo"
        await page.click(retry)
        await page.wait_text("#message", "Saved")
        assert await keys.get("app") == b"one\r\ntwo"


async def test_text_outlives_the_node_that_served_the_page(tmp_path, browser):
    async with console(tmp_path, view="keys", browser=browser) as (page, _, node, keys):
        page.expected += ["ERR_INCOMPLETE_CHUNKED_ENCODING", "ERR_EMPTY_RESPONSE"]
        await keys.put("plan", "first\r\n")
        await open_key(page, "plan")
        await page.fill("#value", "mine\né\n")
        node.kill()
        await page.wait_text("#outage", "paste it into the console of")
        await page.press("s", control=True)
        await page.wait_text("#message", "the node is not responding")
        assert "try again" not in await page.text("#notice")
        await page.click("#copy")
        for link in ("#banner a", "#outage a"):
            assert await page.js(f"document.querySelector('{link}').target") == "_blank"
        # The drivers control one tab, so follow the link in this one.
        await page.js("addEventListener('click', (event) => event.preventDefault(), {once: true})")
        await page.click("#outage a")
        url = await page.js("document.querySelector('#outage a').href")
        await page.click("[aria-label=Close]")
        await page.click("#unsaved [value=discard]")
        await page.wait_text("#detail", "No key is open")
        await page.open(url)
        await page.wait(f"{VALUE} === 'first\\n'")
        await page.fill("#value", "")
        await page.press("v", control=True)
        await page.wait(f"{VALUE} === 'mine\\né\\n'")
        await save(page)
        assert await keys.get("plan") == "mine\r\né\r\n".encode()


async def test_a_second_deletion_is_shown(tmp_path, browser):
    async with console(tmp_path, view="keys", count=1, browser=browser) as (page, _, _, keys):
        for value in ("one", "two"):
            await keys.put("app", value)
            await open_key(page, "app")
            await page.wait(f"{VALUE} === '{value}'")
            await keys.ask("DELETE", "/v1/kv/app")
            await page.wait_text("#last-value", value)
            assert "deleted" in await page.text("#message")
            assert not await page.is_visible("#delete")
            assert not await page.is_visible(".facts")
        page.expected.append("412")
        await page.click("#save")
        await page.wait_text("#conflict", "The key was deleted")
        assert await keys.get("app") is None
        await page.click("#overwrite")
        await page.wait_text("#message", "Saved")
        assert (await keys.get("app"), await page.js(VALUE)) == (b"two", "two")


async def test_a_double_click_does_not_confirm_a_delete(tmp_path, browser):
    async with console(tmp_path, view="keys", count=1, browser=browser) as (page, _, _, keys):
        await keys.put("app", "value")
        await open_key(page, "app")
        # Put the button where the confirmation appears, as some window sizes do.
        await page.click("#delete")
        box = await page.js(
            "document.querySelector('#confirm-yes').getBoundingClientRect().toJSON()"
        )
        await page.press("Escape")
        await page.js(
            "Object.assign(document.querySelector('#delete').style,"
            f" {{ position: 'fixed', left: '{box['left']}px', top: '{box['top']}px' }}), 0"
        )
        await page.double_click("#delete")
        assert await page.js(IS_CONFIRMING)
        assert await keys.get("app") == b"value"
        await page.click("#confirm-yes")
        await page.wait_text("#message", "Deleted at revision 2")
        assert await keys.get("app") is None
        await page.click("#undelete")
        await page.wait_text("#message", "Restored the value of revision 1")
        assert (await keys.get("app"), await page.js(VALUE)) == (b"value", "value")


async def test_a_change_during_the_confirmation_is_not_deleted(tmp_path):
    async with console(tmp_path, view="keys", count=1) as (page, _, _, keys):
        page.expected.append("412")
        await keys.put("app", "seen")
        await open_key(page, "app")
        await page.click("#delete")
        await keys.put("app", "unseen")
        await page.click("#confirm-yes")
        await page.wait_text("#confirm", "changed app to: unseen")
        await page.press("Escape")
        await page.wait_text("#message", "Not deleted")
        assert (await keys.get("app"), await page.js(VALUE)) == (b"unseen", "unseen")


async def test_a_key_that_keeps_changing_can_be_deleted(tmp_path):
    async with console(tmp_path, view="keys", count=1) as (page, _, _, keys):
        page.expected.append("412")
        await keys.put("beat", "0")
        await open_key(page, "beat")
        await page.click("#delete")
        for value, question in (("1", "Delete this key?"), ("2", "Delete it anyway?")):
            await page.wait_text("#confirm", question)
            await keys.put("beat", value)
            await page.click("#confirm-yes")
        await page.wait_text("#last-value", "2")
        assert await keys.get("beat") is None


async def test_unsaved_text_stays_after_a_delete(tmp_path):
    async with console(tmp_path, view="keys", count=1) as (page, _, _, keys):
        await keys.put("app", "stored", "?ttl=1h")
        await open_key(page, "app")
        await page.wait_text(".facts", "in 59 min")
        await page.fill("#value", "typed")
        await page.click("#delete")
        await page.wait_text("#confirm", "but not its lease")
        await page.click("#confirm-yes")
        await page.wait_text("#message", "Deleted")
        assert await page.js(VALUE) == "typed"
        await page.click("#undelete")
        await page.wait_text(".facts", "in 59 min")
        assert await keys.get("app") == b"stored"
        await page.click(BRING_BACK)
        assert await page.js(VALUE) == "typed"


async def test_format_json_keeps_crlf(tmp_path, browser):
    async with console(tmp_path, view="keys", count=1, browser=browser) as (page, _, _, keys):
        await keys.put("app", '{"a":1,\r\n"b":2}\r\n')
        await open_key(page, "app")
        await page.double_click(FORMAT_JSON)
        await save(page)
        assert await page.js(VALUE) == '{\n  "a": 1,\n  "b": 2\n}\n'
        assert await keys.get("app") == b'{\r\n  "a": 1,\r\n  "b": 2\r\n}\r\n'
        await page.fill("#value", "[1]")
        await page.click(FORMAT_JSON)
        await save(page)
        assert await keys.get("app") == b"[\r\n  1\r\n]"
        assert await page.text(FORMAT_JSON) == "Undo formatting"
        await page.click(FORMAT_JSON)
        assert await page.js(VALUE) == "[1]"


async def test_versions_start_at_the_newest_during_an_edit(tmp_path):
    async with console(tmp_path, view="keys", count=1) as (page, _, _, keys):
        await keys.put("app", "first")
        await open_key(page, "app")
        await page.fill("#value", "typed")
        await keys.put("app", "second")
        await page.click("#list-versions")
        await page.wait_text("#versions li", "second")
        await keys.put("app", "third")
        await page.wait_text("#versions li", "third")
        assert await page.js("document.querySelectorAll('#versions li').length") == 3
        # Looking at a version leaves the edit alone, and Ctrl+S cannot save what is hidden.
        await page.click("#versions li button")
        assert await page.js(PAST_VALUE) == "third"
        network = await Network.of(page)
        await page.press("s", control=True)
        await page.click("#current")
        assert (await page.js(VALUE), await network.writes()) == ("typed", [])
        await page.click("#versions li:last-child button")
        await page.click("#roll-back")
        await page.wait_text("#message", "Rolled back")
        assert (await keys.get("app"), await page.js(VALUE)) == (b"first", "first")
        await page.click(BRING_BACK)
        assert await page.js(VALUE) == "typed"


async def test_a_key_can_expire_never(tmp_path):
    async with console(tmp_path, view="keys", count=1) as (page, _, _, keys):
        await page.click("#new-key")
        await page.fill("#name", "app")
        await page.fill("#ttl", "never")
        await page.fill("#value", "value")
        await save(page)
        assert (await keys.get("app"), await keys.lease("app")) == (b"value", "0")


async def test_the_old_text_typed_after_a_lost_response_is_kept(tmp_path):
    async with console(tmp_path, view="keys", count=1) as (page, _, _, keys):
        await keys.put("app", "1")
        await open_key(page, "app")
        network = await Network.of(page)
        await network.plan("lose response and network")
        await page.fill("#value", "2")
        await page.click("#save")
        await page.wait_text("#message", "It is unknown")
        await page.fill("#value", "1")
        await network.mend()
        await page.wait_text("#message", "Saved at revision 2. Your later changes are not saved")
        assert (await keys.get("app"), await page.js(VALUE)) == (b"2", "1")


async def test_a_new_key_with_a_lost_response_is_no_conflict(tmp_path):
    async with console(tmp_path, view="keys", count=1) as (page, _, _, keys):
        page.expected.append("412")
        await (await Network.of(page)).plan("lose response")
        await page.click("#new-key")
        await page.fill("#name", "app")
        await page.fill("#ttl", "1h")
        await page.fill("#value", "one")
        await page.click("#save")
        await page.wait_text("#message", "It is unknown")
        lease = await keys.lease("app")
        await page.fill("#value", "two")
        await page.click("#save")
        await page.wait_text("#message", "Saved at revision 2")
        assert (await keys.get("app"), await keys.lease("app")) == (b"two", lease)


async def test_spaces_at_the_end_of_a_name_are_visible(tmp_path):
    async with console(tmp_path, view="keys", count=1) as (page, _, _, keys):
        await keys.put("my app", "other")
        await page.click("#new-key")
        await page.fill("#name", "my app ")
        await page.wait_text("#name-note", "my app␣")
        await page.fill("#value", "value")
        await save(page)
        await page.wait_text("#list", "my app␣")
        assert await page.text("#detail-title") == "my app␣"
        assert (await keys.get("my app "), await keys.get("my app")) == (b"value", b"other")


async def test_a_folder_that_is_not_utf8_keeps_its_prefix(tmp_path, browser):
    view = "keys?prefix=caf%e9/"
    async with console(tmp_path, view=view, count=1, browser=browser) as (page, _, _, keys):
        await keys.put(b"caf\xe9/menu", "inside")
        await keys.put("menu", "outside")
        await page.fill("#search", "menu")
        await page.wait_text("#list-count", "1 match")
        await page.click("#list button")
        await page.wait(f"{VALUE} === 'inside'")
        await page.click("#new-key")
        await page.wait("document.querySelector('#name').value === 'caf«0xE9»/'")
        await page.type("wine")
        await page.fill("#value", "red")
        await save(page)
        assert (await keys.get(b"caf\xe9/wine"), await keys.get("wine")) == (b"red", None)
