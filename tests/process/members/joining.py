"""Adds a member to a real cluster through the HTTP API."""

import asyncio
from typing import Any

import aiohttp

from tests.support.cluster import NodeProcess
from tests.support.waiting import until


async def ask(
    session: aiohttp.ClientSession, method: str, url: str, body: dict[str, Any] | None = None
) -> tuple[int, dict[str, Any]]:
    async with session.request(method, url, json=body) as response:
        return response.status, await response.json()


def described(node: NodeProcess, member_id: str) -> dict[str, str]:
    return {
        "id": member_id,
        "name": node.name,
        "peer_url": f"127.0.0.1:{node.peer_port}",
        "client_url": node.url,
    }


async def join(
    session: aiohttp.ClientSession, members: str, node: NodeProcess, member_id: str
) -> None:
    """Add the node as a learner, once the previous member of that name counts as unreachable."""

    async def call() -> bool | None:
        status, response = await ask(session, "POST", members, described(node, member_id))
        if status in (200, 201):
            return True
        assert response["reason"] in {"already_member", "change_in_progress"}, response
        await asyncio.sleep(0.1)
        return None

    await until(call, 20.0, what="the learner is added")
