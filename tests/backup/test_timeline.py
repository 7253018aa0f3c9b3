"""The timeline of an archive, compared with a model that knows when everything happened."""

import re
from bisect import bisect_right

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from raftkv.backup.errors import BackupError
from raftkv.backup.repository import BackupInfo, SegmentInfo
from raftkv.backup.timeline import Timeline
from raftkv.times import parse_time
from tests.kv.support import DETERMINISTIC
from tests.support.steps import assert_linear

START_MS = parse_time("2026-12-18T03:00:00.000Z")
END_MS = 10_000


class World:
    """The true revision at each millisecond, and the backups and segments that record it."""

    def __init__(self, changed_at: list[int]) -> None:
        self.changed_at = sorted(changed_at)  # one revision each, from 1
        self.backups: list[BackupInfo] = []
        self.segments: list[SegmentInfo] = []
        self.seen_at: dict[str, dict[int, int]] = {}  # by segment: when each revision was seen
        self.known: list[tuple[int, int]] = []  # while an archiver ran

    def revision(self, at: int) -> int:
        return bisect_right(self.changed_at, at)

    def back_up(self, at: int) -> None:
        taken_ms = START_MS + at // 1000 * 1000
        path = f"c/{len(self.backups)}.backup"
        self.backups.append(BackupInfo(path, "c", taken_ms, self.revision(at), 1, is_verified=True))

    def follow(self, after: int, start: int, cuts: list[int]) -> None:
        """Run an archiver that resumes after revision ``after`` at time ``start``."""
        if after < self.revision(start):
            self._write(after, start, start, is_late=True)
        for cut in cuts:
            self._write(self.revision(start), start, cut, is_late=False)
            start = cut

    def _write(self, after: int, start: int, until: int, *, is_late: bool) -> None:
        path = f"c/{len(self.segments)}.changes"
        last = self.revision(until)
        self.segments.append(SegmentInfo(path, after, last, START_MS + until, is_late))
        self.seen_at[path] = {
            number: until if is_late else self.changed_at[number - 1]
            for number in range(after + 1, last + 1)
        }
        self.known.append((start, until))

    @property
    def timeline(self) -> Timeline:
        return Timeline(self.backups, self.segments, START_MS + 86_400_000)

    def restore(self, at: int | None) -> int:
        """Return the revision that a restore would reach."""
        plan = self.timeline.plan(None if at is None else START_MS + at)
        revision = plan.backup.revision
        for segment in (*plan.segments, *plan.trailing):
            assert segment.after <= revision, "there is no gap"
            for number, seen_at in self.seen_at[segment.path].items():
                if segment in plan.trailing and START_MS + seen_at > plan.at_ms:
                    return revision
                revision = max(revision, number)
        return revision


moments = st.integers(0, END_MS)
runs = st.lists(moments, min_size=3, max_size=8, unique=True).map(sorted)


@pytest.mark.long
@given(
    changed_at=st.lists(moments, min_size=20, max_size=40, unique=True),
    backed_up_at=st.lists(moments, max_size=3).map(lambda others: [100, *others]),
    followed=st.lists(runs, max_size=4),
    missing=st.sets(st.integers(0, 20), max_size=2),
    queries=st.lists(moments, min_size=10, max_size=20),
)
@DETERMINISTIC
def test_a_restore_reaches_the_revision_of_the_requested_time(
    changed_at: list[int],
    backed_up_at: list[int],
    followed: list[list[int]],
    missing: set[int],
    queries: list[int],
) -> None:
    """Archivers overlap, start and stop, and some segments are lost."""
    world = World(changed_at)
    for at in backed_up_at:
        world.back_up(at)
    for start, *cuts in sorted(followed):
        known = [world.revision(at) for at in backed_up_at if at <= start]
        known += [
            segment.last for segment in world.segments if segment.until_ms <= START_MS + start
        ]
        if known:
            world.follow(max(known), start, cuts)
    is_complete = not missing
    world.segments = [
        segment for number, segment in enumerate(world.segments) if number not in missing
    ]
    for at in queries:
        check(world, at, is_complete=is_complete)


def check(world: World, at: int, *, is_complete: bool) -> None:
    earlier = [each for each in world.backups if each.taken_ms <= START_MS + at]
    is_known = is_complete and any(start < at <= until for start, until in world.known)
    try:
        revision = world.restore(at)
    except BackupError as error:
        text = str(error)
        if not earlier:
            assert "the oldest verified backup is from" in text
            return
        assert not (is_known and earlier[0].taken_ms + 1000 <= START_MS + at)
        # The times that the error suggests can be restored.
        for named in re.findall(r"20\S+Z", text.partition("the last restorable")[2]):
            world.restore(parse_time(named) - START_MS)
        return
    if revision != world.revision(at):
        newest_ms = max(each.taken_ms for each in earlier)
        assert revision in {each.revision for each in earlier if each.taken_ms == newest_ms}
        assert not is_known or START_MS + at < newest_ms + 1000


def test_a_backup_of_the_same_second_may_be_too_new() -> None:
    world = World([5200, 5800])
    world.back_up(1000)
    world.follow(0, 1500, [9000])
    world.back_up(5900)
    assert [world.restore(at) for at in (5100, 5500, 5850, 6500)] == [0, 1, 2, 2]
    # The clock of the backup's machine may also be behind.
    world.backups[1] = replace(world.backups[1], taken_ms=START_MS + 3000)
    world.follow(2, 9000, [9500])
    assert [world.restore(at) for at in (3500, 5100, 5500, 5850, 9200)] == [0, 0, 1, 2, 2]
    # A script does everything within one second.
    world = World([200, 400, 600])
    world.back_up(100)
    world.follow(0, 110, [900])
    world.back_up(500)
    assert [world.restore(at) for at in (150, 300, 450, 700)] == [0, 1, 2, 3]


def test_a_backup_after_a_gap_does_not_replace_archived_times_of_the_same_second() -> None:
    world = World([5200, 5500, 5600, 5950])
    world.back_up(1000)
    world.follow(0, 1500, [5300])
    world.back_up(5800)
    world.follow(3, 5850, [7000])
    assert [world.restore(at) for at in (5100, 5200, 5300, 5900, 7000)] == [0, 1, 1, 3, 4]


def test_each_time_is_listed_once() -> None:
    world = World([2500, 6500, 12_500])
    world.back_up(1000)
    world.follow(0, 1500, [3000, 5000])
    world.follow(1, 8000, [9000, 11_000])  # revision 2 happened while it was down
    world.back_up(10_000)
    listed = [
        [(start - START_MS, end - START_MS) for start, end in spans]
        for spans in world.timeline.spans_by_backup().values()
    ]
    assert listed == [[(1000, 5000), (8000, 10_000)], [(10_000, 11_000)]]
    with pytest.raises(BackupError) as caught:
        world.restore(6000)
    assert "gap" in str(caught.value)
    assert re.findall(r":(\d\d)\.000Z", str(caught.value)) == ["06", "05", "08"]
    assert (world.restore(5000), world.restore(8000), world.restore(None)) == (1, 2, 2)
    with pytest.raises(BackupError, match=r"ends earlier: .*T03:00:11"):
        world.restore(12_000)


def test_a_backup_dated_in_the_future_does_not_win() -> None:
    world = World([2500, 6500])
    world.back_up(3000)
    world.back_up(7000)
    world.backups[0] = replace(world.backups[0], taken_ms=START_MS + 3_600_000)
    assert (world.restore(None), world.restore(8000), world.restore(4_000_000)) == (2, 2, 2)


def test_the_work_for_an_archive_with_many_gaps_is_linear() -> None:
    def prepare(count):
        world = World(list(range(0, count * 1000, 50)))
        for start in range(0, count * 1000, 1000):
            world.back_up(start)
            world.follow(world.revision(start), start, list(range(start + 100, start + 900, 100)))
        return lambda: Timeline(world.backups, world.segments, START_MS + count * 1000).plan(None)

    assert_linear(prepare, 10)
