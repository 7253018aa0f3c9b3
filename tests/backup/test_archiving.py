"""A seeded simulation of the archiver: every listed time restores the state of that time."""

from bisect import bisect_right
from pathlib import Path
from random import Random

import pytest

from raftkv.backup import recorder as recorder_module
from raftkv.backup.archiver import read_timeline
from raftkv.backup.encryption import NO_KEYS, Keys
from raftkv.backup.recorder import Instant, Probe, Recorder
from raftkv.backup.repository import Repository
from raftkv.kv.archive import Segment
from raftkv.kv.commands import Delete, GrantLease, Put, Txn
from raftkv.kv.store import Store
from raftkv.times import parse_time
from tests.backup.support import back_up, restored_store
from tests.kv.memory_engine import MemoryEngineFactory
from tests.kv.support import archived, run
from tests.support.keys import add_key

START_MS = parse_time("2025-01-01T00:00:00Z")
TICK_MS = 250
TICKS = 400
KEYS = [b"a", b"b", b"c", b"d"]
FAULTS = ("archiver paused", "node paused", "watch stuck", "crashed", "clock stepped")


class Simulation:
    """A store, and a `Recorder` that is driven as the archiver drives it, through faults."""

    def __init__(self, folder: Path, seed: int, keys: Keys) -> None:
        self.random = Random(seed)
        self.repository = Repository(str(folder), keys=keys)
        self.store = Store(MemoryEngineFactory().open())
        run(self.store, Put(b"a", b""))
        back_up(self.store, self.repository, START_MS)
        self.states = [self.state(self.store)]  # after each tick
        self.clock = [START_MS]  # what the archiver's clock showed at each tick
        self.recorder: Recorder | None = None
        self.pending_probe: Instant | None = None

    @staticmethod
    def state(store: Store) -> list[object]:
        return [store.get(key) for key in KEYS]

    def run(self) -> None:
        fault, ends_at, error_ms = None, 0, 0
        for tick in range(1, TICKS):
            if tick >= ends_at:
                fault, error_ms = None, 0
                if tick > ends_at + 4 and self.random.random() < 0.02:
                    fault, ends_at = self.random.choice(FAULTS), tick + self.random.randint(8, 50)
                    if fault == "clock stepped":
                        error_ms = self.random.choice((-7_200_000, -20_000, 20_000, 7_200_000))
            now = Instant(tick * TICK_MS, START_MS + tick * TICK_MS + error_ms)
            if self.random.random() < 0.2:
                self.write()
            self.states.append(self.state(self.store))
            self.clock.append(now.wall_ms)
            self.archive(now, fault, is_flush_due=tick % 32 == 0)

    def write(self) -> None:
        key, value = self.random.choice(KEYS), self.random.randbytes(4)
        huge = Txn((), tuple(Put(each, value * 1000) for each in KEYS), (), 100, 1 << 20)
        commands = (Put(key, value), Put(key, value, None, 0, 9000), Delete(key), GrantLease(9, 9))
        run(self.store, self.random.choice((*commands, huge)))

    def archive(self, now: Instant, fault: str | None, *, is_flush_due: bool) -> None:
        if fault == "crashed":
            self.recorder = self.pending_probe = None
        if fault == "node paused":
            self.pending_probe = self.pending_probe or now
        if fault in ("crashed", "node paused", "archiver paused"):
            return
        if self.recorder is None:
            timeline = read_timeline(self.repository, "c")
            assert timeline is not None
            self.recorder = Recorder(timeline.revision, now)
        recorder = self.recorder
        probe, self.pending_probe = Probe(self.store.revision, self.pending_probe or now), None
        is_probe_first = self.random.random() < 0.5
        if is_probe_first:
            recorder.add_probe(probe, now)
        if fault != "watch stuck":
            for each in archived(self.store, recorder.position).revisions:
                recorder.add(each.number, each.changes, each.leases, now)
            if now.monotonic_ms % 10_000 == 0:  # the watch's progress event
                recorder.advance(self.store.revision)
        if not is_probe_first:
            recorder.add_probe(probe, now)
        if is_flush_due:
            recorder.flush(now)
        while recorder.ready and self.random.random() < 0.7:  # a crash loses the rest
            cut = recorder.ready.popleft()
            segment = Segment("c", cut.after, cut.last, cut.revisions)
            flags = {"is_late": cut.is_late, "is_partial": cut.is_partial}
            self.repository.put_segment(segment, cut.until_ms, **flags)

    def restore(self, at_ms: int) -> list[object]:
        return self.state(restored_store(self.repository.url, at_ms, self.repository.keys))

    def states_at(self, at_ms: int) -> list[list[object]]:
        """Return the true state each time that the clock showed ``at_ms``, or jumped over it.

        A write happens during its tick's first millisecond, so at its start both states are true.
        """
        following = [*self.clock[1:], self.clock[-1] + TICK_MS]
        return [
            state
            for state, start, end in zip(self.states, self.clock, following, strict=True)
            if start <= at_ms <= max(end, start + TICK_MS)
        ]


def check(folder: Path, seed: int, keys: Keys = NO_KEYS) -> None:
    simulation = Simulation(folder, seed, keys)
    simulation.run()
    timeline = read_timeline(simulation.repository, "c")
    assert timeline is not None
    (spans,) = timeline.spans_by_backup().values()
    ends = [time for span in spans for time in span]
    inside = [t + 100 for t in simulation.clock if bisect_right(sorted(ends), t + 100) % 2]
    for at_ms in (*ends, *simulation.random.sample(inside, min(len(inside), 25))):
        assert simulation.restore(at_ms) in simulation.states_at(at_ms), at_ms - START_MS
    if simulation.clock == sorted(simulation.clock):
        assert len(inside) > TICKS // 5, "the archive is of some use"


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recorder_module, "_SEGMENT_BYTES", 10_000)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(40))
def test_every_listed_time_restores_the_state_of_that_time(tmp_path: Path, seed: int) -> None:
    check(tmp_path, seed)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
def test_every_listed_time_of_an_encrypted_archive_restores(tmp_path: Path, seed: int) -> None:
    check(tmp_path, seed, Keys(add_key(tmp_path / "keys")))


def test_the_simulation_catches_an_archiver_that_ignores_delays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorder_module, "LAG_MS", 10**9)
    with pytest.raises(AssertionError):
        check(tmp_path, 0)


def at(ms: int) -> Instant:
    return Instant(ms, START_MS + ms)


def dates(recorder: Recorder) -> list[tuple[list[int], int]]:
    """Return the times of each segment's changes, and of its end."""
    return [
        ([each.at_ms - START_MS for each in cut.revisions], cut.until_ms - START_MS)
        for cut in recorder.ready
    ]


@pytest.mark.parametrize("seen_ms", [100, 400])
def test_a_segment_does_not_end_before_its_last_change(seen_ms: int) -> None:
    """The change arrives in the millisecond of the final probe, or while it is in flight."""
    recorder = Recorder(0, at(0))
    recorder.add_probe(Probe(0, at(0)), at(1))
    recorder.add(1, [(b"k", b"")], [0], at(seen_ms))
    recorder.add_probe(Probe(1, at(100)), at(seen_ms))
    recorder.flush(at(seen_ms), is_final=True)
    assert dates(recorder) == [([seen_ms + 1], seen_ms + 1)]


def test_segments_of_one_millisecond_stay_in_order() -> None:
    recorder, now = Recorder(0, at(0)), at(100)
    recorder.add_probe(Probe(0, at(0)), at(1))
    recorder.add(1, [(b"k", b"")], [0], now)
    recorder.add(2, [(b"k", b"")], [0], now)
    for revision in (1, 2):
        recorder.add_probe(Probe(revision, now), now)
        recorder.flush(now)
    recorder.add_probe(Probe(2, now), now)
    recorder.flush(now, is_final=True)
    assert dates(recorder) == [([101], 101), ([102], 102), ([], 102)]


def test_a_segment_ends_by_the_new_clock_after_a_step() -> None:
    recorder, wrong = (
        Recorder(0, Instant(0, START_MS + 7_200_000)),
        Instant(9, START_MS + 7_200_009),
    )
    recorder.add_probe(Probe(0, wrong), wrong)
    recorder.add(1, [(b"k", b"")], [0], wrong)
    recorder.add_probe(Probe(1, at(100)), at(100))
    assert dates(recorder) == [([], 7_200_009), ([101], 101)]
