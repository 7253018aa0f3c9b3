"""Selects the cluster to restore when a repository holds backups of several clusters.

Every restore creates a new cluster, so a folder accumulates a chain of them. The store records its
ancestors, and manifests copy that list. The last cluster continues the others if it is related to
them, and was created after they had stopped writing to the folder. Otherwise the user must choose,
so that neither a drill nor an empty cluster can hide the real data:

    a  ------------            a  ------------            a  ------------
    b               -----      b        ---               b        ---
                                                          c                -----
    b is restored              the user must choose       c is restored: it is that choice

Even an idle segment counts, because it proves that its cluster was still in service.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from raftkv.backup.errors import BackupError
from raftkv.backup.repository import BackupInfo, Listing, Repository, SegmentInfo
from raftkv.backup.timeline import Timeline
from raftkv.kv.restoring import REVISION_JUMP
from raftkv.times import format_time, now_ms


@dataclass(slots=True)
class History:
    """One cluster's verified backups and archive."""

    cluster_id: str
    place: str  # the folder that the backups were sent to
    url: str  # a URL that selects only this cluster
    timeline: Timeline
    written_ms: int  # the time of its last backup or segment
    created_ms: int  # when it was restored, or else first backed up
    ancestors: tuple[str, ...] = ()
    keys: int | None = None

    def overlaps(self, other: History) -> bool:
        return self.written_ms > other.created_ms and other.written_ms > self.created_ms

    def describe(self) -> str:
        """Summarize the history for an error message."""
        first, last = (format_time(e, "seconds") for e in (self.created_ms, self.written_ms))
        keys = "" if self.keys is None else f", {self.keys} keys in its last full backup"
        return f"{self.url} (cluster {self.cluster_id}, {first} to {last}{keys})"


def find_histories(repository: Repository, listing: Listing) -> list[History]:
    """Group a listing by cluster, without reading any file."""
    backups: defaultdict[tuple[str, str], list[BackupInfo]] = defaultdict(list)
    segments: defaultdict[str, list[SegmentInfo]] = defaultdict(list)
    for each in listing.backups:
        if each.is_verified:
            backups[each.place, each.cluster_id].append(each)
    for segment in listing.segments:
        segments[segment.folder].append(segment)
    histories = []
    for (place, cluster_id), own in backups.items():
        folder = next((each.folder for each in own if not each.is_standalone), None)
        archive = [] if folder is None else segments[folder]
        timeline = Timeline(own, archive, now_ms())
        url = repository.url_of(timeline.backups[-1].path if folder is None else folder)
        written_ms = max(*(e.taken_ms for e in own), *(e.until_ms for e in archive), 0)
        histories.append(History(cluster_id, place, url, timeline, written_ms, timeline.extent[0]))
    return histories


def read_ancestry(repository: Repository, histories: Sequence[History]) -> None:
    """Fill in each history's ancestors, key count and creation time from its manifests."""
    for history in histories:
        backups = [each for each in history.timeline.backups if not each.is_standalone]
        if backups and (manifest := repository.manifest(backups[-1])) is not None:
            history.keys, history.ancestors = manifest.keys, manifest.ancestors
            history.created_ms = manifest.restored_ms or history.created_ms
    # Earlier releases recorded no ancestors, but their restores added exactly REVISION_JUMP to the
    # revision. This identifies the parent if only one cluster matches.
    for child in sorted(histories, key=lambda each: each.timeline.revision):
        source = child.timeline.backups[0].revision - REVISION_JUMP
        parents = [
            each
            for each in histories
            if each.timeline.backups[0].revision <= source < each.timeline.revision + REVISION_JUMP
            and each is not child
        ]
        if not child.ancestors and len(parents) == 1:
            child.ancestors = (*parents[0].ancestors, parents[0].cluster_id)


def select(histories: Sequence[History], url: str, before_ms: int | None) -> History:
    """Return the cluster that was current at ``before_ms``, or the latest. Raise if ambiguous."""
    line = _in_order(histories)
    *earlier, last = line
    # If it was restored from this folder, the user has passed over any unrelated cluster.
    is_from_here = any(each.cluster_id in last.ancestors for each in earlier)
    is_before_last = before_ms is not None and before_ms < last.created_ms
    rivals = [
        each
        for each in earlier
        if each.place != last.place
        or (
            each.written_ms > last.created_ms
            and not (is_before_last and each.cluster_id in last.ancestors)
        )
        or not (is_from_here or _are_related(each, last.cluster_id, last.ancestors))
    ]
    if rivals:
        choices = "; ".join(_choice(each, line) for each in (*rivals, last))
        raise BackupError(
            f"{url} holds unrelated clusters, or one that still ran when another was restored. "
            f"Restore from one of these URLs (on Kubernetes, in spec.restore.from): {choices}",
            "unrelated_histories",
        )
    if before_ms is None:
        return last
    line = [each for each in earlier if not _was_passed_over(each, line)] + [last]
    return next((each for each in reversed(line) if each.created_ms <= before_ms), line[0])


def _choice(history: History, line: Sequence[History]) -> str:
    if (newer := find_successor(line, history.cluster_id)) is None:
        return history.describe()
    return (
        f"{history.describe()}, for which `restore run` also needs --discard-newer "
        f"(spec.restore.discardNewer) set to {newer.cluster_id}"
    )


def _was_passed_over(history: History, line: Sequence[History]) -> bool:
    """Return whether a cluster had a rival, and the last cluster does not descend from it."""
    last = line[-1]
    return history.cluster_id not in last.ancestors and (
        not _are_related(history, last.cluster_id, last.ancestors)
        or any(history.overlaps(each) for each in line if each.cluster_id in last.ancestors)
    )


def find_successor(histories: Sequence[History], cluster_id: str) -> History | None:
    """Return the last cluster that has replaced ``cluster_id``, if any."""
    line = _in_order(histories)
    for index, own in enumerate(line):
        if own.cluster_id == cluster_id:
            later = [e for e in line[index + 1 :] if _are_related(e, cluster_id, own.ancestors)]
            break
    else:
        later = [each for each in line if cluster_id in each.ancestors]
    return next((each for each in reversed(later) if each.cluster_id != cluster_id), None)


def _in_order(histories: Sequence[History]) -> list[History]:
    """Sort by creation time, but always put a cluster after its ancestors, despite clock skew."""

    def key(history: History) -> tuple[int, int]:
        times = [each.created_ms for each in histories if each.cluster_id in history.ancestors]
        return max([history.created_ms, *times]), len(history.ancestors)

    return sorted(histories, key=key)


def _are_related(history: History, cluster_id: str, ancestors: Sequence[str]) -> bool:
    return not {cluster_id, *ancestors}.isdisjoint((history.cluster_id, *history.ancestors))
