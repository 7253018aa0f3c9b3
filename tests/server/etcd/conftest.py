import pytest

from raftkv.kv.commands import COMMAND_LEVEL
from tests.server.etcd.client import etcd
from tests.server.http.conftest import pytest_asyncio_loop_factories  # noqa: F401
from tests.server.http.fake_driver import FakeDriver, store_at


@pytest.fixture
async def client():
    """A client of a node with an empty store."""
    store = store_at(0)
    store.command_level = COMMAND_LEVEL
    async with etcd(FakeDriver(store=store)) as client:
        yield client
