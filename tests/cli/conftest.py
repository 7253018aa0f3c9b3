from collections.abc import Iterator

import pytest

from raftkv.cli.support import options
from tests.server.http.fake_driver import FakeDriver
from tests.server.http.harness import serving
from tests.support.embedded import embedded_node
from tests.support.event_loops import in_a_thread


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeDriver]:
    """Only for a failure or a status that a real `node` cannot be made to have."""
    fake = FakeDriver()
    with in_a_thread(lambda: serving(fake)) as running:
        monkeypatch.setenv("RAFTKV_ENDPOINTS", f"http://127.0.0.1:{running.port}")
        yield fake


@pytest.fixture
def node(monkeypatch):
    with embedded_node() as running:
        monkeypatch.setenv("RAFTKV_ENDPOINTS", running.url)
        yield running


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make table output the default, as on a terminal."""
    monkeypatch.setattr(options, "is_terminal", lambda: True)
