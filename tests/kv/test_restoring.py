"""Converting one cluster's state into that of a new one, and replaying archived changes."""

from io import BytesIO

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from raftkv.kv.archive import Revision, Segment, encode_segment, read_segments
from raftkv.kv.commands import (
    AcquireLock,
    ChangeUsers,
    Command,
    Compact,
    DeleteRange,
    EtcdCompact,
    Fenced,
    GrantLease,
    KeepLockAlive,
    Once,
    Put,
    SetAlarm,
    Stamp,
)
from raftkv.kv.engine import Engine, StoreError, Table
from raftkv.kv.outcomes import LockBusy, LockHeld, LockLost, Written
from raftkv.kv.restoring import REVISION_JUMP, Origin, first_revision, read_origin, restore
from raftkv.kv.store import RevisionCompacted, Store
from raftkv.kv.users import NO_USERS, User
from tests.kv.model import Model
from tests.kv.support import (
    DETERMINISTIC,
    KEYS,
    all_commands,
    archived,
    counted_bytes,
    one,
    open_engine,
    run,
)

NOW_MS = 1_800_000_000_000


def convert(engine: Engine, *segments: Segment, now_ms: int = NOW_MS) -> Store:
    restore(engine, 17, segments, parent_id="c", now_ms=now_ms)
    return Store(engine)


def pass_time(store: Store, elapsed_ms: int) -> None:
    run(store, Stamp(elapsed_ms))
    while due := store.due(store.log_time_ms, 100):
        run(store, *due)
    assert store.logical_bytes == counted_bytes(store.engine)


@pytest.mark.parametrize("kind", ["memory", "lmdb"])
def test_a_restored_store_keeps_its_keys_but_no_history_or_idempotency_records(kind: str) -> None:
    with open_engine(kind) as engine:
        store = Store(engine)
        run(
            store,
            Put(b"plain", b"1"),
            Put(b"plain", b"2"),
            GrantLease(1000, 9),
            Put(b"leased", b"3", None, 3),
            *(Put(b"%04d" % n, b"4", None, 0, 5000) for n in range(2100)),
            Once(b"key", bytes(16), 1000, Put(b"once", b"5")),
            Stamp(70),
            ChangeUsers(1, True, {"root": User(("root",))}),
        )
        with engine.read() as reader:
            keys = [key for key, _ in reader.scan(Table.CUR, b"", None)]
        before = {key: store.get(key) for key in keys}

        restored = convert(engine)
        revision = restored.revision
        assert restored.applied_index == 17
        assert revision == restored.compacted_revision > store.revision + REVISION_JUMP
        assert restored.chain_hash == bytes(32)
        assert restored.hashes == ()
        assert restored.users == store.users != NO_USERS
        assert restored.log_time_ms == 70
        assert (restored.lease_count, restored.once_count, restored.once_bytes) == (2101, 0, 0)
        assert restored.key_count == len(keys)
        assert restored.logical_bytes == counted_bytes(engine)
        for key, item in before.items():
            assert restored.get(key) == restored.get_at(key, revision) == item
        with pytest.raises(RevisionCompacted):
            restored.get_at(b"plain", store.revision)
        assert run(
            restored, Once(b"key", b"\x01" * 16, 1000, Put(b"once", b"6")), Put(b"leased", b"7")
        ) == [Written(revision + 1, 2), Written(revision + 2, 2)]

        pass_time(restored, 4999)
        assert restored.key_count == len(keys), "each lease has its full TTL again"
        pass_time(restored, 1)
        assert (restored.key_count, restored.lease_count) == (3, 0)


def test_restored_lock_is_held_for_one_ttl_under_a_new_token() -> None:
    with open_engine("memory") as engine:
        store = Store(engine)
        held = one(store, AcquireLock(b"lock", b"owner", 1000, 0, 9))
        assert isinstance(held, LockHeld)
        waiter = AcquireLock(b"lock", b"waiter", 1000, 10**6, 9)
        run(store, Put(b"attached", b"", None, held.token), waiter, Stamp(900))
        restored, other = convert(engine), AcquireLock(b"lock", b"other", 1000, 0, 9)
        assert isinstance(one(restored, KeepLockAlive(b"lock", held.token)), LockLost)
        assert isinstance(one(restored, Fenced(b"lock", held.token, Put(b"k", b""))), LockLost)
        pass_time(restored, 999)
        assert isinstance(one(restored, other), LockBusy)
        pass_time(restored, 1)
        assert (restored.key_count, restored.lease_count, restored.lock_count) == (0, 0, 0)
        granted = one(restored, other)
        assert isinstance(granted, LockHeld)
        assert granted.token > held.token + REVISION_JUMP


def test_revisions_are_never_reused() -> None:
    """This holds even if the cluster writes 50,000 times per second until the next restore."""
    backups, highest = [7], 7
    for second in range(50):
        start = first_revision(backups[second * 7 % len(backups)], NOW_MS + second * 1000)
        assert start > highest
        highest = start + 50_000
        backups.append(highest)
    assert highest < 2**46
    behind = [first_revision(highest, at_ms) for at_ms in (0, 1000)]  # the clock says 1970
    assert highest + REVISION_JUMP <= behind[0] < behind[1] - 50_000


def test_a_cluster_records_its_ancestors() -> None:
    with open_engine("memory") as engine:
        run(Store(engine), Put(b"a", b"1"))
        assert read_origin(engine) is None
        for parent in "ab":
            restore(engine, 1, parent_id=parent, now_ms=NOW_MS)
        assert read_origin(engine) == Origin(("a", "b"), NOW_MS)


def test_replayed_keys_expire() -> None:
    with open_engine("memory") as engine, open_engine("memory") as backup:
        store = Store(engine)
        for each in (store, Store(backup)):
            run(each, Put(b"permanent", b"", None, 0, 1000))
        run(store, Put(b"permanent", b""), Put(b"ttl", b"", None, 0, 2000), GrantLease(3000, 9))
        run(store, Put(b"leased", b"", None, 4), Put(b"ended", b"", None, 0, 9))
        run(store, Put(b"unknown", b"", None, 0, 9))
        ttls = ((3, 2000), (4, 3000), (6, 0))
        restored = convert(backup, replace(archived(store, 1), ttls=ttls))
        assert restored.lease_count == 4
        for elapsed_ms, key in ((2000, b"ttl"), (1000, b"leased"), (57_000, b"ended")):
            pass_time(restored, elapsed_ms - 1)
            assert restored.get(key) == store.get(key)
            pass_time(restored, 1)
            assert restored.get(key) is None
        pass_time(restored, 3_600_000)
        assert (restored.key_count, restored.lease_count) == (1, 0)


def test_an_empty_engine_cannot_be_restored() -> None:
    with open_engine("memory") as engine, pytest.raises(StoreError, match="no state"):
        convert(engine)


@pytest.mark.long
@given(data=st.data(), log=st.lists(st.lists(all_commands, max_size=6), max_size=10))
@DETERMINISTIC
def test_a_backup_and_its_archive_restore_any_revision(
    data: st.DataObject, log: list[list[Command]]
) -> None:
    """Covers transactions, ranges, expiring leases and the commands of etcd's API."""
    compaction = Compact | EtcdCompact
    log = [[each for each in commands if not isinstance(each, compaction)] for commands in log]
    backup_at = data.draw(st.integers(0, len(log)))
    with open_engine("memory") as engine, open_engine("memory") as backup_engine:
        store, backup, model = Store(engine), Store(backup_engine), Model()
        run(backup)
        for commands in log[:backup_at]:
            run(backup, *commands)
        revisions: tuple[Revision, ...] = ()
        for commands in log:
            revision = store.revision
            run(store, *commands)
            revisions += archived(store, revision).revisions
            for command in commands:
                model.execute(command)
        target = data.draw(st.integers(backup.revision, store.revision))
        segment = Segment(
            "c", 0, target, tuple(each for each in revisions if each.number <= target)
        )
        (read,) = read_segments(BytesIO(encode_segment(segment)))

        restored, items = convert(backup_engine, read), model.states[target]
        assert {key: restored.get(key) for key in KEYS} == {key: items.get(key) for key in KEYS}
        assert restored.key_count == len(items)
        assert restored.logical_bytes == counted_bytes(backup_engine)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["memory", "lmdb"])
def test_many_changes_of_one_revision_are_replayed(kind: str) -> None:
    with open_engine(kind) as engine, open_engine(kind) as backup_engine:
        store, backup = Store(engine), Store(backup_engine)
        puts = [Put(b"\xff%05d" % number, bytes(100)) for number in range(10_000)]
        run(store, *puts)
        run(backup, *puts)
        remove_all = DeleteRange(b"", None, 10_000)
        run(store, remove_all, *puts[:2500], Put(b"\x00", b""), remove_all, Put(b"last", b""))
        restored = convert(backup_engine, archived(store, backup.revision))
        assert restored.key_count == 1
        assert restored.get(b"last") == store.get(b"last")
        while restored.due(0, 1):
            run(restored, *restored.due(0, 1))
        assert restored.logical_bytes == counted_bytes(backup_engine)


@pytest.mark.parametrize(
    ("segment", "reason"),
    [
        (Segment("c", 1, 7, (Revision(7, 0, ((b"b", None),)),)), "revision 7 deleted a key"),
        (Segment("c", 3, 4, ()), "lacks revisions 2 to 3"),
        (Segment("other", 1, 2, ()), "from cluster other"),
        (Segment("c", 1, 3, tuple(Revision(n, 0, ((b"a", b""),)) for n in (3, 2))), "out of order"),
    ],
)
def test_changes_that_do_not_continue_the_backup_are_refused(segment: Segment, reason: str) -> None:
    with open_engine("memory") as engine:
        run(Store(engine), Put(b"a", b"1"))
        with pytest.raises(StoreError, match=reason):
            convert(engine, segment)


def appended(after: int, last: int, *held: int) -> Segment:
    return Segment("c", after, last, tuple(Revision(n, 0, ((b"a", b"%d" % n),)) for n in held))


@pytest.mark.parametrize(
    "segments",
    [
        (appended(1, 3, 2), appended(3, 4, 3, 4)),
        (appended(1, 3, 2), appended(3, 3), appended(3, 3, 3), appended(3, 4, 4)),
        (appended(1, 3, 2), appended(2, 4, 3, 4), appended(3, 4, 3, 4)),
        (appended(1, 3, 2, 3), appended(1, 3, 2), appended(3, 4, 3, 4)),
        (appended(0, 1), appended(1, 4, 1, 2, 3, 4)),  # the backup has it
    ],
)
def test_a_change_in_a_later_segment_than_its_own_is_applied_once(segments) -> None:
    with open_engine("memory") as engine:
        run(Store(engine), Put(b"a", b"1"))
        item = convert(engine, *segments).get(b"a")
        assert (item.value, item.version) == (b"4", 4)


def test_a_misplaced_change_that_follows_later_ones_is_not_skipped_silently() -> None:
    with open_engine("memory") as engine:
        run(Store(engine), Put(b"a", b"1"))
        with pytest.raises(StoreError, match="revision 3 is out of order"):
            convert(engine, appended(1, 3, 2), appended(3, 4, 4), appended(3, 4, 3, 4))


def test_a_damaged_segment_is_refused() -> None:
    segment = Segment("c", 3, 5, (Revision(5, 17, ((b"\xff", b""), (b"gone", None))),))
    content = encode_segment(segment)
    assert list(read_segments(BytesIO(content * 2))) == [segment, segment]
    for at in range(len(content)):
        damaged = bytearray(content)
        damaged[at] ^= 1
        for file in (damaged, content[:at] if at else b"x"):
            with pytest.raises(ValueError, match=r"not an archive|newer version|damaged"):
                list(read_segments(BytesIO(file)))
    newer = content.replace(b"RKC\x01", b"RKC\x02")
    with pytest.raises(ValueError, match="a newer version of raftkv wrote this archive"):
        list(read_segments(BytesIO(newer)))


def test_alarms_of_the_old_members_are_dropped() -> None:
    with open_engine("memory") as engine:
        store = Store(engine)
        run(store, SetAlarm(7, True))
        assert store.alarms
        assert not convert(engine).alarms
