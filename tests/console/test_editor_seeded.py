"""Seeded mixes of typing, saves, other writers and lost responses check the editor's rule."""

import base64
import random
from itertools import count

import pytest
from yarl import URL

from tests.console.network import Network
from tests.console.opened import IS_CONFIRMING, NEEDS_CHROMIUM, console

pytestmark = NEEDS_CHROMIUM

ROUNDS = 4
STEPS = 40
FATES = ["arrive"] * 3 + ["lose request", "lose response", "delay response"]
BUTTONS = [
    "#overwrite", "#use-stored", "#undelete", "#older", "#current", "#roll-back", "#edit-past",
    ".set-aside button:not(.quiet)", "#delete",
]  # fmt: skip

# `shown` is the name and the text that the latest click or shortcut was about. `typed` has the text
# before and after each edit, and `seen` everything that the editor has displayed.
OBSERVE = """{
  const find = (selector) => document.querySelector(selector);
  Object.assign(window, { typed: [], seen: "" });
  const look = ({ target }) => {
    const isNew = find("#name")?.checkVisibility();
    const source = { undelete: "#last-value", "roll-back": "#past-value" }[target.id] ?? "#value";
    window.seen += ` ${find("#detail").innerText} `;
    window.shown = {
      name: isNew ? find("#name").value : find("#detail-title").innerText,
      text: find(source)?.checkVisibility() ? find(source).value ?? find(source).innerText : null,
    };
  };
  addEventListener("click", look, true);
  addEventListener("keydown", (event) => event.ctrlKey && look(event), true);
  addEventListener("input", ({ target, isTrusted }) => {
    window.seen += ` ${target.value} `;
    if (isTrusted && target.id === "value") typed.push([target.formerText, target.value]);
    target.formerText = target.value;
  }, true);
}"""
# The texts that the user can get into the field without the history.
AT_HAND = """[document.querySelector("#value").value,
  ...[...document.querySelectorAll(".set-aside code")].map((code) => code.textContent)]"""
IS_IDLE = "!document.querySelector('#save').disabled"


class Session:
    """One user in the editor, and another client that writes the same two keys."""

    def __init__(self, page, keys, network, chance):
        self.page, self.keys, self.network, self.chance = page, keys, network, chance
        self.numbers = count()
        self.names = []
        self.stored = set()  # every value that the history has
        self.owed = set()  # what the user has typed, and not typed over
        self.checked = 0  # writes

    async def start(self, number):
        await self.page.js("location.hash = '#keys'")
        await self.page.wait("!document.querySelector('#value') || unsaved.open")
        if await self.page.js("unsaved.open"):
            await self.page.click("#unsaved [value=discard]")
        await self.page.wait_text("#detail", "No key is open")
        self.names, self.owed = [f"{number}-a", f"{number}-b"], set()
        await self.keys.put(self.names[0], "first")
        self.stored = {"first", ""}
        await self.page.click("#new-key")
        await self.rename()

    async def rename(self):
        if await self.page.is_visible("#name"):
            await self.page.fill("#name", self.chance.choice(self.names))

    async def type(self):
        # Texts fit the preview of those that are set aside.
        fresh = f"<mine {next(self.numbers)}>"
        text = self.chance.choice([fresh, fresh, self.chance.choice(sorted(self.stored))])
        if await self.page.is_visible("#value"):
            await self.page.fill("#value", text)

    async def write_elsewhere(self):
        name, value = self.chance.choice(self.names), f"<theirs {next(self.numbers)}>"
        if self.chance.random() < 0.3:
            await self.keys.ask("DELETE", f"/v1/kv/{name}")
        else:
            await self.keys.put(name, value)
            self.stored.add(value)

    async def save(self):
        await self.network.plan(self.chance.choice(FATES))
        await self.page.press("s", control=True)
        await self.finish()

    async def click(self):
        await self.network.plan(self.chance.choice(FATES))
        # Another client's change can remove a button at any moment, so choose and click at once.
        order = self.chance.sample(BUTTONS, len(BUTTONS))
        await self.page.js(
            f"{order}.map((selector) => document.querySelector(selector))"
            ".find((button) => button?.checkVisibility() && !button.disabled)?.click()"
        )
        if await self.page.js(IS_CONFIRMING):
            await self.page.click("#confirm-yes")
        await self.finish()

    async def finish(self):
        await self.page.wait(f"{IS_IDLE} || network.resume || {IS_CONFIRMING}")
        if await self.page.js(IS_CONFIRMING):  # whether to delete a key that has changed
            await self.page.press("Escape")
            await self.page.wait(IS_IDLE)
        elif await self.page.js("Boolean(network.resume)"):
            await self.chance.choice([self.type, self.write_elsewhere])()
            await self.page.js("network.resume(), network.resume = null")
            await self.finish()

    async def value_at(self, name, revision):
        if revision < 1:
            return None
        page = await self.keys.ask("GET", f"/v1/kv?prefix={name}&revision={revision}")
        return page["items"][0]["value"] if page["items"] else None

    async def check(self):
        writes = await self.network.writes()
        for write in writes[self.checked :]:
            name = base64.urlsafe_b64decode(URL(write["url"]).name + "==").decode()
            assert name == write["shown"]["name"]
            if "revision" not in write:
                continue
            replaced = await self.value_at(name, write["revision"] - 1) or ""
            if replaced.startswith("<theirs"):
                assert replaced in await self.page.js("seen"), "an unseen change was overwritten"
            if write["method"] == "PUT":
                assert await self.value_at(name, write["revision"]) == write["shown"]["text"]
                self.stored.add(write["shown"]["text"])
        self.checked = len(writes)
        for before, after in await self.page.js("typed.splice(0)"):
            self.owed = self.owed - {before} | {after}
        assert self.owed <= self.stored | set(await self.page.js(AT_HAND))


@pytest.mark.parametrize("seed", range(4))
async def test_the_editor_keeps_its_rule(tmp_path, browser, seed):
    async with console(tmp_path, view="keys", count=1, browser=browser) as (page, _, _, keys):
        page.expected.append("412")
        await page.js(OBSERVE)
        user = Session(page, keys, await Network.of(page), random.Random(seed))
        steps = [user.rename, *[user.type, user.save, user.write_elsewhere, user.click] * 3]
        for number in range(ROUNDS):
            await user.start(number)
            for _ in range(STEPS):
                await user.chance.choice(steps)()
                await user.check()
        assert sum("revision" in write for write in await user.network.writes()) >= ROUNDS
