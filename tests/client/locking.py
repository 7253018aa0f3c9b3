"""Clients of a node process, for the tests of locks and elections."""

import pytest

from tests.support.waiting import until


@pytest.fixture
def client(raftkv_server):
    return raftkv_server.client(timeout_seconds=30)


@pytest.fixture
async def aclient(raftkv_server):
    async with raftkv_server.async_client(timeout_seconds=30) as opened:
        yield opened


async def queued(client, name, count):
    async def has_waiters():
        lock = await client.get_lock(name)
        return lock is not None and len(lock.waiters) == count

    await until(has_waiters, 60)
