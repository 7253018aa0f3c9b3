"""A browser's `EventSource` reconnects automatically when the node loses its leader."""

from pathlib import Path

import aiohttp

from tests.console.chromium import Chromium
from tests.console.opened import NEEDS_CHROMIUM
from tests.support.cluster import Cluster

pytestmark = NEEDS_CHROMIUM

FOLLOW = """
window.seen = [];
window.closed = false;
const source = new EventSource("/v1/watch?prefix=a/");
source.addEventListener("put", (event) => seen.push(JSON.parse(event.data).value));
source.onerror = () => { closed ||= source.readyState === EventSource.CLOSED; };
source.onopen = () => { window.opened = (window.opened ?? 0) + 1; };
"""


async def put(session: aiohttp.ClientSession, url: str, value: str) -> None:
    async with session.put(f"{url}/v1/kv/a/1", data=value) as response:
        assert response.status in (200, 201), await response.text()


async def test_an_event_source_survives_a_time_without_a_leader(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 3) as cluster, aiohttp.ClientSession() as session:
        leader = await cluster.wait_leader()
        node = next(each for each in cluster.nodes if each is not leader)
        others = [each for each in cluster.nodes if each is not node]
        async with Chromium() as page:
            await page.open(f"{node.url}/")
            await page.js(FOLLOW)
            await page.wait("window.opened === 1")
            await put(session, node.url, "before")
            await page.wait("seen.length === 1")
            for each in others:
                each.kill()
            # The stream ends after 10 s without a leader, and the browser keeps reconnecting.
            await page.wait("opened >= 3", 60)
            for each in others:
                each.start()
            await cluster.wait_leader()
            await put(session, node.url, "after")
            await page.wait("seen.length === 2", 30)
            assert await page.js("seen.join()") == "before,after"
            assert await page.js("closed") is False
