"""Slots: one record serves any number of writes, and none is applied twice."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.kv.commands import (
    Increment,
    Once,
    RaiseLevel,
    ScopedOnce,
    Stamp,
    Sweep,
)
from raftkv.kv.outcomes import Incremented, Replayed, SessionRequired, StaleWrite
from raftkv.kv.store import SWEEP_RECORDS, Store
from tests.kv.memory_engine import MemoryEngine
from tests.kv.model import Model
from tests.kv.support import counted_bytes, one, run

KEEP_MS = 1000
FINGERPRINT = b"f" * 16
ANN, BOB, READERS, WRITERS = (letter * 16 for letter in (b"a", b"b", b"r", b"w"))


def write(sequence, *, slot=1, nonce=0, ends_at_ms=KEEP_MS, fingerprint=FINGERPRINT, by=None):
    """Return an increment in a slot. ``by`` is a caller and a scope."""
    cluster = 0xC0FFEE00 if ends_at_ms else 0
    key = b"raftkv:%08x%012x:%016x:%08x:%024x" % (cluster, ends_at_ms, slot, sequence, nonce)
    fields = key, fingerprint, KEEP_MS, Increment(b"n", 1)
    return Once(*fields) if by is None else ScopedOnce(*fields, *by)


def store_at(level):
    store = Store(MemoryEngine())
    run(store, RaiseLevel(level))
    return store


@pytest.fixture
def store():
    return store_at(4)


def count(store):
    return int(store.get(b"n").value)


def test_records_grow_with_the_slots_and_not_with_the_writes(store):
    for sequence in range(1, 301):
        run(store, write(sequence, slot=1), write(sequence, slot=2))
    assert (count(store), store.once_count) == (600, 2)
    assert store.logical_bytes == counted_bytes(store.engine)
    run(store, Stamp(KEEP_MS), Sweep(SWEEP_RECORDS))
    assert (store.once_count, store.once_bytes) == (0, 0)
    assert store.logical_bytes == counted_bytes(store.engine)


def test_the_latest_write_is_replayed_and_an_earlier_one_is_stale(store):
    run(store, write(1), write(2))
    assert one(Store(store.engine), write(2)) == Replayed(2, Incremented(2, 2, 2))
    assert one(Store(store.engine), write(1)) == StaleWrite(2, KEEP_MS)


@pytest.mark.parametrize("difference", [{"nonce": 1}, {"fingerprint": b"g" * 16}], ids=str)
def test_the_new_write_of_a_clone_is_not_acknowledged_as_a_duplicate(store, difference):
    run(store, write(1))
    assert one(store, write(1, **difference)) == StaleWrite(1, KEEP_MS)


def test_a_write_is_accepted_until_its_session_ends_and_never_afterwards(store):
    assert isinstance(run(store, Stamp(KEEP_MS - 1), write(1))[1], Incremented)
    run(store, Stamp(1), Sweep(SWEEP_RECORDS))
    assert store.once_count == 0
    assert run(store, write(1), write(2)) == [StaleWrite(1, 2 * KEEP_MS)] * 2


def test_a_client_cannot_choose_a_longer_session(store):
    assert one(store, write(1, ends_at_ms=KEEP_MS + 1)) == StaleWrite(0, KEEP_MS)


def test_a_write_without_a_session_is_offered_one_and_leaves_no_record(store):
    run(store, Stamp(70))
    assert one(store, write(0, ends_at_ms=0)) == SessionRequired(0, 70 + KEEP_MS)
    assert (store.get(b"n"), store.once_count) == (None, 0)


def test_a_write_from_before_finalizing_is_replayed_after_it():
    store = store_at(3)
    first = write(0, ends_at_ms=0)
    assert one(store, first) == Incremented(1, 1, 1)
    run(store, RaiseLevel(4))
    assert one(store, first) == Replayed(1, Incremented(1, 1, 1))


def test_below_level_4_the_keys_are_ordinary_ones():
    store = store_at(3)
    run(store, write(2), write(1), write(3, ends_at_ms=10 * KEEP_MS))
    assert (count(store), store.once_count) == (3, 3)


def test_a_key_that_only_resembles_that_of_a_slot_is_an_ordinary_one(store):
    for key in (b"raftkv:order-17", write(1).key + b"0", write(1).key.upper()):
        request = Once(key, FINGERPRINT, KEEP_MS, Increment(b"n", 1))
        assert [type(each) for each in run(store, request, request)] == [Incremented, Replayed]


def test_another_caller_can_neither_read_nor_advance_a_slot(store):
    run(store, write(1, by=(ANN, WRITERS)))
    for sequence in (1, 2):
        assert one(store, write(sequence, by=(BOB, READERS))) == StaleWrite(1, KEEP_MS)
    assert isinstance(one(store, write(1, by=(ANN, WRITERS))), Replayed)


@pytest.mark.parametrize("before", [None, (ANN, READERS), (BOB, WRITERS)])
def test_a_slot_survives_new_credentials_of_its_caller(store, before):
    run(store, write(1, by=before))
    assert isinstance(one(store, write(1, by=(ANN, WRITERS))), Replayed)
    assert isinstance(one(store, write(2, by=(ANN, WRITERS))), Incremented)


small = st.integers(0, 2)
writes = st.builds(
    write, small, slot=small, nonce=small, ends_at_ms=st.sampled_from((0, 500, 1000, 1500))
)
others = st.sampled_from((Stamp(300), Sweep(2), RaiseLevel(4)))


@settings(max_examples=100, deadline=None, derandomize=True)
@given(st.lists(writes | others, max_size=40))
def test_the_store_agrees_with_the_model(commands):
    store, model = Store(MemoryEngine()), Model()
    for command in commands:
        assert one(store, command) == model.execute(command)
    assert (store.once_count, store.logical_bytes) == (len(model.once), counted_bytes(store.engine))
