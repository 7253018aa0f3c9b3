"""`make screenshots`: captures the images in docs/images from a live three-node cluster."""

import asyncio
import json
import re
import signal
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Final

import aiohttp
from yarl import URL

from raftkv.cli.cluster.top import Poller
from raftkv.cli.cluster.top_app import Top
from raftkv.client import Client
from raftkv.client.protocol.wire import key_path
from tests.console.browser import Browser
from tests.console.chromium import Chromium
from tests.support.cluster import Cluster, NodeProcess

IMAGES: Final = Path(__file__).parents[2] / "docs" / "images"
# Length of the role timeline before the election.
_QUIET_SECONDS: Final = 12
_WRITE_PAUSE_SECONDS: Final = 0.03

_SHOP: Final = {
    "config/app.json": json.dumps({"workers": 8, "region": "eu-1", "dark_launch": True}, indent=2),
    "config/limits": "1000",
    "feature-flags/new-checkout": "on",
    "orders/2026-11/10021": '{"customer":"ann","total":"18.90"}',
    "orders/2026-11/10022": '{"customer":"bob","total":"7.20"}',
    "services/mail/10.0.0.7:8080": "ready",
    "greeting": "hello, world",
}


async def main() -> int:
    if Chromium.find_program() is None:
        print("Chromium is not installed: apt-get install chromium", file=sys.stderr)  # noqa: T201
        return 1
    IMAGES.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="raftkv-screenshots-") as directory:
        async with Cluster(Path(directory)) as cluster, aiohttp.ClientSession() as session:
            leader = await cluster.wait_leader()
            node = next(each for each in cluster.nodes if each is not leader)
            for key, value in _SHOP.items():
                await put(session, node, key, value)
            await take_keys(session, node)
            await take_locks(session, node)
            await take_cluster(cluster, session, node, leader)
    return 0


async def put(session: aiohttp.ClientSession, node: NodeProcess, key: str, value: str) -> None:
    url = URL(node.url + key_path(key.encode()), encoded=True)
    async with session.put(url, data=value.encode()) as response:
        response.raise_for_status()


@asynccontextmanager
async def writing(session: aiohttp.ClientSession, node: NodeProcess) -> AsyncIterator[None]:
    """Generate a light write load, ignoring failures during elections."""

    async def write() -> None:
        for number in count(1):
            with suppress(aiohttp.ClientError, TimeoutError):
                key = f"orders/2026-11/{10030 + number % 400}"
                await put(session, node, key, json.dumps({"number": number}))
            await asyncio.sleep(_WRITE_PAUSE_SECONDS)

    task = asyncio.create_task(write())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def save(name: str, screenshot: bytes) -> None:
    (IMAGES / name).write_bytes(screenshot)
    print(f"docs/images/{name}")  # noqa: T201


async def open_key(page: Browser, *names: str) -> None:
    """Click through folders to a key."""
    for name in names:
        buttons = "[...document.querySelectorAll('#list button')]"
        button = f"{buttons}.find((each) => each.innerText.includes({json.dumps(name)}))"
        await page.wait(button)
        await page.js(f"{button}.click()")


async def take_keys(session: aiohttp.ClientSession, node: NodeProcess) -> None:
    async with Chromium(width=1280, height=820) as page:
        await page.prefer("dark")
        await page.open(f"{node.url}/#keys")
        await open_key(page, "config/", "app.json")
        await page.wait("document.querySelector('#value')")
        await page.wait_text("#feed-state", "live")
        for key, value in (("config/limits", "2000"), ("config/mode", "test"), ("config/mode", "")):
            await put(session, node, key, value)
        await page.wait("document.querySelectorAll('#feed li').length === 3")
        await page.wait_text("#list-count", "3 keys")
        save("console-dark.png", await page.screenshot())
        await page.prefer("light")
        await page.fill("#value", json.dumps({"workers": 12, "region": "eu-1"}, indent=2))
        theirs = {"workers": 8, "region": "us-2", "dark_launch": False}
        await put(session, node, "config/app.json", json.dumps(theirs, indent=2))
        await page.press("s", control=True)
        await page.wait_text("#notice", "Conflict")
        await page.js("window.scrollTo(0, 0)")
        save("console-conflict.png", await page.screenshot())


async def take_locks(session: aiohttp.ClientSession, node: NodeProcess) -> None:
    queues = {
        "locks/nightly-report": ({}, ["report-7f9c", "report-2b41", "report-d803"]),
        "semaphores/exports": ({"limit": 2}, ["worker-1", "worker-4", "worker-2", "worker-3"]),
    }
    requests = []
    async with Chromium(width=1280, height=440) as page:
        await page.prefer("light")
        await page.open(f"{node.url}/#locks")
        for path, (more, owners) in queues.items():
            for owner in owners:
                body = {"ttl": "10m", "wait": "1m", "owner": owner, **more}
                request = session.post(f"{node.url}/v1/{path}", json=body)
                requests.append(asyncio.ensure_future(request))
                await page.wait_text("#locks", owner)
        save("console-locks.png", await page.screenshot())
    for request in requests:
        request.cancel()


async def take_cluster(
    cluster: Cluster, session: aiohttp.ClientSession, node: NodeProcess, leader: NodeProcess
) -> None:
    async with Chromium(width=1280, height=820) as page, writing(session, node):
        await page.prefer("light")
        await page.open(f"{node.url}/")
        await page.wait("document.querySelectorAll('tr[data-role=follower]').length === 2")
        await asyncio.sleep(_QUIET_SECONDS)
        leader.kill()
        await page.wait_text("#members", "Not responding")
        await page.wait("!['none', ''].includes(document.querySelector('#tiles b').innerText)")
        await asyncio.sleep(_QUIET_SECONDS / 2)
        save("console-light.png", await page.screenshot())
        save("console-top.svg", (await take_top(node)).encode())
        # With two nodes down, the last one stays a pre-candidate.
        third = next(each for each in cluster.running if each is not node)
        third.send_signal(signal.SIGSTOP)
        try:
            await page.wait_text("#tiles [data-key=leader] b", "none")
            await page.wait_text("#members", "Pre-candidate")
            await page.resize(390, 844, 2)
            await asyncio.sleep(_QUIET_SECONDS / 4)
            save("console-phone.png", await page.screenshot())
        finally:
            third.send_signal(signal.SIGCONT)


async def take_top(node: NodeProcess) -> str:
    """Return `raftkv top` as SVG, without Rich's link to a web font."""
    async with Client([node.url], timeout_seconds=1.5, fail_fast=True) as client:
        app = Top(Poller(client).poll, interval_seconds=0.5)
        async with app.run_test(size=(104, 22)) as pilot:
            await pilot.pause(3.0)
            drawn = app.export_screenshot(title="raftkv top")
    return re.sub(r'url\("https?://[^"]*"\)[^,;]*', 'local("monospace")', drawn)


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
