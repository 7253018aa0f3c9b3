"""Point-in-time recovery: computes a cluster's restorable times and the files they need. No I/O.

Backups and segments are ordered by revision; time is used only to select one. A segment continues a
backup or another segment if their revisions are contiguous. Its name records a time up to which the
archive is complete, and the timestamps of its changes cover the interval since the previous such
time. That interval is a gap if the segment is *late* (the archiver did not see the changes as they
happened), or if the archiver's clock was stepped.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Sequence
from heapq import heappop, heappush
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from raftkv.backup.errors import BackupError
from raftkv.backup.repository import BackupInfo, SegmentInfo
from raftkv.times import format_time

# The clock skew tolerated between two archivers.
_SKEW_MS: Final = 2000
# Timestamps this far ahead of the local clock are not trusted.
_FUTURE_MS: Final = 60_000
# A running archiver writes a segment at least this often.
_SEGMENT_INTERVAL_MS: Final = 70_000

#: A range of restorable times, including both ends.
Span = tuple[int, int]


class Plan(NamedTuple):
    """The backup and segments to restore."""

    backup: BackupInfo
    segments: Sequence[SegmentInfo]  # replayed completely
    trailing: Sequence[SegmentInfo]  # then replayed up to ``at_ms``
    at_ms: int
    later: BackupInfo | None = None  # has the keys of `segments` too, but is from after ``at_ms``


class _Chain(NamedTuple):
    """The segments that continue a backup without missing a revision."""

    base: BackupInfo
    segments: list[SegmentInfo]
    revision: int  # the last revision in the chain
    spans: list[Span]


class Timeline:
    """The restorable states of one cluster, which has at least one verified backup."""

    def __init__(
        self, backups: Iterable[BackupInfo], segments: Iterable[SegmentInfo], now_ms: int
    ) -> None:
        self.backups = sorted(backups, key=lambda each: (each.revision, each.taken_ms))
        self.segments = sorted(segments, key=lambda each: (each.after, each.last, each.until_ms))
        self._misdated = _find_misdated(self.segments, now_ms)
        # Either clock may be wrong, so times covered by conflicting segments are not restorable.
        self._disputed = sorted(
            _claimed_span(previous, each)
            for previous, each in pairwise([None, *self.segments])
            if each is not None and each in self._misdated
        )
        self._chains: list[_Chain] = []
        # The segments that one chain has passed end before the next chain starts.
        self._orphans = deque(self.segments)
        for backup in self.backups:
            if not self._chains or self._chains[-1].revision < backup.revision:
                self._chains.append(self._chain(backup, self._orphans))

    @property
    def revision(self) -> int:
        """The last revision that can be restored."""
        return self._chains[-1].revision

    @property
    def extent(self) -> Span:
        """The first and the last restorable time. There may be gaps between them."""
        ends = [end for _, end in self._chains[-1].spans]
        return self._starts()[0], max([self.backups[-1].taken_ms, *ends])

    def spans_by_backup(self) -> dict[str, list[Span]]:
        """Return the restorable times between each backup and the next, by the backup's path."""
        starts = self._starts()
        spans = [span for chain in self._chains for span in chain.spans]
        result = {}
        for index, backup in enumerate(self.backups):
            first = starts[index] if index else 0
            last = starts[index + 1] if index + 1 < len(starts) else 1 << 62
            clipped = ((max(start, first), min(end, last)) for start, end in spans)
            result[backup.path] = [(start, end) for start, end in clipped if start < end]
        return result

    def segments_by_backup(self) -> dict[str, list[SegmentInfo]]:
        """Return the segments between each backup and the next, by the backup's path."""
        starts = self._starts()
        result: dict[str, list[SegmentInfo]] = {each.path: [] for each in self.backups}
        for each in self.segments:
            index = max(0, bisect_right(starts, each.until_ms) - 1)
            result[self.backups[index].path].append(each)
        return result

    def plan(self, before_ms: int | None) -> Plan:
        """Plan a restore to ``before_ms`` or to the newest state, or raise `BackupError`."""
        if before_ms is None:
            chain = self._chains[-1]
            if self._orphans:
                raise self._unknown("the newest state", self.extent[1], "has a gap")
            return self._plan(chain, chain.revision, chain.segments, (), self.extent[1])
        # Oldest first: a later backup's time is rounded down, so it may hold later changes.
        for chain in self._chains:
            if (plan := self._plan_within(chain, before_ms)) is not None:
                return plan
        earlier = [each for each in self.backups if each.taken_ms <= before_ms]
        if not earlier:
            oldest = format_time(self._starts()[0], "seconds")
            raise BackupError(f"the oldest verified backup is from {oldest}")
        backup = earlier[-1]
        orphans = deque(self.segments)
        chain = self._chain(backup, orphans)
        if (plan := self._plan_within(chain, before_ms)) is not None:
            return plan
        # Without an archive, fall back to the last backup. With one, users expect the exact state.
        is_archived = any(
            each.last > backup.revision or each.until_ms > backup.taken_ms
            for each in chain.segments
        ) or any(each.until_ms <= before_ms for each in orphans)
        if not is_archived or backup.taken_ms == before_ms:
            return Plan(backup, (), (), backup.taken_ms)
        why = "has a gap" if orphans or before_ms < self.extent[1] else "ends earlier"
        raise self._unknown(format_time(before_ms), before_ms, why)

    def _plan_within(self, chain: _Chain, at_ms: int) -> Plan | None:
        spans = (span for span in chain.spans if span != (chain.base.taken_ms,) * 2)
        if not any(start <= at_ms <= end for start, end in spans):
            return None
        proofs = [index for index, each in enumerate(chain.segments) if self._is_proof(each)]
        cut = max((i + 1 for i in proofs if chain.segments[i].until_ms <= at_ms), default=0)
        is_exact = cut and chain.segments[cut - 1].until_ms == at_ms
        stop = cut if is_exact else next((index + 1 for index in proofs if index >= cut), cut)
        revision = chain.segments[cut - 1].last if cut else chain.base.revision
        return self._plan(chain, revision, chain.segments[:cut], chain.segments[cut:stop], at_ms)

    def _plan(
        self,
        chain: _Chain,
        revision: int,
        segments: Sequence[SegmentInfo],
        trailing: Sequence[SegmentInfo],
        at_ms: int,
    ) -> Plan:
        """Start from the newest backup that is not beyond ``revision``, and skip empty segments.

        The users and roles can change without a revision. So a backup from after ``at_ms`` is only
        the last choice, and the last segment is needed even if it is empty.
        """
        usable = [each for each in self.backups if chain.base.revision <= each.revision <= revision]
        backup = ([each for each in usable if each.taken_ms <= at_ms] or usable)[-1]
        position, needed = backup.revision, []
        for each in segments:
            if each.last > position:
                needed.append(each)
                position = each.last
        last = max(segments, key=lambda each: (each.last, each.until_ms), default=None)
        if last is not None and last not in needed[-1:] and last.until_ms > backup.taken_ms:
            needed.append(last)
        return Plan(backup, needed, trailing, at_ms, None if backup is usable[-1] else usable[-1])

    def _chain(self, base: BackupInfo, ahead: deque[SegmentInfo]) -> _Chain:
        """Link segments to ``base``. Where archivers overlapped, prefer live segments.

        This takes them from ``ahead``, and leaves the orphans: those after a missing revision.
        """
        candidates: list[tuple[bool, int, int, str, SegmentInfo]] = []
        segments: list[SegmentInfo] = []
        revision = base.revision
        while True:
            while ahead and ahead[0].after <= revision:
                each = ahead.popleft()
                heappush(candidates, (each.is_late, each.until_ms, each.last, each.path, each))
            if not candidates:
                return _Chain(base, segments, revision, self._spans(base, segments))
            each = heappop(candidates)[-1]
            if each.last >= revision:
                segments.append(each)
                revision = each.last

    def _spans(self, base: BackupInfo, segments: Sequence[SegmentInfo]) -> list[Span]:
        is_gap = any(
            each.last > base.revision and each.until_ms + _SKEW_MS < base.taken_ms
            for each in segments
        )
        spans = [] if is_gap else [(base.taken_ms, base.taken_ms)]
        revision = base.revision
        for each in segments:
            if each.last > revision and (each.is_late or each in self._misdated):
                is_gap = True
            revision = each.last
            if not self._is_proof(each):
                continue
            if is_gap:
                spans.append((each.until_ms, each.until_ms))
            else:
                spans[-1] = (spans[-1][0], max(spans[-1][1], each.until_ms))
            is_gap = False
        return [part for span in spans for part in _subtract(span, self._disputed)]

    def _is_proof(self, segment: SegmentInfo) -> bool:
        return not segment.is_partial and segment not in self._misdated

    def _starts(self) -> list[int]:
        """Return each backup's time, capped at the earliest time of any later backup."""
        starts = [each.taken_ms for each in self.backups]
        for index in reversed(range(len(starts) - 1)):
            starts[index] = min(starts[index], starts[index + 1])
        return starts

    def _unknown(self, what: str, at_ms: int, why: str) -> BackupError:
        times = [time for chain in self._chains for span in chain.spans for time in span]
        times += (each.taken_ms for each in self.backups)
        message = f"cannot restore {what}, because the archive {why}"
        if (last := max((each for each in times if each <= at_ms), default=None)) is not None:
            message += f": the last restorable time before it is {format_time(last)}"
        if (following := min((each for each in times if each > at_ms), default=None)) is not None:
            message += f", and the next is {format_time(following)}"
        return BackupError(message)


def _find_misdated(segments: Sequence[SegmentInfo], now_ms: int) -> set[SegmentInfo]:
    """Return the segments that are dated in the future, or after one with a higher revision."""
    misdated: set[SegmentInfo] = set()
    limit = now_ms + _FUTURE_MS
    for _, group in groupby(sorted(segments, key=lambda each: -each.last), lambda each: each.last):
        peers = list(group)
        misdated.update(each for each in peers if each.until_ms > limit)
        limit = min(limit, *(each.until_ms + _SKEW_MS for each in peers))
    return misdated


def _claimed_span(previous: SegmentInfo | None, segment: SegmentInfo) -> Span:
    start = segment.until_ms - (0 if segment.is_late else _SEGMENT_INTERVAL_MS)
    if previous is not None and start < previous.until_ms <= segment.until_ms:
        start = previous.until_ms
    return start, segment.until_ms


def _subtract(span: Span, holes: Sequence[Span]) -> Iterable[Span]:
    start, end = span
    for first, last in holes:
        if first <= end and last >= start:
            if start < first:
                yield start, first - 1
            start = last + 1
    if start <= end:
        yield start, end
