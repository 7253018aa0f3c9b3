"""pytest fixtures that give each test an empty RaftKV store. Installing raftkv registers them.

pytest loads this module in every project that has raftkv installed, so everything else is imported
only when a fixture is used.
"""

import sys
from collections.abc import AsyncIterator, Generator, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Literal, get_args

import pytest

if TYPE_CHECKING:
    from raftkv.client import Client, SyncClient
    from raftkv.testing import LocalCluster

_CREDENTIALS = ("RAFTKV_TOKEN", "RAFTKV_TOKEN_FILE", "RAFTKV_CACERT", "RAFTKV_CERT", "RAFTKV_KEY")
_LoopScope = Literal["function", "class", "module", "package", "session"]
_SESSION_STORE = pytest.StashKey["LocalCluster"]()
_IS_USED = pytest.StashKey[bool]()  # whether a test has run since the session's store was empty


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini(
        "raftkv_session_store",
        "start one RaftKV store before the tests are imported, and empty it between tests",
        type="bool",
        default=False,
    )


@pytest.hookimpl(wrapper=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> Generator[None]:
    """Start the session's store before conftest.py or pytest-django imports the application."""
    _start_configured_store(early_config)
    return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Empty the session's store before the test's fixtures fill it."""
    stash = item.config.stash
    if _SESSION_STORE in stash and stash.get(_IS_USED, False):
        stash[_SESSION_STORE].reset()
    stash[_IS_USED] = True


@pytest.fixture(scope="session")
def raftkv_session_server(pytestconfig: pytest.Config) -> "LocalCluster":
    """A one-node `LocalCluster` for the rest of the session, which is emptied between tests."""
    return _session_store(pytestconfig)


@pytest.fixture
def raftkv_server(request: pytest.FixtureRequest) -> Iterator["LocalCluster"]:
    """A one-node `LocalCluster`, or `raftkv_cluster` or the session's store if one is in use."""
    if "raftkv_cluster" in request.fixturenames:
        yield request.getfixturevalue("raftkv_cluster")
    elif "raftkv_session_server" in request.fixturenames or request.config.getini(
        "raftkv_session_store"
    ):
        yield _session_store(request.config)
    else:
        with _running(1) as cluster:
            yield cluster


@pytest.fixture
def raftkv_cluster() -> Iterator["LocalCluster"]:
    """A three-node `LocalCluster` whose nodes can be stopped. Sets RAFTKV_ENDPOINTS."""
    with _running(3) as cluster:
        yield cluster


@pytest.fixture
def raftkv_client(raftkv_server: "LocalCluster") -> Iterator["SyncClient"]:
    """A `SyncClient` for the test's store."""
    with raftkv_server.client() as client:
        yield client


@pytest.fixture
def raftkv_async_client(request: pytest.FixtureRequest, raftkv_server: "LocalCluster") -> "Client":
    """An open `Client` for the test's store. Needs pytest-asyncio or AnyIO."""
    # The client must be opened by the plugin that runs the test's event loop.
    if "anyio_backend" in request.fixturenames:
        name = "_raftkv_anyio_client"
    elif request.config.pluginmanager.has_plugin("raftkv-asyncio-function"):
        name = f"_raftkv_asyncio_client_{_loop_scope(request)}"
    else:
        pytest.fail("raftkv_async_client needs pytest-asyncio or @pytest.mark.anyio", pytrace=False)
    client: Client = request.getfixturevalue(name)
    return client


@pytest.fixture
async def _raftkv_anyio_client(raftkv_server: "LocalCluster") -> AsyncIterator["Client"]:
    async with raftkv_server.async_client() as client:
        yield client


def pytest_configure(config: pytest.Config) -> None:
    """Register the client fixture for each loop scope of pytest-asyncio, if that is loaded."""
    _start_configured_store(config)  # if conftest.py loaded this plugin, it missed the earlier hook
    if "pytest_asyncio" in sys.modules:
        for scope in get_args(_LoopScope):
            config.pluginmanager.register(_asyncio_fixtures(scope), f"raftkv-asyncio-{scope}")


def _asyncio_fixtures(scope: _LoopScope) -> object:
    import pytest_asyncio  # noqa: PLC0415

    class AsyncioFixtures:
        @pytest_asyncio.fixture(loop_scope=scope, name=f"_raftkv_asyncio_client_{scope}")
        async def client(self, raftkv_server: "LocalCluster") -> AsyncIterator["Client"]:
            async with raftkv_server.async_client() as client:
                yield client

    return AsyncioFixtures()


def _loop_scope(request: pytest.FixtureRequest) -> str:
    """Return the scope of the event loop in which pytest-asyncio runs the test."""
    marker = request.node.get_closest_marker("asyncio")
    scope = marker and (marker.kwargs.get("loop_scope") or marker.kwargs.get("scope"))
    with suppress(ValueError):  # older versions lack the setting
        scope = scope or request.config.getini("asyncio_default_test_loop_scope")
    return scope or "function"


def _start_configured_store(config: pytest.Config) -> None:
    if config.getini("raftkv_session_store"):
        _session_store(config)


def _session_store(config: pytest.Config) -> "LocalCluster":
    if _SESSION_STORE not in config.stash:
        stack = ExitStack()
        config.add_cleanup(stack.close)
        config.stash[_SESSION_STORE] = stack.enter_context(_running(1))
    return config.stash[_SESSION_STORE]


@contextmanager
def _running(size: int) -> Iterator["LocalCluster"]:
    from raftkv.client.transport.isolation import isolated  # noqa: PLC0415
    from raftkv.testing import LocalCluster  # noqa: PLC0415

    with (
        LocalCluster(size) as cluster,
        isolated(cluster.endpoints),
        pytest.MonkeyPatch.context() as patch,
    ):
        # Point `SyncClient()` in the code under test at this store, and hide real credentials.
        patch.setenv("RAFTKV_ENDPOINTS", ",".join(cluster.endpoints))
        patch.setenv("RAFTKV_IDENTITY", "")
        for name in _CREDENTIALS:
            patch.delenv(name, raising=False)
        yield cluster
