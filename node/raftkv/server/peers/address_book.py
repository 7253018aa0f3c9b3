"""Detects copies of a member: only the process at the member's address counts as the member.

A copy of a member's disk (a cloned volume, a restored volume snapshot, a copied directory) has the
member's ids, log and votes. If both processes were accepted, they could elect two leaders in one
term. Nothing on disk distinguishes them, but only one of them runs at the address in the
configuration.

Each process picks a random number, its incarnation, and sends it in every handshake. A node
compares the incarnation of an incoming connection with the one that it finds at the sender's
address. Until it can compare them, the connection is paused.

This module does no I/O, so the simulation uses it too.
"""

from enum import Enum, auto

from raftkv.raft.messages import NodeId


class PeerKind(Enum):
    """The result of checking a connection that claims to come from a member."""

    MEMBER = auto()
    COPY = auto()
    UNKNOWN = auto()  # the member's address has not been reached yet


class AddressBook:
    """The incarnations that this node found at its peers' addresses."""

    def __init__(self) -> None:
        self._incarnations: dict[NodeId, int] = {}  # the most recent incarnation
        self._reached: set[NodeId] = set()  # members whose address is currently connected

    def reached(self, member: NodeId, incarnation: int) -> None:
        """Record the incarnation that replied at the member's address."""
        self._incarnations[member] = incarnation
        self._reached.add(member)

    def lost(self, member: NodeId) -> None:
        """Record that no connection to the member's address remains."""
        self._reached.discard(member)

    def forget(self, member: NodeId) -> None:
        """Drop a member that left or changed its address."""
        self._incarnations.pop(member, None)
        self._reached.discard(member)

    def classify(self, member: NodeId, incarnation: int) -> PeerKind:
        """Classify a connection from ``incarnation`` that claims to be ``member``."""
        if self._incarnations.get(member) == incarnation:
            return PeerKind.MEMBER
        return PeerKind.COPY if member in self._reached else PeerKind.UNKNOWN
