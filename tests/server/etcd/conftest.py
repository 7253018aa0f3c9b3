import pytest

from tests.server.etcd.client import etcd
from tests.server.http.conftest import pytest_asyncio_loop_factories  # noqa: F401
from tests.server.http.fake_driver import FakeDriver, store_at


@pytest.fixture
async def client():
    """A client of a node with an empty store."""
    async with etcd(FakeDriver(store=store_at(0))) as client:
        yield client
