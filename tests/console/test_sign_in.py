"""Signing in and working in both browsers: over TLS, as an etcd user, and behind a proxy."""

import asyncio
import base64
import hashlib
from contextlib import asynccontextmanager

import aiohttp

from tests.console.opened import NEEDS_BROWSER, VALUE, Keys, unexpected_errors
from tests.console.path_proxy import PathProxy
from tests.support.certificates import Authority
from tests.support.cluster import Cluster
from tests.support.users import enable_users

pytestmark = NEEDS_BROWSER

TOKEN = "token-of-the-shop"
IS_SIGNING_IN = "document.querySelector('#sign-in').open"


def token_flags(directory):
    path = directory / "tokens"
    path.write_text(f"{hashlib.sha256(TOKEN.encode()).hexdigest()} write\n")
    return ("--auth-token-file", str(path))


@asynccontextmanager
async def other_client(node, token, tls=True):
    async with aiohttp.ClientSession(
        headers={"Authorization": f"Bearer {token}"}, connector=aiohttp.TCPConnector(ssl=tls)
    ) as session:
        yield Keys(session, node.url)


async def post_v3_auth(node, path, body):
    async with aiohttp.request("POST", f"{node.url}/v3/auth/{path}", json=body) as response:
        assert response.status == 200, await response.text()
        return await response.json()


async def add_shop_user(node, name, password):
    """Add a user who may read and write only under `shop/`."""
    start, end = (base64.b64encode(key).decode() for key in (b"shop/", b"shop0"))
    permission = {"permType": "READWRITE", "key": start, "range_end": end}
    await post_v3_auth(node, "role/add", {"name": "shop"})
    await post_v3_auth(node, "role/grant", {"name": "shop", "perm": permission})
    await post_v3_auth(node, "user/add", {"name": name, "password": password})
    await post_v3_auth(node, "user/grant", {"user": name, "role": "shop"})


async def sign_in(page, url, node, token):
    page.expected.append("status of 401")  # Chromium logs the requests without a token
    await page.open(url)
    await page.wait(IS_SIGNING_IN)
    await page.fill("#token", token)
    await page.press("Enter")
    await page.wait(f"!{IS_SIGNING_IN}")
    await page.wait_text("#link-text", f"live from {node.name}")


async def check_keys(page, keys):
    """List the keys under `shop/`, see a live change, and save an edit."""
    await keys.put("shop/greeting", "hello")
    await page.click("#tab-keys")
    await page.fill("#prefix", "shop/")
    await page.wait_text("#list", "greeting")
    await page.wait_text("#feed-state", "live")

    await keys.put("shop/stock", "42 left")
    await page.wait_text("#feed", "42 left")
    await page.wait_text("#list", "stock")

    await page.click("#list button")
    await page.wait(f"{VALUE} === 'hello'")
    edited = "grüß dich\n\tworld 😀"
    await page.fill("#value", edited)
    await page.click("#save")
    await page.wait_text("#notice", "Saved")
    assert await page.js(VALUE) == edited
    assert await keys.get("shop/greeting") == edited.encode()


async def check_locks(page, keys):
    """See a held lock with its owner's name."""
    lock = await keys.ask("POST", "/v1/locks/shop/restock", {"ttl": "1h", "owner": "night-job"})
    assert "token" in lock, lock
    await page.click("#tab-locks")
    await page.wait_text("#locks", "shop/restock")
    await page.wait_text("#locks", "night-job")


async def test_token_over_tls_with_failover(tmp_path, browser):
    authority = Authority(tmp_path / "certificates")
    issued, tls = authority.issue("server"), authority.client_context()
    flags = ("--tls-cert", str(issued.cert), "--tls-key", str(issued.key), *token_flags(tmp_path))
    async with Cluster(tmp_path, 3, flags, tls=tls, token=TOKEN) as cluster, browser() as page:
        leader = await cluster.wait_leader()
        node = next(each for each in cluster.nodes if each is not leader)
        await sign_in(page, f"{node.url}/", node, TOKEN)
        async with other_client(leader, TOKEN, tls) as keys:
            await check_keys(page, keys)
            await check_locks(page, keys)
        assert unexpected_errors(page) == []

        node.kill()
        await page.wait_text("#banner", "is not responding")
        others = [f"live from {each.name}" for each in cluster.running]
        link = "document.querySelector('#link-text').innerText"
        await page.wait(f"{others}.some((text) => {link}.includes(text))")
        assert {f"{each.url}/v1/cluster" for each in cluster.running} & set(page.requested)
        assert [url for url in page.requested if url.startswith("http:")] == []


async def test_etcd_user_limited_to_a_prefix(tmp_path, browser):
    async with Cluster(tmp_path, 1) as cluster, browser() as page:
        node = await cluster.wait_leader()
        await add_shop_user(node, "ann", "her password")
        await asyncio.to_thread(enable_users, node.url)
        ann = await post_v3_auth(node, "authenticate", {"name": "ann", "password": "her password"})
        root = await post_v3_auth(node, "authenticate", {"name": "root", "password": "secret"})
        page.expected.append("status of 403")
        await sign_in(page, f"{node.url}/", node, ann["token"])
        async with other_client(node, root["token"]) as keys:
            await keys.put("payroll/ann", "1000")
            await check_keys(page, keys)
            await page.fill("#prefix", "payroll/")
            await page.wait_text("#list", "Access denied")
            await check_locks(page, keys)
        assert unexpected_errors(page) == []


async def test_token_behind_a_proxy_that_adds_a_path(tmp_path, browser):
    async with Cluster(tmp_path, 1, token_flags(tmp_path), token=TOKEN) as cluster:
        node = await cluster.wait_leader()
        async with (
            PathProxy(node.url, "/tools/raftkv/") as proxy,
            other_client(node, TOKEN) as keys,
            browser() as page,
        ):
            await sign_in(page, proxy.url, node, TOKEN)
            await check_keys(page, keys)
            await check_locks(page, keys)
            assert unexpected_errors(page) == []
        assert proxy.outside == []
        requested = [url for url in page.requested if url.startswith("http")]
        assert [url for url in requested if not url.startswith(proxy.url)] == []
