import pytest

from raftkv.levels import LATEST_LEVEL
from tests.server.etcd.client import etcd
from tests.server.http.fake_driver import FakeDriver, store_at
from tests.support.event_loops import loops_for


def pytest_asyncio_loop_factories(config, item):
    return loops_for(item, "uvloop")


@pytest.fixture
async def client():
    """A client of a node with an empty store."""
    store = store_at(0)
    store.command_level = LATEST_LEVEL
    async with etcd(FakeDriver(store=store)) as client:
        yield client
