"""A fixture for the tests of space."""

import pytest

from tests.node.volumes import OnVolumes


@pytest.fixture
def start(tmp_path):
    started = []

    def start(size=1, climate=None, spare=0):
        started.append(OnVolumes(tmp_path, size, climate, spare))
        return started[-1]

    yield start
    started[0].close()
