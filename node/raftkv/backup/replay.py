"""Reads the segments that a restore replays."""

import io
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from itertools import takewhile
from typing import Final

from msgspec.structs import replace

from raftkv.backup.compat.late_changes import LateChanges
from raftkv.backup.errors import BackupError
from raftkv.backup.lineage import History
from raftkv.backup.repository import Repository, SegmentInfo
from raftkv.backup.timeline import Plan
from raftkv.kv.archive import Segment, read_segments
from raftkv.times import format_time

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
        self._needed = [*plan.segments, *plan.trailing]
        self._late_changes = LateChanges(repository, history, self._needed, note)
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
                segment = self._late_changes.complete(segment, info, self._read)
            new = tuple(each for each in segment.revisions if each.number > position)
            if info in trailing:
                users = tuple(each for each in segment.users if each[0] <= plan.at_ms)
                segment = replace(segment, users=users)
            if info in trailing and any(each.at_ms > plan.at_ms for each in new):
                kept = tuple(takewhile(lambda each: each.at_ms <= plan.at_ms, new))
                yield replace(segment, last=kept[-1].number if kept else position, revisions=kept)
                return
            position = max(position, segment.last)
            good_ms = good_ms if info.is_partial else info.until_ms
            yield replace(segment, revisions=new)

    def lacks_users(self) -> bool:
        """Return whether the plan ends with a segment of release 1.0, which records no users."""
        with suppress(ValueError):  # the replay reports the damage
            return bool(self._needed) and not self._read(self._needed[-1]).users
        return False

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
