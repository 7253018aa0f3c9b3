"""A `Service` without a listener."""

from raftkv.server.api.service import Service
from raftkv.server.api.settings import ApiSettings
from raftkv.server.metrics import Metrics
from tests.server.http.fake_driver import FakeDriver


def service_of(driver: FakeDriver) -> Service:
    """Create a service whose streams send progress constantly."""
    settings = ApiSettings(node_name="n1", watch_progress_seconds=0.0005)
    return Service(driver, settings, Metrics())
