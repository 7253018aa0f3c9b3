"""How a handler waits for a state of the node."""

from math import inf

import pytest

from raftkv.node.waits import HandlerWait
from raftkv.server.api.service import Service
from raftkv.server.api.settings import ApiSettings
from raftkv.server.metrics import Metrics
from tests.server.http.fake_driver import FakeDriver


@pytest.mark.parametrize(("reached_at", "seconds"), [(0, 0), (1, 2), (3, 2), (100, inf)])
async def test_a_wait_ends_with_its_state_or_its_deadline_and_is_counted(
    virtual_time, reached_at, seconds
):
    service = Service(FakeDriver(), ApiSettings("n1"), Metrics())
    is_reached = await service.until(
        lambda: virtual_time.now >= reached_at, HandlerWait.SWEEP, seconds
    )
    assert is_reached == (reached_at <= seconds)
    assert virtual_time.now == pytest.approx(min(reached_at, seconds), abs=0.06)
    counted = service.metrics.registry.get_sample_value(
        "raftkv_handler_wait_seconds_total", {"reason": "sweep"}
    )
    assert counted == pytest.approx(virtual_time.now)
