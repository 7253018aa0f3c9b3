"""Outages of single connections, for which Linux needs no privileges."""

import ctypes
import socket
import struct
import sys
from contextlib import ExitStack, contextmanager, suppress

import psutil
import pytest

needs_socket_filters = pytest.mark.skipif(sys.platform != "linux", reason="needs socket filters")

_SO_ATTACH_FILTER, _SO_DETACH_FILTER = 26, 27
_DROP_ALL = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))  # BPF for "return 0"


def connections_to(port):
    """Return the descriptors with which this process is connected to a port."""
    found = psutil.Process().net_connections("tcp4")
    return [each.fd for each in found if each.raddr == ("127.0.0.1", port)]


@contextmanager
def losing_packets(port):
    """Drop all packets that arrive for this process's present connections to a port."""
    program = struct.pack("HP", 1, ctypes.addressof(_DROP_ALL))
    with ExitStack() as stack:
        descriptors = connections_to(port)
        assert descriptors
        for descriptor in descriptors:
            copy = stack.enter_context(
                socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM)
            )
            copy.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, program)
            stack.callback(_detach, copy)
        yield


def _detach(sock):
    with suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)
