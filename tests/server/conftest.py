import asyncio
import re
from collections.abc import Mapping

import pytest

from tests.support.event_loops import LoopFactory, VirtualLoop, loops_for


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, LoopFactory]:
    return loops_for(item, "asyncio")


@pytest.fixture
async def virtual_time() -> VirtualLoop:
    """Run the test in virtual time, so that it can assert when something happens."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    return loop


def pytest_itemcollected(item: pytest.Item) -> None:
    """Of the tests that run on both loops, keep only the production loop in `make test`."""
    if getattr(getattr(item, "module", None), "BOTH_LOOPS", False) and re.search(
        r"[\[-]asyncio[\]-]", item.name
    ):
        item.add_marker(pytest.mark.long)
