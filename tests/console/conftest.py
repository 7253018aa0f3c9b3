from collections.abc import AsyncIterator

import pytest

from tests.console.browser import Browser
from tests.console.chromium import Chromium
from tests.console.firefox import Firefox
from tests.server.http.harness import Served, serving


@pytest.fixture
async def served_page() -> AsyncIterator[Served]:
    async with serving() as running:
        yield running


@pytest.fixture(params=[Chromium, Firefox], ids=["chromium", "firefox"])
def browser(request: pytest.FixtureRequest) -> type[Browser]:
    """Run the test once with each driver class."""
    if request.param.find_program() is None:
        pytest.skip(f"{request.param.__name__} is not installed")
    return request.param
