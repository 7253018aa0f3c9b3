"""Whatever a store can hold survives `raftkv to-etcd` and a restore of its output."""

import math
from io import BytesIO

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftkv.backup import bbolt, etcd_export, etcd_files, etcd_snapshot
from raftkv.kv import restoring
from raftkv.kv.commands import ETCD_LEASE, ChangeUsers, Put, RaiseLevel
from raftkv.kv.engine import Table
from raftkv.kv.listing import GetLease, ListLeases, list_leases, read_lease
from raftkv.kv.store import Store
from raftkv.kv.users import Permission, User
from raftkv.levels import LATEST_LEVEL
from tests.kv.memory_engine import MemoryEngine
from tests.kv.random_logs import apply_entry, random_log
from tests.kv.support import DETERMINISTIC, all_commands, counted_bytes, entry, one

NOW_MS = 1_800_000_000_000


def contents(store):
    """Return what both systems can store. etcd has no locks, and counts TTLs in seconds."""
    with store.engine.read() as reader:
        keys = [key for key, _ in reader.scan(Table.CUR, b"", None)]
    listed = list_leases(store, ListLeases()).leases
    found = [read_lease(store, GetLease(each.lease)).lease for each in listed]
    leases = {each.lease: (math.ceil(each.ttl_ms / 1000), sorted(each.keys)) for each in found}
    users = {
        name: (user.roles, bool(user.proof_digest)) for name, user in store.users.users.items()
    }
    return [store.get(key) for key in keys], leases, users, store.users.roles


def check_round_trip(log):
    source = Store(MemoryEngine())
    for each in log:
        apply_entry(source, each)
    restoring.restore(source.engine, 1, parent_id="first", now_ms=NOW_MS)  # as `to-etcd` does
    source, file, engine = Store(source.engine), BytesIO(), MemoryEngine()
    etcd_export.write(source, file)
    etcd_snapshot.load(file, engine)
    restoring.restore(engine, 1, parent_id="etcd", now_ms=NOW_MS, keeps_history=True)
    back = Store(engine)
    assert contents(back) == contents(source)
    assert (back.key_count, back.lease_count) == (source.key_count, source.lease_count)
    assert back.logical_bytes == counted_bytes(engine)
    one(back, Put(b"new", b"", ttl_ms=1000))
    assert back.lease_count == source.lease_count + 1
    return back


@pytest.mark.parametrize("seed", range(5))
def test_keys_leases_and_locks_of_a_random_log(seed):
    check_round_trip(random_log(seed, 60, level=LATEST_LEVEL.number))


@pytest.mark.long
@settings(DETERMINISTIC, max_examples=100, suppress_health_check=list(HealthCheck))
@given(st.lists(all_commands, max_size=30))
def test_the_state_after_any_commands(commands):
    # The strategy's permissions include some that the API refuses.
    commands = [each for each in commands if not isinstance(each, ChangeUsers)]
    commands = [RaiseLevel(LATEST_LEVEL.number), *commands]
    check_round_trip([entry(index, each) for index, each in enumerate(commands, start=1)])


def test_users_and_roles():
    users = {"ü": User(("a", "empty"), b"s" * 16, b"d" * 32), "without password": User()}
    permissions = (
        Permission(b"\0", None, reads=True, writes=False),
        Permission(b"a", b"", reads=False, writes=True),
        Permission(b"b", b"c", reads=True, writes=True),
    )
    change = ChangeUsers(1, False, users, {"a": permissions, "empty": ()})
    assert check_round_trip([entry(1, change)]).users.users.keys() == users.keys()


def test_a_lease_id_that_the_new_cluster_could_issue_is_refused():
    file = BytesIO()
    lease = (ETCD_LEASE + 2).to_bytes(8), b"\x10\x05"  # revision 2 would create it; 5 seconds
    bbolt.write(file, {b"key": [], b"lease": [lease]})
    etcd_files.append_checksum(file)
    with pytest.raises(ValueError, match="reserved for leases of the HTTP API"):
        etcd_snapshot.load(file, MemoryEngine())
