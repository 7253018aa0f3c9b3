"""Simulated processes: the real node class over a simulated disk, network and clock."""

import contextlib
import errno
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import override

import msgspec

from raftkv.kv.slice import CHUNK_KEYS
from raftkv.node.core import Core
from raftkv.node.events import (
    Advanced,
    BootstrapRequest,
    CommitTimerExpired,
    Continue,
    DiskDone,
    Diverged,
    Effect,
    Event,
    PeersChanged,
    Prefetch,
    Prefetched,
    Reply,
    Result,
    RoleChanged,
    Send,
    SetCommitTimer,
    Stop,
    SubmitDisk,
    Tick,
    UsersKnown,
)
from raftkv.node.messages import RequestId
from raftkv.node.node import Node
from raftkv.node.settings import NodeSettings
from raftkv.raft import Ready
from raftkv.raft.messages import Entry, Member, NodeId
from raftkv.storage.disk import DiskError, DiskOps, DiskQueue, DiskResult
from raftkv.storage.recovery import Recovered
from tests.simulation.damage import REVERTED, Harm
from tests.simulation.disk import Crash, SimDisk
from tests.simulation.engines import LmdbEngines, SimulatedEngines, make_engines
from tests.simulation.network import Network, Weather
from tests.simulation.next_release import next_release
from tests.simulation.page_cache import SimulatedPageCache
from tests.simulation.streams import Streams
from tests.simulation.world import World

UPGRADES_FROM_SECONDS = 1.0


@dataclass(frozen=True)
class Climate:
    """The fault rates of one seed. A random subset of faults is disabled (swarm testing)."""

    weather: Weather
    disk_seconds_max: float = 0.002
    disk_stall: float = 0.0  # probability that a submission takes up to two seconds
    tick_skew: float = 0.0  # maximum relative error of a node's tick rate
    # A node's monotonic clock runs up to this share faster or slower, from a new origin in each
    # process. With 0, all clocks show the world's time.
    clock_skew: float = 0.0
    append_bytes_max: int = 1 << 20  # if tiny, every entry is sent separately
    snapshot_bytes_min: int = 1 << 40  # if tiny, a snapshot follows every few writes
    log_bytes_max: int = 1 << 40  # if tiny, any lagging follower needs a snapshot
    chunk_keys: int = CHUNK_KEYS  # if tiny, any command on several keys is paused
    quota_bytes: int = 2 << 30
    turn_seconds_max: float = 0.0003  # delay between an input and the turn that processes it
    loses_pages: bool = False  # whether stores turn cold
    mixes_versions: bool = False  # whether a machine that restarts gets the next release
    has_streams: bool = False  # whether the network is `Streams`, which ignores the weather


class SimulatedNode(Node):
    """The real node, instrumented to report its recovery and its committed entries."""

    recovered: Recovered | None = None
    on_committed: Callable[[list[Entry]], None] = staticmethod(lambda _entries: None)

    @override
    def _carry_out(self, core: Core, ready: Ready) -> None:
        self.on_committed(ready.committed_entries)
        super()._carry_out(core, ready)

    @override
    def _on_recovered(self, recovered: Recovered) -> None:
        self.recovered = recovered
        super()._on_recovered(recovered)


@dataclass(eq=False)
class Process:
    """One run of a node. A restart creates a new process on the same disk."""

    node: SimulatedNode
    clock_offset_seconds: float = 0.0  # its clock at world time 0
    requests: dict[RequestId, Callable[[Result], None]] = field(default_factory=dict)
    inbox: list[Event] = field(default_factory=list)
    is_turn_due: bool = False
    is_paused: bool = False
    stopped: str | None = None
    pending_disk: dict[int, SubmitDisk] = field(default_factory=dict)
    life: int = 0  # for a disk copy: its process number in the network
    commit_timers: int = 0  # commit timers set so far; only the last one fires


class Machine:
    """A disk that survives its processes."""

    def __init__(self, name: str, tick_seconds: float, engines: SimulatedEngines) -> None:
        self.name = name
        self.tick_seconds = tick_seconds
        self.disk = SimDisk()
        self.engines = engines
        self.process: Process | None = None
        self.member_id: NodeId | None = None
        self.clock_rate = 1.0  # speed of its clock relative to world time
        self.disk_seconds_max: float | None = None  # overrides the climate's disk latency
        # Submissions that are queued on a hanging disk, or None if the disk is not hanging.
        self.hung: list[Callable[[], None]] | None = None
        self.harm: Harm | None = None  # damage done to its disk while it was down
        self.is_newer = False  # it runs `next_release`
        self.is_copy = False  # its disk is a copy of a member's, at another address

    @property
    def is_reverted(self) -> bool:
        return self.harm is not None and self.harm.kind == REVERTED

    @property
    def is_started(self) -> bool:
        """Whether a process runs here and has recovered."""
        return self.process is not None and self.process.node.core is not None


class Cluster:
    """Machines, their network, and the hooks of the checkers."""

    def __init__(
        self, world: World, size: int, climate: Climate, lmdb_directory: Path | None = None
    ) -> None:
        """Create the cluster. Stores are kept in ``lmdb_directory``, or in memory if it is None."""
        self.world = world
        self._page_cache = SimulatedPageCache(world.seed, loses_pages=climate.loses_pages)
        self._lmdb_directory = lmdb_directory
        self.climate = climate
        self.network = Streams(world) if climate.has_streams else Network(world, climate.weather)
        self.machines = [self._make_machine(number) for number in range(size)]
        # Called after every turn of a node, with the effects it returned.
        self.on_turn: Callable[[Machine, list[Effect]], None] = lambda _machine, _effects: None
        self.complete_tick: Callable[[Machine, Tick], Tick] = lambda _machine, tick: tick
        # Called after every effect within a turn. Returns whether it killed the process.
        self.on_effect: Callable[[Machine], bool] = lambda _machine: False
        self.on_role_changed: Callable[[Machine], None] = lambda _machine: None
        self.on_recovered: Callable[[Machine], None] = lambda _machine: None
        # Called with entries that a node is about to apply, and may compact in the same turn.
        self.on_committed: Callable[[list[Entry]], None] = lambda _entries: None
        # Called when a node stops itself.
        self.on_stopped: Callable[[Machine, str], None] = lambda _machine, _reason: None
        # Called when a crash or power loss strikes during a disk operation.
        self.on_crash: Callable[[Machine], None] = self.kill
        self.reached: Counter[str] = Counter()  # rare paths inside the nodes
        self._request_id = 0
        self._wipe_count = 0

    def _make_machine(self, number: int) -> Machine:
        skew = self.world.rng.uniform(-self.climate.tick_skew, self.climate.tick_skew)
        name = f"n{number + 1}"
        machine = Machine(name, 0.02 * (1 + skew), make_engines(self._lmdb_directory, name))
        clock_skew = self.climate.clock_skew
        if clock_skew:
            machine.clock_rate = 1 + self.world.rng.uniform(-clock_skew, clock_skew)
        return machine

    def clock(self, machine: Machine) -> float:
        """Return the monotonic clock of the machine's running process."""
        process = machine.process
        assert process is not None
        return process.clock_offset_seconds + self.world.now * machine.clock_rate

    # ---- processes --------------------------------------------------------------------------

    def start(self, machine: Machine) -> None:
        """Start a process on the machine; it recovers what its disk holds."""
        assert machine.process is None
        settings = NodeSettings(
            name=machine.name,
            peer_url=f"{machine.name}:1",
            client_url=f"http://{machine.name}",
            version="simulated",
            segment_bytes=1 << 16,
            append_bytes_max=self.climate.append_bytes_max,
            snapshot_bytes_min=self.climate.snapshot_bytes_min,
            log_bytes_max=self.climate.log_bytes_max,
            chunk_keys=self.climate.chunk_keys,
            quota_bytes=self.climate.quota_bytes,
            finalize_after_seconds=0.0,
            check_invariants=True,
        )
        node = SimulatedNode(settings, machine.engines, self.world.rng)
        if not machine.is_copy:
            node.on_committed = self.on_committed
        process = machine.process = Process(node)
        if self.is_upgrading and not machine.is_newer:
            machine.is_newer = True
            self.reached["upgraded"] += 1
        if self.climate.clock_skew:
            process.clock_offset_seconds = self.world.rng.uniform(0.0, 1e6)
        self.world.trace(f"{machine.name} start")
        with next_release() if machine.is_newer else contextlib.nullcontext():
            for effect in node.start(self.clock(machine)):
                self._perform(machine, process, effect)
        self._tick(machine, process)

    def kill(self, machine: Machine) -> None:
        """SIGKILL: completed writes stay, and operations in flight stop at a random point."""
        self._end(machine)
        machine.disk.kill()
        self.world.trace(f"{machine.name} kill")

    def lose_power(self, machine: Machine) -> None:
        """Power loss: only what was synced is sure to stay."""
        self._end(machine)
        machine.disk.power_loss(self.world.rng)
        machine.engines.power_loss()
        self.world.trace(f"{machine.name} power loss")

    def wipe(self, machine: Machine) -> None:
        """Give a stopped machine an empty disk, and therefore no identity."""
        assert machine.process is None
        self._wipe_count += 1
        machine.disk = SimDisk()
        engines = f"{machine.name}-{self._wipe_count}"
        machine.engines = make_engines(self._lmdb_directory, engines)
        machine.member_id = machine.harm = None
        self.world.trace(f"{machine.name} wipe")

    def pause(self, machine: Machine, seconds: float) -> None:
        """SIGSTOP, and SIGCONT after a while. Inputs queue up in between."""
        process = machine.process
        if process is None or process.is_paused:
            return
        process.is_paused = True
        self.world.trace(f"{machine.name} pause")

        self.world.after(seconds, partial(self.resume, machine))

    def resume(self, machine: Machine) -> None:
        """SIGCONT: process the queued inputs."""
        process = machine.process
        if process is not None and process.is_paused:
            process.is_paused = False
            self._make_turn_due(machine, process)

    def _end(self, machine: Machine) -> None:
        process = machine.process
        assert process is not None
        machine.process = None
        machine.engines.kill()
        machine.disk.cancel_faults()
        machine.hung = None if machine.hung is None else []
        self.note_reached(process)
        # Any prefix of the operations in flight may have happened.
        for submission in process.pending_disk.values():
            count = self.world.rng.randint(0, len(submission.ops))
            with contextlib.suppress(DiskError):
                machine.disk.perform(submission.ops[:count])
        if machine.member_id is not None:
            self.network.detach(machine.member_id)

    def note_reached(self, process: Process) -> None:
        """Collect the counters of a process that has ended."""
        snapshots = process.node.parts.snapshots
        self.reached["snapshot made"] += snapshots.made_count
        self.reached["snapshot installed"] += snapshots.installed_count

    # ---- turns ------------------------------------------------------------------------------

    def deliver(self, machine: Machine, process: Process, event: Event) -> None:
        """Queue an input for the process, and schedule a turn."""
        if machine.process is process:
            process.inbox.append(event)
            self._make_turn_due(machine, process)

    def request(
        self,
        machine: Machine,
        make: Callable[[RequestId], Event],
        responded: Callable[[Result], None],
    ) -> RequestId:
        """Submit a client's request to the machine's running process, and return its id."""
        process = machine.process
        assert process is not None
        self._request_id += 1
        process.requests[self._request_id] = responded
        self.deliver(machine, process, make(self._request_id))
        return self._request_id

    def _make_turn_due(self, machine: Machine, process: Process) -> None:
        if not process.is_turn_due and not process.is_paused:
            process.is_turn_due = True
            delay = self.world.rng.random() * self.climate.turn_seconds_max
            self.world.after(delay, partial(self._turn, machine, process))

    def _turn(self, machine: Machine, process: Process) -> None:
        process.is_turn_due = False
        if machine.process is not process or process.is_paused:
            return
        # As with real sockets, a turn sometimes sees only part of the available input.
        taken = len(process.inbox)
        if taken > 1 and self.world.chance(0.1):
            taken = self.world.rng.randint(1, taken - 1)
        events, process.inbox = process.inbox[:taken], process.inbox[taken:]
        node = process.node
        was_started = node.core is not None
        effects: list[Effect] = []
        with next_release() if machine.is_newer else contextlib.nullcontext():
            for effect in node.handle(events, self.clock(machine)):
                if not was_started and node.core is not None:
                    self._attach(machine, process)
                    was_started = True
                effects.append(effect)
                self._perform(machine, process, effect)
                if not machine.is_copy and self.on_effect(machine):
                    return
        if not was_started and node.core is not None:
            self._attach(machine, process)
        if machine.process is process:
            if not machine.is_copy:
                self.on_turn(machine, effects)
            if process.inbox:
                self._make_turn_due(machine, process)

    def _attach(self, machine: Machine, process: Process) -> None:
        identity = process.node.identity
        assert identity is not None
        machine.member_id = identity.member_id
        recovered = process.node.recovered
        if recovered is not None and recovered.torn_bytes_cut:
            self.reached["torn tail cut"] += 1

        def deliver(event: Event) -> None:
            self.deliver(machine, process, event)

        if machine.is_copy:
            process.life = self.network.attach_copy(identity.member_id, deliver)
        else:
            self.network.attach(identity.member_id, deliver)
            self.on_recovered(machine)

    def _tick(self, machine: Machine, process: Process) -> None:
        if machine.process is not process:
            return
        inbox = process.inbox
        if not inbox or not any(isinstance(event, Tick) for event in inbox):
            # A late tick counts once.
            tick = Tick(machine is self.machines[0])
            tick = self.complete_tick(machine, tick)
            residency = self._page_cache.tick(machine.name, process.node)
            self.deliver(machine, process, msgspec.structs.replace(tick, residency=residency))
        self.world.after(machine.tick_seconds, partial(self._tick, machine, process))

    @property
    def is_upgrading(self) -> bool:
        return self.climate.mixes_versions and self.world.now >= UPGRADES_FROM_SECONDS

    def _perform(self, machine: Machine, process: Process, effect: Effect) -> None:  # noqa: C901
        match effect:
            case RoleChanged() | Diverged() | Stop() if machine.is_copy:
                pass  # affects only this node
            case Send(frame=frame) if machine.is_copy:
                self.network.send_from_copy(frame, process.life)
            case Send(channel=channel, frame=frame):
                self.network.send(frame, channel)
            case Prefetch(number=number):
                self.reached["prefetch"] += 1
                done = partial(self.deliver, machine, process, Prefetched(number))
                self.world.after(self._page_cache.prefetch_seconds(), done)
            case SubmitDisk():
                self._submit(machine, process, effect)
            case Reply(id=request_id, result=result):
                process.requests.pop(request_id)(result)
            case RoleChanged(role=role, term=term, leader=leader):
                self.on_role_changed(machine)
                self.world.trace(f"{machine.name} {role} @{term} leader={leader}")
            case SetCommitTimer(seconds=seconds):
                self._tell_commit_soon(machine, process, seconds)
            case Continue():
                self._make_turn_due(machine, process)
            case Diverged(peer=peer, index=index):
                raise AssertionError(
                    f"equal stores: {machine.name} and {peer:x} differ after {index}"
                )
            case Stop(reason=reason):
                # It may be down for long enough that the kernel evicts the file's cached state.
                machine.engines.forget_errors()
                self.world.trace(f"{machine.name} stop: {reason}")
                process.stopped = reason
                self.on_stopped(machine, reason)
            case PeersChanged() | Advanced() | UsersKnown():
                pass  # the network connects all nodes, and `on_turn` passes effects to the hubs

    def _tell_commit_soon(self, machine: Machine, process: Process, seconds: float) -> None:
        process.commit_timers += 1
        number = process.commit_timers

        def over() -> None:
            if machine.process is process and process.commit_timers == number:
                self.deliver(machine, process, CommitTimerExpired())

        self.world.after(seconds, over)

    def _submit(self, machine: Machine, process: Process, submission: SubmitDisk) -> None:
        process.pending_disk[submission.submission] = submission
        seconds_max = machine.disk_seconds_max or self.climate.disk_seconds_max
        delay = self.world.rng.uniform(0.00002, seconds_max)
        if self.world.chance(self.climate.disk_stall):
            delay += self.world.rng.uniform(0.0, 2.0)

        def complete() -> None:
            if machine.process is not process:
                return
            if machine.hung is not None:
                machine.hung.append(complete)
                return
            # Submissions may overtake each other, which is harsher than a real queue. But the tasks
            # of a real store share the directory env.new, and rely on the order of the bulk queue.
            if submission.queue is DiskQueue.BULK and isinstance(machine.engines, LmdbEngines):
                queue = (
                    each for each in process.pending_disk.values() if each.queue is DiskQueue.BULK
                )
                if next(queue) is not submission:
                    self.world.after(0.001, complete)
                    return
            del process.pending_disk[submission.submission]
            results: list[DiskResult] | DiskError
            try:
                results = machine.disk.perform(submission.ops)
            except DiskError as error:
                results = error
                if error.errno == errno.EIO:
                    machine.engines.lose_pages()
            except Crash:
                self._note_crash(process, submission.ops)
                self.on_crash(machine)
                return
            self.deliver(machine, process, DiskDone(submission.submission, results))

        self.world.after(delay, complete)

    def _note_crash(self, process: Process, ops: DiskOps) -> None:
        """Record what the process was doing when it crashed in a disk operation."""
        core, snapshots = process.node.core, process.node.parts.snapshots
        if core is None:
            self.reached["crash in recovery"] += 1
        elif snapshots.is_installing:
            self.reached["crash in an installation"] += 1
        elif any("snapshots/" in str(op) for op in ops) or snapshots.sending:
            self.reached["crash around a snapshot"] += 1
        else:
            self.reached["crash in a write of the log"] += 1

    def hang_disk(self, machine: Machine) -> None:
        """Make the machine's disk stop completing operations."""
        if machine.hung is None:
            machine.hung = []
            self.world.trace(f"{machine.name} disk hangs")

    def free_disk(self, machine: Machine) -> None:
        """Complete the disk's queued operations, and resume normal operation."""
        waiting, machine.hung = machine.hung or [], None
        for complete in waiting:
            complete()

    # ---- bootstrap --------------------------------------------------------------------------

    def found(
        self,
        cluster_id: str,
        responded: Callable[[Result], None],
        founders: list[Machine] | None = None,
    ) -> None:
        """Bootstrap on the first machine. ``founders`` (default: all) must already be running."""
        listed = tuple(member_of(machine) for machine in founders or self.machines)
        self.request(
            self.machines[0],
            lambda request_id: BootstrapRequest(request_id, cluster_id, listed),
            responded,
        )


def member_of(machine: Machine) -> Member:
    """Return a started machine as a member of a configuration."""
    assert machine.member_id is not None
    name = machine.name
    return Member(machine.member_id, name, f"{name}:1", f"http://{name}")
