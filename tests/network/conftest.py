"""Three members, each in its own network namespace."""

import pytest

from tests.network.network import network
from tests.support.embedded import embedded_node


@pytest.fixture
def members(tmp_path):
    with network(tmp_path) as started:
        yield started
        for member in started:
            print(member.name, member.log.read_text()[-4000:])  # noqa: T201 - shown after a failure
        assert [member.process.poll() for member in started] == [None] * 3


@pytest.fixture
def node():
    with embedded_node() as running:
        yield running
