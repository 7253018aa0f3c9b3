"""The order in which waiting requests are served: clients in rotation, and late requests last."""

from collections import OrderedDict
from collections.abc import Iterator
from typing import NamedTuple, Protocol


class Client(NamedTuple):
    host: str | None
    connection: object


class HasClient(Protocol):
    @property
    def client(self) -> Client: ...


class FairQueue[T: HasClient]:
    """Rotates among hosts, and for each host among its connections.

    With three requests on the connection a1, one on a2 of the same host, and two on b1:

        a1  b1  a2  b1  a1  a1
    """

    def __init__(self) -> None:
        # On every level, the one that is served next comes first.
        self._hosts: OrderedDict[str | None, OrderedDict[object, OrderedDict[T, None]]]
        self._hosts = OrderedDict()
        # By connection. On both levels, the one that is served next comes last.
        self._late: OrderedDict[object, OrderedDict[T, None]] = OrderedDict()

    def __bool__(self) -> bool:
        return bool(self._hosts or self._late)

    def candidates(self) -> Iterator[T]:
        """Yield the next request of each connection, in the order of service."""
        for connections in self._hosts.values():
            for requests in connections.values():
                yield next(iter(requests))
        for requests in reversed(self._late.values()):
            yield next(reversed(requests))

    def newest_of_busiest_client(self) -> T:
        """Choose the host with the most requests, then its connection with the most."""
        hosts = list(self._hosts.values())
        connections = hosts[0] if len(hosts) == 1 else max(reversed(hosts), key=_count)
        requests = max(reversed(connections.values()), key=len)
        return next(reversed(requests))

    def add(self, request: T) -> None:
        host, connection = request.client
        connections = self._hosts.setdefault(host, OrderedDict())
        connections.setdefault(connection, OrderedDict())[request] = None

    def demote(self, request: T) -> None:
        """Move a request behind all that are not late, but before those that became late first."""
        connection = request.client.connection
        if request not in self._late.get(connection, ()):
            self.remove(request)
            self._late.setdefault(connection, OrderedDict())[request] = None
            self._late.move_to_end(connection)

    def serve(self, request: T) -> None:
        """Remove a request, and move its client to the end of the rotation."""
        host, connection = request.client
        self.remove(request)
        if host in self._hosts:
            self._hosts.move_to_end(host)
            if connection in self._hosts[host]:
                self._hosts[host].move_to_end(connection)

    def remove(self, request: T) -> None:
        host, connection = request.client
        is_late = request in self._late.get(connection, ())
        connections = self._late if is_late else self._hosts[host]
        del connections[connection][request]
        if not connections[connection]:
            del connections[connection]
        if not (is_late or connections):
            del self._hosts[host]


def _count[T: HasClient](connections: OrderedDict[object, OrderedDict[T, None]]) -> int:
    return sum(map(len, connections.values()))
