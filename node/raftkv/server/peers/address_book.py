"""Which process is a member: the one that answers at the member's address, and no other.

A copy of a member's disk (a cloned volume, a restored snapshot of one, a directory copied to
another machine) has the member's ids, its log and its votes, and comes up believing that it is the
member. If both were heard, they could vote for two leaders of one term. Nothing on the disk tells
them apart, but the configuration says where the member lives, and only one process answers there.

Each process draws a number, its incarnation, and says it whenever a connection is opened, from
either side. So a node compares who calls it with whom it reaches itself at the caller's address.
A caller whom it has not been able to compare yet has to wait.

Used by `raftkv.server.peers.transport`, and by the simulation. Pure.
"""

from enum import Enum, auto

from raftkv.raft.messages import NodeId


class Caller(Enum):
    """Who calls in the name of a member."""

    MEMBER = auto()
    COPY = auto()
    UNKNOWN = auto()  # nobody has been reached at the member's address yet


class AddressBook:
    """What one node found at the addresses of the others."""

    def __init__(self) -> None:
        self._found: dict[NodeId, int] = {}  # the incarnation that answered last
        self._reached: set[NodeId] = set()  # with whom there is a connection now

    def reached(self, member: NodeId, incarnation: int) -> None:
        """This process answers at the member's address."""
        self._found[member] = incarnation
        self._reached.add(member)

    def lost(self, member: NodeId) -> None:
        """There is no connection to the member's address any more."""
        self._reached.discard(member)

    def forget(self, member: NodeId) -> None:
        """It left, or moved to another address."""
        self._found.pop(member, None)
        self._reached.discard(member)

    def who_calls(self, member: NodeId, incarnation: int) -> Caller:
        """Who it is that calls as ``member``."""
        if self._found.get(member) == incarnation:
            return Caller.MEMBER
        return Caller.COPY if member in self._reached else Caller.UNKNOWN
