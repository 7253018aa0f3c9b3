import pytest

from tests.server.etcd.client import etcd
from tests.server.http.fake_driver import FakeDriver, store_at
from tests.support.event_loops import loops_for


def pytest_asyncio_loop_factories(config, item):
    return loops_for(item, "uvloop")


@pytest.fixture
async def client():
    """A client of a node with an empty store."""
    async with etcd(FakeDriver(store=store_at(0))) as client:
        yield client
