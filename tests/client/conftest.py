import pytest

from raftkv.client import Client
from tests.client.real_node import real_node
from tests.client.support import open_session


@pytest.fixture
def node():
    with real_node() as running:
        yield running


@pytest.fixture
async def client(node):
    async with Client([node.url], timeout_seconds=60, prefer_leader=False) as opened:
        await open_session(opened, node)
        yield opened
