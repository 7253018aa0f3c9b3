"""The watch checker rejects invalid event sequences."""

import re
from collections.abc import Callable

import msgspec
import pytest

from raftkv.client import Event, Item
from tests.linearizability.history import Certainty, Operation, OpKind
from tests.process.chaos.sessions import check_events

pytestmark = pytest.mark.long  # tests only the test harness


def put(key: bytes, revision: int, value: bytes) -> Event:
    return Event("put", key, Item(key, value, 1, revision, 1, revision), revision)


def written(kind: OpKind, revision: int, argument: str = "", key: str = "a") -> Operation:
    return Operation(1, key, kind, 0, 1, argument=argument, existed=True, revision=revision)


def untold(kind: OpKind, certainty: Certainty, argument: str = "") -> Operation:
    return Operation(2, "a", kind, 0, certainty=certainty, argument=argument)


EVENTS = (
    put(b"counter", 1, b"1"),
    put(b"a", 2, b"1.1;"),
    put(b"a", 3, b"1.1;1.2;"),
    Event("delete", b"a", None, 4),
    put(b"a", 5, b"1.3;"),
    put(b"a", 6, b"1.3;2.1;"),
    Event("delete", b"a", None, 7),
    put(b"ledger", 8, b"1.4;"),
)
HISTORY = (
    written(OpKind.PUT, 2, "1.1;"),
    written(OpKind.APPEND, 3, "1.2;"),
    written(OpKind.GET, 3),
    written(OpKind.DELETE, 4),
    written(OpKind.CAS, 5, "1.3;"),
    untold(OpKind.APPEND, Certainty.UNKNOWN, "2.1;"),
    untold(OpKind.DELETE, Certainty.UNKNOWN),
    untold(OpKind.PUT, Certainty.UNKNOWN, "2.2;"),
    untold(OpKind.PUT, Certainty.NOT_COMMITTED, "2.3;"),
    written(OpKind.PUT, 8, "1.4;", "ledger"),
)


def without(place: int) -> tuple[Event, ...]:
    return EVENTS[:place] + EVENTS[place + 1 :]


def instead(place: int, event: Event) -> tuple[Event, ...]:
    return (*EVENTS[:place], event, *EVENTS[place + 1 :])


def test_acknowledged_and_unknown_writes_are_accepted() -> None:
    assert check_events(EVENTS, HISTORY) == 5


@pytest.mark.parametrize(
    ("events", "reason"),
    [
        (without(1), "1 acknowledged writes were not delivered"),
        (without(3), "1 acknowledged writes were not delivered"),
        (without(7), "1 acknowledged writes were not delivered"),
        ((*EVENTS, EVENTS[2]), "delivered twice"),
        (instead(1, put(b"a", 2, b"1.2;")), "received b'1.2;', not b'1.1;'"),
        (instead(2, put(b"a", 3, b"1.2;")), "received b'1.2;', not b'1.1;1.2;'"),
        (instead(3, put(b"a", 4, b"1.2;")), "received b'1.2;', not None"),
        ((*EVENTS, put(b"a", 9, b"2.3;")), "never written"),
        ((*EVENTS, put(b"a", 9, b"1.1;")), "never written"),
        ((*EVENTS, put(b"a", 9, b"2.1;")), "never written"),
        ((*EVENTS, Event("delete", b"a", None, 9)), "never written"),
        ((*EVENTS, Event("delete", b"ledger", None, 9)), "never written"),
    ],
)
def test_events_that_contradict_the_responses_are_rejected(
    events: tuple[Event, ...], reason: str
) -> None:
    with pytest.raises(AssertionError, match=re.escape(reason)):
        check_events(events, HISTORY)


@pytest.mark.parametrize(
    "change",
    [
        lambda write: msgspec.structs.replace(write, certainty=Certainty.NOT_COMMITTED),
        lambda write: msgspec.structs.replace(write, succeeded=False),
    ],
)
def test_event_for_a_rejected_write_is_rejected(
    change: Callable[[Operation], Operation],
) -> None:
    history = [change(each) if each.kind is OpKind.CAS else each for each in HISTORY]
    with pytest.raises(AssertionError, match=r"put b'1\.3;' of b'a' at 5, .* never written"):
        check_events(EVENTS, history)


def test_two_writes_with_one_revision_are_refused() -> None:
    with pytest.raises(AssertionError, match="the same revision"):
        check_events(EVENTS, [*HISTORY, written(OpKind.PUT, 2, "3.1;")])
