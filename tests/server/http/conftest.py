from collections.abc import AsyncIterator, Mapping

import pytest

from raftkv.server.api.settings import ApiSettings
from raftkv.server.config.flags import Flags
from tests.server.http import harness
from tests.server.http.harness import Served, serving
from tests.support.event_loops import LoopFactory, loops_for


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, LoopFactory]:
    """Use the production event loop only, because these tests do not depend on it."""
    return loops_for(item, "uvloop")


@pytest.fixture(params=["fast", "aiohttp"])
def both_ways(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Run each test with the fast path, and with aiohttp alone."""
    way: str = request.param
    monkeypatch.setattr(harness, "is_fast", way == "fast")
    return way


@pytest.fixture
async def served() -> AsyncIterator[Served]:
    async with serving() as running:
        yield running


@pytest.fixture
async def served_to_all():
    """Like `served`, but it also serves requests that have the headers of a proxy."""
    async with serving(settings=ApiSettings("n1", Flags(allow_anonymous=True))) as running:
        yield running
