"""Opens the console in a browser, together with a second client."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from yarl import URL

from raftkv.client.protocol.wire import key_path
from tests.console.browser import Browser
from tests.console.chromium import Chromium
from tests.support.cluster import Cluster, NodeProcess

#: The marks of a module whose tests use the fixture `browser`, or else Chromium.
NEEDS_BROWSER = [pytest.mark.browser, pytest.mark.process, pytest.mark.timeout(240)]
NEEDS_CHROMIUM = [
    *NEEDS_BROWSER,
    pytest.mark.skipif(Chromium.find_program() is None, reason="Chromium is not installed"),
]

VALUE = "document.querySelector('#value').value"
PAST_VALUE = "document.querySelector('#past-value').value"
IS_CONFIRMING = "document.querySelector('#confirm').open"
FORMAT_JSON = ".formats:has(+ #value) .format-json"


class Keys:
    """Another client, which writes while the browser is open."""

    def __init__(self, session: aiohttp.ClientSession, base: str) -> None:
        self._session = session
        self._base = base

    async def put(self, key: str | bytes, value: str | bytes, query: str = "") -> int:
        """Store a value and return the revision."""
        path = key_path(key.encode() if isinstance(key, str) else key) + query
        data = value.encode() if isinstance(value, str) else value
        async with self._session.put(URL(self._base + path, encoded=True), data=data) as response:
            assert response.status in (200, 201), await response.text()
            revision: int = (await response.json())["revision"]
            return revision

    async def lease(self, key: str) -> str:
        """Return the key's lease ID, or "0"."""
        url = URL(self._base + key_path(key.encode()), encoded=True)
        async with self._session.get(url) as response:
            return response.headers["X-RaftKV-Lease"]

    async def ask(self, method: str, path: str, body: object = None) -> Any:
        async with self._session.request(method, self._base + path, json=body) as response:
            return await response.json()

    async def get(self, key: str | bytes) -> bytes | None:
        path = key_path(key.encode() if isinstance(key, str) else key)
        async with self._session.get(URL(self._base + path, encoded=True)) as response:
            return await response.read() if response.status == 200 else None


@asynccontextmanager
async def console(
    directory: Path,
    *,
    view: str = "cluster",
    count: int = 3,
    browser: type[Browser] = Chromium,
    **size: Any,
) -> AsyncIterator[tuple[Browser, Cluster, NodeProcess, Keys]]:
    """Open the console of a follower (or the only node), and check that it logs no errors."""
    async with Cluster(directory, count) as cluster, aiohttp.ClientSession() as session:
        leader = await cluster.wait_leader()
        node = next((each for each in cluster.nodes if each is not leader), leader)
        async with browser(**size) as page:
            await page.open(f"{node.url}/#{view}")
            await page.wait_text("#link-text", f"live from {node.name}")
            yield page, cluster, node, Keys(session, leader.url)
            assert unexpected_errors(page) == []


def unexpected_errors(page: Browser) -> list[str]:
    """Return the logged errors, except expected ones, failed connections and deleted keys."""
    return [
        message
        for message in page.errors
        if not (message.startswith("network:") and "net::ERR_CONNECTION" in message)
        and not (message.startswith("network:") and "?after=0&wait=" in message)
        and not any(part in message for part in page.expected)
    ]


async def open_key(page: Browser, key: str) -> None:
    await page.js(f"location.hash = '#keys?key={key}'")
    await page.wait_text("#detail-title", key)
    await page.wait("document.querySelector('#value')")
