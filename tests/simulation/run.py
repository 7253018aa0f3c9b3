"""One simulated run, in which a seed determines the cluster, the faults and the load.

A run has two phases. The first checks *safety* under all of the seed's faults. The second checks
*liveness*: all machines restart, the network heals, and lost members are replaced. Then every
operation must succeed, a leader must emerge, and all replicas must reach and keep the same state.
"""

import tempfile
import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import lmdb
import msgspec

from raftkv.kv.store import Store, StoreError
from raftkv.node.core import Core
from raftkv.node.events import Bootstrapped, Effect, Result
from raftkv.raft.roles import Role
from raftkv.storage.disk import DiskError
from raftkv.storage.errors import StorageError
from tests.simulation.administrator import Administrator
from tests.simulation.analysts import Analysts
from tests.simulation.change_readers import ChangeReaders
from tests.simulation.checkers import InvariantError, Invariants, check_history
from tests.simulation.cluster import Climate, Cluster, Machine
from tests.simulation.copies import Copies
from tests.simulation.faults import Faults
from tests.simulation.large_commands import LargeCommands
from tests.simulation.network import Weather
from tests.simulation.options import Options, draw_options
from tests.simulation.sessions import Sessions, check_tables
from tests.simulation.slot_users import SlotUsers
from tests.simulation.tenants import Tenants
from tests.simulation.volumes import fill_volumes, request_rewrites
from tests.simulation.watchers import Watchers
from tests.simulation.workload import Clients
from tests.simulation.world import World

CLIENTS = 4
SESSIONS = 2
CHANGE_READERS = 3
ANALYSTS = 2
SEEDS_MAX = 100  # in a search for a rare path or a mutant's bug
HEAL_SECONDS_MAX = 60.0
LEADER_SECONDS_MAX = 10.0  # about ten election timeouts on the slowest clock
STABLE_SECONDS = 2.0
CHECKPOINT_SECONDS = 5.0


# The ways a run can fail: an assertion in a checker or in the product, or an unexpected error.
BROKEN: Final = (
    AssertionError,
    ArithmeticError,
    AttributeError,
    LookupError,
    TypeError,
    ValueError,
    DiskError,
    StorageError,
    StoreError,
    RuntimeError,
    OSError,
    lmdb.Error,
    msgspec.MsgspecError,
)


@dataclass(frozen=True)
class Length:
    """The minimum extent of a run's safety phase."""

    seconds: float  # of virtual time
    crashes: int
    operations: int


STANDARD: Final = Length(60.0, 3, 500)
SHORT: Final = Length(12.0, 1, 100)
LENGTHS: Final = {"standard": STANDARD, "short": SHORT}


@dataclass
class Report:
    """A summary of a run, including the rare paths it took."""

    seed: int
    events: int = 0
    virtual_seconds: float = 0.0
    operations: int = 0
    elections: int = 0
    crashes: int = 0
    digest: str = ""
    reached: Counter[str] = field(default_factory=Counter)


def run(seed: int, length: Length = STANDARD, **chosen: object) -> Report:
    """Run one seed. On a violation, raise `InvariantError` with the end of the trace.

    ``chosen`` overrides the `Options` that the seed draws.
    """
    options = draw_options(seed, **chosen)
    world = World(seed)
    with tempfile.TemporaryDirectory(prefix="raftkv-simulation-") as directory:
        lmdb_directory = Path(directory) if options.lmdb else None
        try:
            return _Run(world, length, options, lmdb_directory).run()
        except BROKEN as error:
            tail = "\n".join(world.recent[-50:])
            said = str(error) if isinstance(error, AssertionError) else repr(error)
            if not said:
                place = traceback.extract_tb(error.__traceback__)[-1]
                said = f"assertion in {place.name}: {place.line}"
            message = f"seed {seed}: {said}\nthe last lines of the trace:\n{tail}"
            raise InvariantError(message) from error


def run_until_reached(*paths: str, first_seed: int = 1, **chosen: object) -> None:
    """Run short seeds, which must all pass, until they have taken each of the rare ``paths``."""
    missing = set(paths)
    for seed in range(first_seed, first_seed + SEEDS_MAX):
        missing -= set(+run(seed, SHORT, **chosen).reached)
        if not missing:
            return
    raise AssertionError(f"{SEEDS_MAX} seeds never reached {sorted(missing)}")


def run_or_explain(seed: int, length: str, chosen: dict[str, object]) -> Report | str:
    """Return a seed's report, or a description of its failure."""
    try:
        return run(seed, LENGTHS[length], **chosen)
    except InvariantError as error:
        return str(error)


class _Run:
    def __init__(
        self, world: World, length: Length, options: Options, lmdb_directory: Path | None
    ) -> None:
        self.world = world
        self.length = length
        self.reached: Counter[str] = Counter()
        self.options = options
        size = options.size
        self.has_changes = size > 1 and options.changes_members
        spare = 2 if self.has_changes else 0
        self.cluster = Cluster(world, size + spare, self._draw_climate(), lmdb_directory)
        self.founders = self.cluster.machines[:size]
        self.administrator = Administrator(self.cluster)
        self.administrator.repairs_only = options.repairs_only
        self.invariants = Invariants(self.cluster)
        oracle = self.oracle = self.invariants.oracle
        self.clients = Clients(self.cluster, oracle, CLIENTS, uses_etcd=options.etcd)
        self.sessions = Sessions(self.cluster, oracle, SESSIONS)
        self.slot_users = SlotUsers(self.cluster)
        self.analysts = Analysts(self.cluster, oracle, ANALYSTS)
        self.change_readers = ChangeReaders(self.cluster, oracle, CHANGE_READERS)
        self.watchers = Watchers(self.cluster, oracle)
        self.tenants = Tenants(self.cluster, oracle)
        self.faults = Faults(
            self.cluster, self.invariants, can_replace=self.has_changes, only=options.faults
        )
        self.copies = Copies(self.cluster)
        self.large_commands = LargeCommands(self.cluster, oracle)
        self.cluster.on_turn = self._after_turn
        if lmdb_directory is not None:
            self.reached["LMDB"] += 1

    def _draw_climate(self) -> Climate:
        rng, options = self.world.rng, self.options
        rough = options.faults is None and self.world.chance(0.5)
        weather = Weather(
            loss=rng.uniform(0.0, rng.choice((0.1, 0.3))) if rough else 0.0,
            duplicate=rng.uniform(0.0, rng.choice((0.2, 0.5))) if self.world.chance(0.5) else 0.0,
            delay_max_seconds=rng.choice((0.001, 0.005, 0.03, 0.1)),
            clog=rng.uniform(0.0, 0.02) if rough else 0.0,
            ancient=options.ancient,
        )
        return Climate(
            weather,
            disk_seconds_max=rng.choice((0.0005, 0.002, 0.02)),
            disk_stall=0.002 if self.world.chance(0.3) else 0.0,
            tick_skew=rng.choice((0.0, 0.1, 0.5)),
            clock_skew=rng.choice((0.0, 0.001, 0.1)),
            append_bytes_max=rng.choice((1, 1 << 20)),
            snapshot_bytes_min=options.snapshot_bytes_min,
            log_bytes_max=options.log_bytes_max,
            chunk_keys=options.chunk_keys,
            loses_pages=options.cold_store,
            mixes_versions=options.mixes_versions,
        )

    def _after_turn(self, machine: Machine, effects: list[Effect]) -> None:
        self.invariants.after_turn(machine, effects)
        self.faults.after_turn(machine, effects)
        self.large_commands.after_turn(machine)
        self.watchers.after_turn(machine, effects)

    # ---- phases -----------------------------------------------------------------------------

    def run(self) -> Report:
        self._found()
        self.clients.start()
        self.sessions.start()
        self.analysts.start()
        if self.has_changes:
            self.administrator.start()
        self.change_readers.start()
        self.faults.start()
        if self.options.copies:
            self.copies.start()
        if self.options.watches:
            self.watchers.start()
        if self.options.slots:
            self.slot_users.start()
        if self.options.users:
            self.tenants.start()
        self.large_commands.start()
        if self.options.fills_volumes:
            fill_volumes(self.cluster, self.length.seconds)
        if self.options.rewrites:
            request_rewrites(self.cluster, self.length.seconds)
        self.world.after(CHECKPOINT_SECONDS, self._checkpoint)
        self.world.run_until(self.length.seconds)
        while not self._is_long_enough():
            self.world.step()
        self._heal()
        check_history(self.clients.history)
        self.oracle.check()
        self.large_commands.check()
        self.watchers.check()
        for store in self._stores():
            self.sessions.check(store)
            self.slot_users.check(store)
            self.change_readers.check(store)
            self.oracle.check_store(store)
        self.copies.check()
        self.administrator.check(self._members()[0].raft.conf_state)
        return self._report()

    @property
    def _operations(self) -> int:
        clients = len(self.clients.history)
        return clients + self.sessions.done_count + self.analysts.done_count

    def _is_long_enough(self) -> bool:
        world, length = self.world, self.length
        is_enough = (
            self.faults.crash_count >= length.crashes and self._operations >= length.operations
        )
        # Some seeds allow almost no progress, but must still terminate.
        return is_enough or world.now > 4 * length.seconds

    def _report(self) -> Report:
        for machine in self.cluster.machines:
            if machine.process is not None:
                self.cluster.note_reached(machine.process)
        reached = sum(
            (
                self.cluster.reached,
                self.oracle.reached,
                self.invariants.reached,
                self.faults.reached,
                self.faults.aimed.reached,
                self.faults.network.reached,
                self.sessions.reached,
                self.slot_users.reached,
                self.administrator.reached,
                self.analysts.reached,
                self.change_readers.reached,
                self.copies.reached,
                self.watchers.reached,
                self.tenants.reached,
                self.large_commands.reached,
            ),
            start=self.reached,
        )
        return Report(
            seed=self.world.seed,
            events=self.world.events,
            virtual_seconds=self.world.now,
            operations=self._operations,
            elections=self.invariants.elections,
            crashes=self.faults.crash_count,
            digest=self.world.digest(),
            reached=reached,
        )

    def _found(self) -> None:
        for machine in self.cluster.machines:
            self.cluster.start(machine)
        self._until(
            lambda: all(machine.is_started for machine in self.cluster.machines),
            "all nodes to start",
        )
        results: list[Result] = []
        while not results:
            self._call_bootstrap(results)
        assert isinstance(results[0], Bootstrapped), results[0]

    def _call_bootstrap(self, results: list[Result]) -> None:
        """Request the bootstrap, and wait for the response or for the node to crash."""
        first = self.cluster.machines[0]
        self._until(lambda: first.is_started, "the founder to start")
        process = first.process
        self.cluster.found("c0ffee", results.append, self.founders)
        self._until(
            lambda: bool(results) or first.process is not process, "the response to bootstrap"
        )

    def _checkpoint(self) -> None:
        """Run the checks that are too slow for every step: tables, bounds and the state."""
        self.faults.settle_harm()
        for machine in self.cluster.machines:
            self.invariants.check_bounds(machine)
        for core in self._running():
            if core.store.is_paused:
                continue
            check_tables(core.store)
            if core.store.applied_index == self.oracle.applied_index:
                self.oracle.check_store(core.store)
                self.reached["state compared with the model"] += 1
                break
        self.world.after(CHECKPOINT_SECONDS, self._checkpoint)

    def _heal(self) -> None:
        climate = self.cluster.climate
        self.cluster.climate = Climate(
            Weather(),
            clock_skew=climate.clock_skew,
            append_bytes_max=climate.append_bytes_max,
            snapshot_bytes_min=climate.snapshot_bytes_min,
            log_bytes_max=climate.log_bytes_max,
            chunk_keys=climate.chunk_keys,
        )
        self.world.trace("all is healed")
        self.clients.is_stopping = self.sessions.is_stopping = True
        self.administrator.is_stopping = self.analysts.is_stopping = True
        self.copies.is_over = self.tenants.is_stopping = self.slot_users.is_stopping = True
        self.large_commands.is_stopping = self.watchers.is_healed = True
        self.faults.end()
        self._until(
            lambda: any(core.raft.role.kind is Role.LEADER for core in self._members()),
            "a leader",
            LEADER_SECONDS_MAX,
        )
        self._until(
            lambda: (
                self.clients.are_done
                and self.sessions.are_done
                and self.slot_users.are_done
                and self.analysts.are_done
                and self.large_commands.is_done
                and (self.administrator.is_done or not self.has_changes)
            ),
            "all clients to finish",
        )
        self._until(self._is_converged, "one leader, and all replicas alike")
        terms = [core.raft.term for core in self._members()]
        until = self.world.now + STABLE_SECONDS
        self._until(lambda: self.world.now > until, "time to pass")
        assert terms == [core.raft.term for core in self._members()], (
            "liveness: the term changed without faults"
        )
        # Wait for both together, because a lease may expire while waiting for either.
        self._until(
            lambda: (
                self.change_readers.have_reached(self._stores()[0].revision)
                and self.watchers.have_reached(self._stores()[0].revision)
                and self._is_converged()
            ),
            "all replicas to agree again, and all watchers to catch up",
        )

    def _is_converged(self) -> bool:
        cores = self._members()
        leaders = [core.raft for core in cores if core.raft.role.kind is Role.LEADER]
        states = {(core.store.applied_index, core.store.chain_hash) for core in cores}
        return (
            len(leaders) == 1
            and len(cores) == len(leaders[0].conf_state.members)
            and len(states) == 1
            and leaders[0].applied_index == leaders[0].last_index
            and not leaders[0].conf_state.is_joint
            and all(core.raft.leader_id == leaders[0].id for core in cores)
        )

    def _running(self) -> list[Core]:
        running = [m.process.node.core for m in self.cluster.machines if m.process is not None]
        return [core for core in running if core is not None]

    def _members(self) -> list[Core]:
        """Return the running nodes that the newest committed configuration lists.

        This is not the newest in any log: a learner may hold one that no other node has.
        """
        cores = self._running()
        if not cores:
            return []
        most_committed = max(cores, key=lambda core: core.raft.commit_index).raft
        _, conf = most_committed.log.conf_at(most_committed.commit_index)
        return [core for core in cores if core.raft.id in conf.ids]

    def _until(
        self, condition: Callable[[], bool], what: str, seconds: float = HEAL_SECONDS_MAX
    ) -> None:
        deadline = self.world.now + seconds
        while not condition():
            if self.world.now > deadline or not self.world.step():
                raise InvariantError(
                    f"liveness: timed out after {seconds:.0f} s waiting for {what}"
                )

    def _stores(self) -> list[Store]:
        return [core.store for core in self._members()]
