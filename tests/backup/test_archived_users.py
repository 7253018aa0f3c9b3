"""A restore has the users and roles of its time, although they change without a revision."""

import pytest

from raftkv.backup.recorder import Instant, Probe, Recorder
from raftkv.backup.repository import Repository
from raftkv.kv.archive import Segment
from raftkv.kv.commands import ChangeUsers, Put, RaiseLevel
from raftkv.kv.store import Store
from raftkv.kv.users import encode_users
from raftkv.levels import LATEST_LEVEL
from raftkv.times import parse_time
from tests.backup.support import back_up, restored_store
from tests.kv.memory_engine import MemoryEngineFactory
from tests.kv.support import archived, run

START_MS = parse_time("2025-01-01T00:00:00Z")


def record(folder, steps, *, has_users=True):
    """Archive one step each second. Return the users and the value after each."""
    repository, store = Repository(str(folder)), Store(MemoryEngineFactory().open())
    run(store, RaiseLevel(LATEST_LEVEL.number))
    run(store, Put(b"k", b""))
    back_up(store, repository, START_MS)
    recorder, states = Recorder(store.revision, Instant(0, START_MS)), []
    recorder.add_users(encode_users(store.users), Instant(0, START_MS))
    for second, step in enumerate(steps):
        now = Instant(second * 1000, START_MS + second * 1000)
        if step == "toggle":
            run(store, ChangeUsers(store.users.revision, not store.users.auth_enabled, {}, {}))
            recorder.add_users(encode_users(store.users), now)
        elif step == "write":
            run(store, Put(b"k", b"%d" % second))
            (each,) = archived(store, recorder.position).revisions
            recorder.add(each.number, each.changes, each.leases, now)
        elif step == "back up":
            back_up(store, repository, now.wall_ms)
        recorder.add_probe(Probe(store.revision, now), now)
        if step == "flush":
            recorder.flush(now)
        states.append(state_of(store))
    recorder.flush(now, is_final=True)
    for cut in recorder.ready:
        segment = Segment("c", cut.after, cut.last, cut.revisions, users=cut.users * has_users)
        repository.put_segment(segment, cut.until_ms, is_partial=cut.is_partial)
    return states


def state_of(store):
    return store.users, store.get(b"k").value


@pytest.mark.parametrize(
    "steps",
    [
        ("toggle", "write", "toggle", "write", "toggle"),
        ("write", "flush", "toggle", "flush", "flush", "write", "flush"),
        ("toggle", "flush", "idle", "toggle", "idle", "back up", "flush"),
        ("write", "flush", "idle", "toggle", "back up", "flush"),
        ("write", "toggle", "write", "back up", "write", "flush", "toggle"),
    ],
)
def test_each_time_has_its_users(tmp_path, steps):
    states = record(tmp_path, ("flush", *steps, "write"))
    for second, state in enumerate(states[:-1]):
        at_ms = START_MS + second * 1000 + 500
        assert state_of(restored_store(str(tmp_path), at_ms)) == state, second
    assert state_of(restored_store(str(tmp_path), None)) == states[-1]


@pytest.mark.parametrize("last", [(), ("flush",), ("flush", "idle", "flush")])
def test_a_change_of_users_alone_is_archived(tmp_path, last):
    states = record(tmp_path, ("flush", "write", "flush", "toggle", *last))
    assert restored_store(str(tmp_path), None).users == states[-1][0]
    assert states[-1][0].auth_enabled


def test_an_archive_without_users_has_them_from_the_backup_that_their_change_caused(tmp_path):
    steps = ("flush", "write", "flush", "toggle", "flush", "back up", "flush")
    states = record(tmp_path, steps, has_users=False)
    assert state_of(restored_store(str(tmp_path), START_MS + 4500)) == states[4]
    assert states[4][0].auth_enabled
