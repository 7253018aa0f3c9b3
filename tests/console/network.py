"""Makes a page's requests fail, in any browser."""

import json

_INSTALL = """{
  const realFetch = fetch;
  window.network = { isDown: false, fates: [], writes: [] };
  window.fetch = async (url, how) => {
    if (network.isDown) throw new TypeError("there is no network");
    if (how.method === "GET") return realFetch(url, how);
    const fate = network.fates.shift();
    const write = { method: how.method, url: String(url), shown: window.shown ?? null };
    network.writes.push(write);
    if (fate === "lose request") throw new TypeError("the request is lost");
    const response = await realFetch(url, how);
    if (response.ok) write.revision = (await response.clone().json()).revision;
    if (fate === "delay response") await new Promise((go) => { network.resume = go; });
    if (fate === "lose response and network") network.isDown = true;
    if (fate?.startsWith("lose response")) throw new TypeError("the response is lost");
    return response;
  };
}"""


class Network:
    """Wraps `fetch` until the page is reloaded."""

    def __init__(self, page):
        self._page = page

    @classmethod
    async def of(cls, page):
        await page.js(_INSTALL)
        return cls(page)

    async def cut(self):
        await self._page.js("network.isDown = true")

    async def mend(self):
        await self._page.js("network.isDown = false")

    async def plan(self, *fates):
        """Decide what happens to the next writes. `_INSTALL` has the names; others do nothing."""
        await self._page.js(f"network.fates = {json.dumps(fates)}")

    async def writes(self):
        """Return all attempts, with the `revision` of those that took effect.

        Each also has the value that `window.shown` had when it was sent.
        """
        return await self._page.js("network.writes")
