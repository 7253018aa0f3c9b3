"""Seeded random logs of the commands that released versions know.

Unlike the strategies of `tests.kv.support`, the generator follows the state of a store. Most of its
commands therefore refer to keys, leases and revisions that exist, and many hit a limit.
"""

from random import Random

from raftkv.kv import commands as c
from raftkv.kv.listing import ListLeases, ListLocks, list_leases, list_locks
from raftkv.kv.store import Store
from raftkv.raft.messages import Entry
from tests.kv.memory_engine import MemoryEngine
from tests.kv.support import entry

SHORT_KEYS = (
    *(b"\0", b"\0\0", b"a", b"a\0", b"a\0\1", b"a\1", b"a/1", b"a/2", b"b", b"b/1", b"c", b"d"),
    *(b"e" * 499, b"e" * 510, b"e" * 511, b"\xff" * 511),
)
LONG_KEYS = (*SHORT_KEYS, b"e" * 512, b"e" * 1006, b"e" * 1006 + b"\0", b"e" * 8192)


def apply_entry(store, next_entry, at_pause=lambda: None):
    """Apply one entry to its end, and return its outcomes."""
    while not (applied := store.apply([next_entry])):
        assert store.is_paused
        at_pause()
    assert not store.is_paused
    return applied[0].outcomes


def random_log(seed, length, *, level=0) -> list[Entry]:
    generator = Generator(seed, LONG_KEYS if level else SHORT_KEYS)
    log = [entry(1, c.EnableEtcd(), *([c.RaiseLevel(level)] if level else []))]
    while len(log) < length:
        apply_entry(generator.store, log[-1])
        count = generator.pick(1, 1, 2, 4)
        log.append(entry(len(log) + 1, *[generator.command() for _ in range(count)]))
    return log


class Generator:
    """Makes commands that suit the current state of ``store``."""

    def __init__(self, seed, keys):
        self.random = Random(seed)
        self.keys = keys
        self.store = Store(MemoryEngine())

    def pick(self, *choices):
        return self.random.choice(choices)

    def some(self, make, count_max):
        return tuple(make() for _ in range(self.random.randint(0, count_max)))

    def key(self):
        return self.pick(*self.keys)

    def value(self):
        return self.pick(b"", b"1", b"2", b"value", b"v" * 30)

    def lease(self):
        leases = list_leases(self.store, ListLeases(limit=100)).leases
        return self.pick(*[each.lease for each in leases] or [7])

    def revision(self):
        return self.random.randint(max(self.store.compacted_revision - 1, 1), self.store.revision)

    def keys_max(self):
        return self.pick(0, 1, 2, 3, 5, 8, 1000, 1000, 1000)

    def bounds(self):
        start, end = sorted((self.key(), self.key()), reverse=self.random.random() < 0.1)
        return start, self.pick(end, end, None, b"")

    def write(self):
        key, value = self.key(), self.value()
        return self.pick(
            c.Put(key, value),
            c.Put(key, value),
            c.Put(key, value, lease=self.lease()),
            c.Put(key, value, lease=self.lease()),
            c.Put(key, value, ttl_ms=self.pick(5, 500)),
            c.Put(key, value, c.Condition(exists=False)),
            c.Append(key, value, 40),
            c.Increment(key, 1),
            c.Delete(key),
        )

    def delete_range(self):
        return c.DeleteRange(*self.bounds(), self.keys_max())

    def txn(self):
        def op():
            return self.pick(self.write(), self.write(), self.delete_range(), c.ReadKey(self.key()))

        return c.Txn((), self.some(op, 5), (), self.keys_max(), self.pick(10, 1 << 20))

    def etcd_range(self):
        return c.EtcdRange(
            *self.bounds(),
            revision=self.pick(0, 0, self.revision(), self.revision(), self.store.revision),
            limit=self.pick(0, 0, 1, 3),
            sort_by=self.pick(*c.SortBy),
            is_descending=self.pick(None, None, True, False),
            min_mod_revision=self.pick(0, 0, 0, self.revision()),
            with_values=self.pick(True, True, False),
            count_only=self.pick(False, False, False, True),
        )

    def etcd_put(self):
        value = None if self.random.random() < 0.05 else self.value()
        lease = None if self.random.random() < 0.05 else self.pick(0, self.lease())
        return c.EtcdPut(self.key(), value, lease, self.pick(True, False))

    def branch(self, depth=0):
        def compare():
            comparison = self.pick(*c.Comparison)
            if self.pick(True, False):
                return c.EtcdCompare(*self.bounds(), c.Target.VALUE, comparison, self.value())
            return c.EtcdCompare(*self.bounds(), c.Target.VERSION, comparison, self.pick(0, 1, 99))

        def op():
            return self.pick(
                *[self.etcd_range, self.etcd_put] * 3,
                lambda: c.EtcdDelete(*self.bounds(), self.pick(True, False)),
                self.etcd_put if depth else lambda: self.branch(1),
            )()

        return c.EtcdBranch(self.some(compare, 1), self.some(op, 4), self.some(op, 4))

    def etcd_txn(self):
        scans_max = self.pick(self.random.randint(0, 12), 1000)
        bytes_max = self.pick(self.random.randint(-1, 40), self.random.randint(500, 560), 1 << 20)
        return c.EtcdTxn(self.branch(), self.keys_max(), scans_max, bytes_max)

    def fill(self):
        lease = self.pick(0, self.lease())
        puts = self.some(lambda: c.EtcdPut(self.key(), self.value(), lease), 12)
        return c.EtcdTxn(c.EtcdBranch((), puts), 1000, 1000, 1 << 20)

    def on_leases(self):
        locks = list_locks(self.store, ListLocks(limit=1)).locks
        return self.pick(
            c.GrantLease(self.pick(20, 500), self.pick(2, 1000)),
            c.EtcdGrant(c.ETCD_LEASE + self.pick(1, 2, 3), self.pick(20, 500)),
            c.EtcdGrant(2**64 - 1, 500),
            c.KeepLeaseAlive(self.lease()),
            c.RevokeLease(self.lease(), self.pick(b"", b"", b"a")),
            c.Expire(self.lease()),
            c.Stamp(self.pick(1, 30)),
            c.AcquireLock(b"a", self.pick(b"x", b"y"), 50, 100, 2),
            c.ReleaseLock(b"a", locks[0].token if locks else 1),
        )

    def once(self):
        command = self.pick(self.write, self.txn, self.delete_range)()
        return c.Once(self.pick(b"1", b"2", b"3"), b"f" * 16, 10, command)

    def on_history(self):
        count = self.pick(1, 3, 10, 200)
        compact = self.pick(c.Compact, c.EtcdCompact)(self.revision())
        return self.pick(compact, c.Sweep(count), c.EtcdSweep(count))

    def command(self):
        return self.pick(
            *[self.etcd_txn] * 6,
            *[self.on_leases] * 4,
            *[self.write, self.fill, self.txn, self.on_history] * 2,
            self.delete_range,
            self.once,
        )()
