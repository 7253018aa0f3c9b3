"""Reads the segments that a restore replays, and completes those that lack their last change.

The archiver of releases 0.4 and 0.5 could end a segment at a revision that it had not recorded yet.
That change is then in a later segment, outside of its range:

    after   last   holds
    3413    4019   3414 to 4018
    4019    4375   4019 to 4375

A correct segment can look like the first one too, because a revision may change only a lease or a
lock. So if a segment lacks its last revision, we look in all others whose range touches it. They
need not be part of the plan: they may be later than its time, or come from another archiver.
"""

import io
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import takewhile
from typing import Final

from msgspec.structs import replace

from raftkv.backup.errors import BackupError
from raftkv.backup.lineage import History
from raftkv.backup.repository import Repository, SegmentInfo
from raftkv.backup.timeline import Plan
from raftkv.backup.times import format_time
from raftkv.kv.archive import Segment, encode_segment, read_segments

# Prefetching hides object store latency, at the cost of holding this many segments in memory.
_PREFETCH: Final = 4


class Replay:
    """The changes of a plan, each once and in order. Doubts about them are passed to ``note``."""

    def __init__(
        self, repository: Repository, history: History, plan: Plan, note: Callable[[str], None]
    ) -> None:
        self._repository = repository
        self._cluster_id = history.cluster_id
        self._plan = plan
        self._note = note
        self._needed = [*plan.segments, *plan.trailing]
        self._touching = _find_touching(history.timeline.segments, self._needed)
        self._prefetched: dict[SegmentInfo, Future[bytes]] = {}

    def __iter__(self) -> Iterator[Segment]:
        """Yield the segments. Raise `BackupError` if one is damaged."""
        plan = self._plan
        position, good_ms = plan.backup.revision, plan.backup.taken_ms
        trailing = set(plan.trailing)
        for info in self._prefetching():
            try:
                segment = self._read(info)
            except ValueError as error:
                raise BackupError(
                    f"{self._repository.url_of(info.path)}: {error}. The last restorable time "
                    f"before it is {format_time(good_ms)}"
                ) from None
            if segment.last > position:
                segment = self._completed(segment, info)
            new = tuple(each for each in segment.revisions if each.number > position)
            if info in trailing and any(each.at_ms > plan.at_ms for each in new):
                kept = tuple(takewhile(lambda each: each.at_ms <= plan.at_ms, new))
                yield replace(segment, last=kept[-1].number if kept else position, revisions=kept)
                return
            position = max(position, segment.last)
            good_ms = good_ms if info.is_partial else info.until_ms
            yield replace(segment, revisions=new)

    def _completed(self, segment: Segment, info: SegmentInfo) -> Segment:
        """Return ``segment`` with the changes of its last revision, if any segment holds them."""
        has_last = segment.revisions and segment.revisions[-1].number == segment.last
        if has_last or info.is_encrypted:  # those releases could not encrypt
            return segment
        damaged = []
        for other in self._touching[segment.last]:
            if other == info or not self._may_hold(other, segment.last):
                continue
            try:
                holder = self._read(other)
            except ValueError:  # not an error here, so that the times before it stay restorable
                damaged.append(other)
                continue
            for found in holder.revisions:
                if found.number == segment.last:
                    # It was recorded too late. The name proves that it existed at that time.
                    dated = replace(found, at_ms=min(found.at_ms, info.until_ms))
                    ttls = {lease: ttl for lease, ttl in holder.ttls if lease in found.leases}
                    ttls.update(segment.ttls)
                    return replace(
                        segment, revisions=(*segment.revisions, dated), ttls=tuple(ttls.items())
                    )
        for other in damaged:
            self._note(
                f"{self._repository.url_of(other.path)} is damaged. If raftkv 0.4 or 0.5 wrote it, "
                f"this restore may lack a change at revision {segment.last}"
            )
        return segment

    def _may_hold(self, info: SegmentInfo, revision: int) -> bool:
        """Decide from the listing, because an idle cluster adds an empty segment every minute."""
        if info.is_encrypted:  # its size varies, but it holds nothing outside of its range
            return info.after < revision
        empty = Segment(self._cluster_id, info.after, info.last, ())
        return info.size_bytes != len(encode_segment(empty))

    def _read(self, info: SegmentInfo) -> Segment:
        """Raise `ValueError` if the segment is damaged."""
        future = self._prefetched.get(info)
        content = self._repository.read(info.path) if future is None else future.result()
        content = self._repository.keys.decrypt(content, self._repository.url_of(info.path))
        segments = list(read_segments(io.BytesIO(content)))
        found = [(each.cluster_id, each.after, each.last) for each in segments]
        if found != [(self._cluster_id, info.after, info.last)]:
            raise ValueError("the segment's content does not match its name")
        return segments[0]

    def _prefetching(self) -> Iterator[SegmentInfo]:
        """Yield each needed segment, while it and the next few are being downloaded."""
        with ThreadPoolExecutor(_PREFETCH) as pool:
            for index, info in enumerate(self._needed):
                self._prefetched = {
                    each: self._prefetched.get(each)
                    or pool.submit(self._repository.read, each.path)
                    for each in self._needed[index : index + _PREFETCH]
                }
                yield info


def _find_touching(
    archive: Sequence[SegmentInfo], needed: Sequence[SegmentInfo]
) -> dict[int, list[SegmentInfo]]:
    """Map the last revision of each needed segment to those with ``after <= revision <= last``."""
    ends = sorted({each.last for each in needed})
    touching = defaultdict(list)
    for each in archive:
        for revision in ends[bisect_left(ends, each.after) : bisect_right(ends, each.last)]:
            touching[revision].append(each)
    return touching
