"""pytest fixtures that give each test a new, empty RaftKV store. Installing raftkv registers them.

pytest loads this module in every project that has raftkv installed, so everything else is imported
only when a fixture is used.
"""

import sys
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from raftkv.client import Client, SyncClient
    from raftkv.testing import LocalCluster

_CREDENTIALS = ("RAFTKV_TOKEN", "RAFTKV_TOKEN_FILE", "RAFTKV_CACERT", "RAFTKV_CERT", "RAFTKV_KEY")


@pytest.fixture
def raftkv_server(request: pytest.FixtureRequest) -> Iterator["LocalCluster"]:
    """A one-node `LocalCluster`, or `raftkv_cluster` if the test uses it."""
    if "raftkv_cluster" in request.fixturenames:
        yield request.getfixturevalue("raftkv_cluster")
    else:
        yield from _run(1)


@pytest.fixture
def raftkv_cluster() -> Iterator["LocalCluster"]:
    """A three-node `LocalCluster` whose nodes can be stopped. Sets RAFTKV_ENDPOINTS."""
    yield from _run(3)


@pytest.fixture
def raftkv_client(raftkv_server: "LocalCluster") -> "SyncClient":
    """A `SyncClient` for the test's store."""
    return raftkv_server.client()


@pytest.fixture
def raftkv_async_client(request: pytest.FixtureRequest, raftkv_server: "LocalCluster") -> "Client":
    """An open `Client` for the test's store. Needs pytest-asyncio or AnyIO."""
    # The client must be opened by the plugin that runs the test's event loop.
    if "anyio_backend" in request.fixturenames:
        name = "_raftkv_anyio_client"
    elif request.config.pluginmanager.has_plugin("raftkv-asyncio"):
        name = "_raftkv_asyncio_client"
    else:
        pytest.fail("raftkv_async_client needs pytest-asyncio or @pytest.mark.anyio", pytrace=False)
    client: Client = request.getfixturevalue(name)
    return client


@pytest.fixture
async def _raftkv_anyio_client(raftkv_server: "LocalCluster") -> AsyncIterator["Client"]:
    async with raftkv_server.async_client() as client:
        yield client


def pytest_configure(config: pytest.Config) -> None:
    """Register the pytest-asyncio variant of the client fixture, if that plugin is loaded."""
    if "pytest_asyncio" not in sys.modules:
        return
    import pytest_asyncio  # noqa: PLC0415

    class AsyncioFixtures:
        @pytest_asyncio.fixture(loop_scope="function")
        async def _raftkv_asyncio_client(
            self, raftkv_server: "LocalCluster"
        ) -> AsyncIterator["Client"]:
            async with raftkv_server.async_client() as client:
                yield client

    config.pluginmanager.register(AsyncioFixtures(), "raftkv-asyncio")


def _run(size: int) -> Iterator["LocalCluster"]:
    from raftkv.testing import LocalCluster  # noqa: PLC0415

    with LocalCluster(size) as cluster, pytest.MonkeyPatch.context() as patch:
        # Point `SyncClient()` in the code under test at this store, and hide real credentials.
        patch.setenv("RAFTKV_ENDPOINTS", ",".join(cluster.endpoints))
        patch.setenv("RAFTKV_IDENTITY", "")
        for name in _CREDENTIALS:
            patch.delenv(name, raising=False)
        yield cluster
