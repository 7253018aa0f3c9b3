"""A store with many keys, and commands that pause on it."""

from msgspec.structs import replace

from raftkv.kv import commands as c
from raftkv.kv.changes import ChangesAfter, read_changes
from raftkv.kv.ranges import read_range
from raftkv.kv.store import Store
from tests.kv.random_logs import apply_entry
from tests.kv.support import entry, pausing_store

DELETE_ALL = c.DeleteRange(b"", None, 0)


def do(store, command, at_pause=lambda: None):
    (outcome,) = apply_entry(store, entry(store.applied_index + 1, command), at_pause)
    return outcome


def etcd_txn(*ops, limit=0):
    return c.EtcdTxn(c.EtcdBranch((), ops), limit, limit, limit)


def filled(engine, count, lease=c.ETCD_LEASE, chunk_keys=None):
    """Return a store at level 2 with ``count`` keys on a lease, written in descending order."""
    store = pausing_store(engine, chunk_keys) if chunk_keys else Store(engine)
    for command in (c.EnableEtcd(), c.RaiseLevel(2), c.EtcdGrant(c.ETCD_LEASE, 1)):
        do(store, command)
    do(store, etcd_txn(*[c.EtcdPut(b"k%06d" % n, b"v", lease) for n in reversed(range(count))]))
    assert store.key_count == count
    return store


def read_all(store, query):
    """Return the items and the count of all pages of a range."""
    items, count = [], 0
    while True:
        page = read_range(store.engine, store.revision, query)
        items += page.items
        count += page.count
        if page.resume is None:
            return items, count
        query = replace(query, **{"end" if query.is_descending else "start": page.resume})


def changes_after(store, revision):
    query, found = ChangesAfter(revision, with_previous=True, may_split=True), []
    while query.revision < store.revision:
        page = read_changes(store.engine, store.revision, query)
        found += page.changes
        query = replace(query, revision=page.revision, resume=page.resume)
    return found
