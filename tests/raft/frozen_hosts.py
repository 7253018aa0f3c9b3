"""Hosts of the real core as immutable values, which the explorer can compare, share and resume.

A host is frozen with every attribute that it has, down to the core's timers, and is rebuilt from
that value alone. Two hosts with equal values therefore behave alike, and a field that is added to
the core needs no change here. Only the counters in `_reset_counters` are left out.

The core is deterministic, and one member's state recurs in many states of the cluster. So each call
runs once for each state of a member, and `FrozenHost.after` remembers its result.
"""

from collections import deque
from collections.abc import Callable
from functools import cache
from types import FunctionType, NoneType
from typing import Any

import msgspec

from raftkv.demo.cluster import DemoDisk, Host
from raftkv.raft import Config, Message, NodeId, RaftError, Write
from raftkv.raft.configuration import Quorum


class Impossible(Exception):  # noqa: N818 - not an error
    """The call does not apply to a member in this state, such as a heartbeat to a follower."""


class Call(msgspec.Struct, frozen=True):
    """``function(host, *arguments)`` on one member. It may return messages to send."""

    member: NodeId
    function: Callable[..., list[Message] | None]
    arguments: tuple[Any, ...] = ()


class LongestTimeouts:
    """An `Rng` with which a follower stops hearing its leader well before it would campaign."""

    def getrandbits(self, _: int, /) -> int:
        return 0

    def randrange(self, _: int, stop: int, /) -> int:
        return stop - 1


class ExploredHost(Host):
    def __init__(self, node_id: NodeId) -> None:
        super().__init__(node_id, DemoDisk(), LongestTimeouts(), lambda _: None, {})
        self.is_wiped = False

    def perform(self, call: Call) -> tuple[Message, ...] | None:
        """Make the call, and return the messages sent, or None if it is impossible.

        The host handles the `Ready` that follows the call, but leaves its write in flight.
        """
        try:
            sent = list(call.function(self, *call.arguments) or ())
        except Impossible, RaftError:
            return None
        while self.raft.has_ready():
            sent += self.take_ready()
            self.apply()
        return tuple(sent)


class FrozenHost:
    """One state of one member. Equal states are the same object, so comparing them is cheap."""

    __slots__ = ("_known", "_results", "_value", "host")

    def __init__(self, host: ExploredHost, value: _Frozen, known: dict) -> None:
        self.host = host  # only for reading
        self._value = value
        self._known: dict[_Frozen, FrozenHost] = known
        self._results: dict[Call, tuple[FrozenHost, tuple[Message, ...]] | None] = {}

    @classmethod
    def empty(cls, node_id: NodeId) -> FrozenHost:
        """Return an empty node. It shares no results with earlier ones, which may be mutants."""
        host = ExploredHost(node_id)
        return cls(host, _freeze(host), {})

    def after(self, call: Call) -> tuple[FrozenHost, tuple[Message, ...]] | None:
        """Return the next state and the messages sent, or None if the call is impossible."""
        if call not in self._results:
            self._results[call] = self._run(call)
        return self._results[call]

    def _run(self, call: Call) -> tuple[FrozenHost, tuple[Message, ...]] | None:
        host = _thaw(self._value)
        sent = host.perform(call)
        if sent is None:
            return None
        _reset_counters(host)
        value = _freeze(host)
        return self._known.setdefault(value, FrozenHost(host, value, self._known)), sent


def _reset_counters(host: Host) -> None:
    """Reset counters on which no decision of the core depends, so that more states are equal."""
    raft = host.raft
    raft.dropped_messages = raft.leader_commit = raft.leader_applied = 0
    if host.write is None:
        raft.durability._number = 0


class _Frozen(msgspec.Struct, frozen=True, gc=False):
    """A mutable object: its class, its keys or the names of its attributes, and their values."""

    kind: type
    names: tuple[Any, ...]
    values: tuple[Any, ...]


@cache
def _is_immutable(kind: type) -> bool:
    immutable = (int, str, bytes, tuple, NoneType, FunctionType, msgspec.Struct, Config, Quorum)
    return issubclass(kind, immutable) and kind is not Write  # which has a list of messages


def _freeze(thing: Any) -> _Frozen:
    kind = type(thing)
    if kind is list or kind is deque:
        names, values = (), thing
    elif kind is dict:
        names, values = tuple(thing), thing.values()
    else:
        names = kind.__struct_fields__ if kind is Write else getattr(kind, "__slots__", None)
        names = names or tuple(vars(thing))
        values = [getattr(thing, name) for name in names]
    return _Frozen(
        kind, names, tuple([v if _is_immutable(type(v)) else _freeze(v) for v in values])
    )


def _thaw(frozen: _Frozen) -> Any:
    kind = frozen.kind
    values = [_thaw(v) if type(v) is _Frozen else v for v in frozen.values]
    if kind is list or kind is deque:
        return kind(values)
    if kind is dict:
        return dict(zip(frozen.names, values, strict=True))
    if kind is Write:
        return Write(*values)
    thing = object.__new__(kind)
    for name, value in zip(frozen.names, values, strict=True):
        setattr(thing, name, value)
    return thing
