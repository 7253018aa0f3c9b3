"""A run that checks progress while the load continues, with a quota and volumes of finite size.

Writers keep filling the store, and a janitor empties it whenever it is full. Before that, all disks
stall once. Then large commands follow each other, and later a follower is down for a while. These
rules hold all the time:

- expiry: a lease that nobody renews ends within a bound.
- renewal: a lease that is renewed survives, and no renewal waits for space.
- refusal: a write that does not fit is refused with the quota, and no volume fills up.
- freed space: writes resume soon after the keys have been deleted.
- watchers: a watcher that keeps reading is never far behind, and is not overtaken by a compaction.
- catching up: a member that was down reaches the others.
"""

from collections import Counter
from random import Random

from raftkv.kv import commands as c
from raftkv.kv.changes import Changes, ChangesAfter
from raftkv.kv.listing import GetLease
from raftkv.kv.outcomes import Deleted, LeaseGranted, Written
from raftkv.node.events import RequestEtcd
from raftkv.node.messages import Failure, FailureCode
from tests.simulation.checkers import InvariantError
from tests.simulation.cluster import Climate, Machine
from tests.simulation.load import Client, Load, require, store_of
from tests.simulation.network import Weather
from tests.simulation.run import BROKEN
from tests.simulation.volumes import Volumes

STALL_SECONDS = 1.0
LARGE_SECONDS = 8.0  # how long large commands follow each other
RUN_SECONDS = 24.0
VOLUME_BYTES = 8 << 20
COMPARED_KEYS = 120
TTL_SECONDS = 0.5  # often shorter than the delay behind the large commands

# The bounds. `delay` is the longest time that a renewal has taken in the run.
EXPIRY_SECONDS = 1.0  # after the TTL, plus four times `delay`
RENEWAL_SECONDS = 2.5
RESUME_SECONDS = 8.0
WATCH_SECONDS = 2.0
CATCH_UP_SECONDS = 8.0


def check_progress(seed: int, limit: str | None = None) -> Counter[str]:
    """Run one seed, and return what happened how often. Raise `InvariantError` on a violation.

    ``limit`` says what the writers fill: the configured "quota" or the "volume".
    """
    return _Run(seed, limit or Random(f"limit {seed}").choice(("quota", "volume"))).run()


def explain_progress(seed: int) -> str | None:
    """Return a description of the seed's failure, or None if it passes."""
    try:
        check_progress(seed)
    except BROKEN as error:
        return f"seed {seed}: {error if isinstance(error, InvariantError) else repr(error)}"
    return None


class _Run(Load):
    def __init__(self, seed: int, limit: str) -> None:
        random = Random(seed)
        self.value_bytes = random.choice((2000, 9000)) if limit == "quota" else 30_000
        climate = Climate(
            Weather(delay_max_seconds=random.choice((0.001, 0.005))),
            snapshot_bytes_min=1 << 17,
            log_bytes_max=1 << 16,
            chunk_keys=random.choice((1, 2, 4)),
            quota_bytes=60 * self.value_bytes if limit == "quota" else 1 << 30,
            turn_seconds_max=0.008,
        )
        super().__init__(random, seed, climate)
        Volumes(self.cluster, VOLUME_BYTES)
        leader = self.elected(self.voters)
        self.cluster.deliver(leader, leader.process, RequestEtcd())
        self.until(lambda: all(store_of(m).etcd_enabled for m in self.voters), "etcd's API")
        self.absentee = random.choice([machine for machine in self.voters if machine is not leader])
        self.steady = [machine for machine in self.voters if machine is not self.absentee]
        self.delay = 0.0
        self.is_full = False
        self.written_revision = 0

    def run(self) -> Counter[str]:
        self.start(self._prepare(), is_check=True)
        self.run_checks()
        self.began = self.world.now + 2 * STALL_SECONDS
        stops = [self.random.uniform(0, seconds) for seconds in (2, LARGE_SECONDS, RUN_SECONDS - 8)]
        for number, seconds in enumerate((*stops, RUN_SECONDS, RUN_SECONDS)):
            self.start(self._holder(number + 1, seconds), is_check=True)
        self._stall_disks()
        for number in range(3):
            self.start(self._writer(number))
            self.start(self._large_commands())
        for machine in self.steady:
            self.start(self._watcher(machine))
        self.start(self._janitor(), is_check=True)
        self.start(self._absence(), is_check=True)
        self.run_checks()
        require(self.reached["full store emptied"] > 0, "the store never became full")
        return self.reached

    @property
    def age(self) -> float:
        return self.world.now - self.began

    def _any(self) -> Machine:
        return self.random.choice(self.steady)

    # ---- the load -----------------------------------------------------------------------------

    def _stall_disks(self) -> None:
        """Delay the renewals for longer than their TTL, and run until the load begins."""
        self.world.run_until(self.world.now + TTL_SECONDS / 2)
        for machine in self.voters:
            self.cluster.hang_disk(machine)
        self.world.run_until(self.world.now + STALL_SECONDS)
        for machine in self.voters:
            self.cluster.free_disk(machine)
        self.world.run_until(self.began)
        self.delay = 0.0  # the stall must not loosen the bound on later expiries

    def _prepare(self) -> Client:
        puts = tuple(c.Put(b"compared/%d" % number, b"") for number in range(COMPARED_KEYS))
        yield self._any(), c.Txn((), puts, (), COMPARED_KEYS, 0)

    def _large_commands(self) -> Client:
        compare = c.EtcdCompare(b"compared/", b"compared0", c.Target.VERSION, c.Comparison.EQUAL, 1)
        while self.age < LARGE_SECONDS:
            yield self._any(), c.EtcdTxn(c.EtcdBranch((compare,)), 0, COMPARED_KEYS, 0)

    def _writer(self, number: int) -> Client:
        """Write new keys. Writer 0 overwrites one, and so creates history."""
        count = 0
        while True:
            count += number > 0
            put = c.Put(b"data/%d/%d" % (number, count), bytes(self.value_bytes))
            result = yield self._any(), put
            if isinstance(result, Written):
                self.written_revision = max(self.written_revision, result.revision)
            else:
                is_quota = isinstance(result, Failure) and result.code is FailureCode.QUOTA
                require(is_quota, f"refusal: a write ended with {result}")
                self.is_full = True
            yield self.random.uniform(0.0, 0.03 if isinstance(result, Written) else 0.2)

    # ---- the rules ----------------------------------------------------------------------------

    def _holder(self, lease: int, renews_until: float) -> Client:
        """Renew a lease a third of its TTL after each response, as etcd's clients do. Then die."""
        machine, lease_id = self._any(), lease | c.ETCD_LEASE
        result = yield machine, c.EtcdGrant(lease, int(TTL_SECONDS * 1000))
        while self.age < renews_until:
            yield TTL_SECONDS / 3
            sent_at = self.age
            result = yield machine, c.KeepLeaseAlive(lease_id)
            require(isinstance(result, LeaseGranted), f"renewal: it ended with {result}")
            self.delay = max(self.delay, self.age - sent_at)
            require(self.delay < RENEWAL_SECONDS, f"renewal: it took {self.delay:.1f} s")
        died_at = self.age
        while (yield machine, GetLease(lease_id)).lease is not None:
            late = self.age - died_at - TTL_SECONDS
            require(late < EXPIRY_SECONDS + 4 * self.delay, f"expiry: it is {late:.1f} s late")
            yield 0.1
        self.reached["lease expired under load"] += 1

    def _janitor(self) -> Client:
        while self.age < RUN_SECONDS or not self.reached["member caught up under load"]:
            yield 0.1
            if not self.is_full:
                continue
            yield self.random.uniform(0.0, 2.0)
            result = yield self._any(), c.DeleteRange(b"data/", b"data0", 0)
            require(isinstance(result, Deleted), f"freed space: the delete ended with {result}")
            deleted_at = self.age
            while self.written_revision <= result.revision:
                require(self.age - deleted_at < RESUME_SECONDS, "freed space: no write succeeds")
                yield 0.1
            self.is_full = False
            self.reached["full store emptied"] += 1

    def _watcher(self, machine: Machine) -> Client:
        revision = store_of(machine).revision
        while True:
            goal, since = self.written_revision, self.age
            while revision < max(goal, store_of(machine).revision):
                query = ChangesAfter(revision, may_start_compacted=True)
                page = yield machine, query
                require(isinstance(page, Changes), f"watchers: a read ended with {page}")
                revision = page.revision
                if revision >= goal:
                    break
                require(self.age - since < WATCH_SECONDS, "watchers: one has fallen behind")
            yield self.random.uniform(0.0, 0.5)

    def _absence(self) -> Client:
        yield LARGE_SECONDS + self.random.uniform(1.0, 3.0)
        last_index = self.raft(self.absentee).last_index
        self.cluster.kill(self.absentee)
        yield self.random.uniform(1.0, 3.0)
        while self.raft(self.leader() or self.steady[0]).log.base.index <= last_index:
            require(self.age < 2 * RUN_SECONDS, "the leader keeps its whole log in memory")
            yield 0.1
        self.cluster.start(self.absentee)
        returned_at = self.age
        while True:
            goal = max(store_of(machine).applied_index for machine in self.steady)
            yield 0.25
            if self.absentee.is_started and store_of(self.absentee).applied_index >= goal:
                break
            require(self.age - returned_at < CATCH_UP_SECONDS, "catching up: a member lags")
        self.reached["member caught up under load"] += 1
