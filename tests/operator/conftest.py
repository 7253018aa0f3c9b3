from collections.abc import AsyncIterator

import pytest

from tests.operator.world import World, new_world


@pytest.fixture
async def world() -> AsyncIterator[World]:
    async with new_world() as result:
        yield result
