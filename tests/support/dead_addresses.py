"""Loopback addresses that these tests own and on which no server responds."""

import atexit
import socket
from collections.abc import Iterator
from contextlib import contextmanager

_reserved = socket.socket()
_reserved.bind(("127.0.0.1", 0))
atexit.register(_reserved.close)
# Bound but not listening, so connections are refused and no other process can take the port.
REFUSED = f"http://127.0.0.1:{_reserved.getsockname()[1]}"


@contextmanager
def blackhole() -> Iterator[str]:
    """Yield the URL of a listener with a full accept queue, where connecting hangs."""
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"
