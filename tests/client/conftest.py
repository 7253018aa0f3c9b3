import pytest

from raftkv.client import Client
from tests.client.support import open_session
from tests.support.embedded import embedded_node


@pytest.fixture
def node():
    with embedded_node() as running:
        yield running


@pytest.fixture
async def client(node):
    async with Client([node.url], timeout_seconds=60, prefer_leader=False) as opened:
        await open_session(opened, node)
        yield opened
