"""Completes the segments of an archive that lack their last change.

The archiver of releases 0.4 and 0.5 could end a segment at a revision that it had not recorded yet.
That change is then in a later segment, outside of its range:

    after   last   holds
    3413    4019   3414 to 4018
    4019    4375   4019 to 4375

A correct segment can look like the first one too, because a revision may change only a lease or a
lock. So if a segment lacks its last revision, we search all others whose range touches it. They
need not be part of the plan: they may be later than its time, or come from another archiver.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from raftkv.backup.lineage import History
from raftkv.backup.repository import Repository, SegmentInfo
from raftkv.kv.archive import Segment, encode_segment


class LateChanges:
    """The search for the ``needed`` segments of one restore. Doubts are passed to ``note``."""

    def __init__(
        self,
        repository: Repository,
        history: History,
        needed: Sequence[SegmentInfo],
        note: Callable[[str], None],
    ) -> None:
        self._repository = repository
        self._cluster_id = history.cluster_id
        self._touching = _find_touching(history.timeline.segments, needed)
        self._note = note

    def complete(
        self, segment: Segment, info: SegmentInfo, read: Callable[[SegmentInfo], Segment]
    ) -> Segment:
        """Return ``segment`` with the changes of its last revision, if any segment holds them.

        ``read`` raises `ValueError` if a segment is damaged.
        """
        has_last = segment.revisions and segment.revisions[-1].number == segment.last
        if has_last or info.is_encrypted or segment.users:  # those releases had neither
            return segment
        damaged = []
        for other in self._touching[segment.last]:
            if other == info or not self._may_hold(other, segment.last):
                continue
            try:
                holder = read(other)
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
