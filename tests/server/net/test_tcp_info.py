"""What the kernel reports about a connection."""

import socket
import sys
from contextlib import suppress
from types import SimpleNamespace

import pytest

from raftkv.server.net.tcp_info import has_undelivered_data
from tests.support.waiting import until_sync

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has TCP_INFO")


def test_data_is_undelivered_until_the_client_has_taken_it():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as server,
    ):
        assert not has_undelivered_data(server)
        server.setblocking(False)
        size_bytes = 0
        with suppress(BlockingIOError):
            while True:
                size_bytes += server.send(bytes(1 << 20))
        assert has_undelivered_data(server)
        with client.makefile("rb") as stream:
            assert len(stream.read(size_bytes)) == size_bytes
        until_sync(lambda: not has_undelivered_data(server))


def test_data_in_flight_is_undelivered():
    """It can fill the buffer, so that the remainder of a response waits in the process."""
    unacknowledged = bytes(24) + (15).to_bytes(4, sys.byteorder)
    sock = SimpleNamespace(getsockopt=lambda _level, _name, size: unacknowledged.ljust(size, b"\0"))
    assert has_undelivered_data(sock)
