import pytest

from tests.client.real_node import real_node


@pytest.fixture
def node():
    with real_node() as running:
        yield running
