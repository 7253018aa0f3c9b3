"""Splits the change stream into archive segments and determines the time each covers. No I/O.

A watch alone proves nothing about time: silence may mean that the archiver or the node is paused.
The archiver therefore also sends *probes*, linearizable reads of the revision. A probe sent at time
t that returns revision r shows that no revision beyond r was acknowledged before t. Once the watch
has reached r, the archive is complete up to t, and a segment can record that time.

Probes also bound the time of each change. The lower bound is the send time of the last probe that
did not include it; the upper bound is when it first appeared in the watch or in a probe's response.
If the bounds are within `LAG_MS`, the upper one is recorded. Otherwise the segment is marked
*late*, as is any segment during which the wall clock is stepped.

A probe may include changes that are dated after it was sent. The segment then ends at the time of
its last change, so that a restore to that time is possible, and an earlier one leaves it out.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftkv.backup.errors import BackupError
from raftkv.kv.archive import Revision

#: The longest possible delay between a write's acknowledgment and its recorded time.
LAG_MS: Final = 1000
#: An idle cluster gets an empty segment this often, as proof that nothing changed.
IDLE_MS: Final = 60_000
#: The probes that can wait for the watch: seven hours of them. Later changes are late.
PROBES_MAX: Final = 100_000
_CLOCK_STEP_MS: Final = 500
_SEGMENT_BYTES: Final = 8 << 20
_CHANGE_OVERHEAD_BYTES: Final = 200  # approximate memory per change


class OutOfOrderError(BackupError):
    """The recorder has passed a change, so none of its segments can be trusted."""


class Instant(NamedTuple):
    """A reading of the wall clock and the monotonic clock."""

    monotonic_ms: int
    wall_ms: int

    @property
    def offset_ms(self) -> int:
        """The offset between the two clocks, which changes when the wall clock is stepped."""
        return self.wall_ms - self.monotonic_ms


class Probe(NamedTuple):
    """The result of a linearizable read."""

    revision: int
    sent: Instant


class Cut(NamedTuple):
    """A segment that is ready for upload. `SegmentInfo` explains the fields."""

    after: int
    last: int
    revisions: tuple[Revision, ...]
    until_ms: int
    is_late: bool
    is_partial: bool
    users: tuple[tuple[int, bytes], ...] = ()  # as in `Segment`


class Recorder:
    """Collects the changes after a revision. The caller uploads the `ready` segments in order."""

    def __init__(self, after: int, now: Instant) -> None:
        self.ready: deque[Cut] = deque()
        self.position = after  # every change up to here has been added
        self._after = after  # where the next segment starts
        self._revisions: list[Revision] = []
        self._size_bytes = 0
        self._users: list[tuple[int, bytes]] = []  # the first may be from an earlier segment
        self._has_new_users = False
        self._probes: deque[tuple[Probe, Instant]] = deque()  # not yet reached, with arrival time
        self._proof: Probe | None = None  # the latest probe that the watch has reached
        self._last_cut: Probe | None = None
        self._late_until: int | None = None  # segments are late until one includes this revision
        self._offset_ms = now.offset_ms
        self._at_ms = 0  # the time of the last change
        self._until_ms = 0  # where the last segment ended

    def add(
        self,
        number: int,
        changes: Sequence[tuple[bytes, bytes | None]],
        leases: Sequence[int],
        now: Instant,
    ) -> None:
        """Record the changes of the next revision."""
        if number <= self.position:
            raise OutOfOrderError(
                f"revision {number} arrived after the archive had passed it, at {self.position}. "
                "This is a bug in raftkv: take a new backup"
            )
        self._check_clock(now)
        self.advance(number - 1)
        seen = self._first_seen(now)
        if self._proof is None or seen.monotonic_ms - self._proof.sent.monotonic_ms > LAG_MS:
            self._start_late(number)
        # Rounded up, so that a restore never includes a change made after its time.
        self._at_ms = max(self._at_ms, seen.wall_ms + 1)
        revision = Revision(
            number, self._at_ms, tuple(changes), tuple(leases) if any(leases) else ()
        )
        self._revisions.append(revision)
        self._size_bytes += _size(revision)
        self.advance(number)
        if self._size_bytes >= _SEGMENT_BYTES:
            self._cut_at_proof()
        if self._size_bytes >= _SEGMENT_BYTES:
            self._cut_partial()

    def add_users(self, record: bytes, now: Instant) -> None:
        """Record the users and roles that apply to the next changes, and date them before those."""
        self._users.append((self._first_seen(now).wall_ms, record))
        self._has_new_users = True

    def add_probe(self, probe: Probe, now: Instant) -> None:
        """Record a probe whose response has just arrived."""
        self._check_clock(now)
        # A slow probe may include writes made long after it was sent.
        is_fast = now.monotonic_ms - probe.sent.monotonic_ms <= LAG_MS
        is_same_clock = abs(probe.sent.offset_ms - self._offset_ms) <= _CLOCK_STEP_MS
        if is_fast and is_same_clock and len(self._probes) < PROBES_MAX:
            self._probes.append((probe, now))
            self.advance(self.position)

    def advance(self, position: int) -> None:
        """Note that every change up to a revision has been added."""
        self.position = max(self.position, position)
        while self._probes and self._probes[0][0].revision <= self.position:
            self._proof, _ = self._probes.popleft()
            if self._late_until is not None and self._proof.revision >= self._late_until:
                self._cut_at_proof()

    def flush(self, now: Instant, *, is_final: bool = False) -> None:
        """End the current segment, unless it is empty and a recent segment makes it redundant."""
        last = self._last_cut
        is_due = last is None or now.monotonic_ms - last.sent.monotonic_ms >= IDLE_MS
        needs_proof = last is not None and self._after > last.revision
        if self._revisions or self._has_new_users or needs_proof or is_due or is_final:
            self._cut_at_proof()
        # Changes after the proof are left for the next segment, unless the proof is outdated.
        proof = self._proof
        if is_final or proof is None or now.monotonic_ms - proof.sent.monotonic_ms > LAG_MS:
            self._cut_partial()

    def _first_seen(self, now: Instant) -> Instant:
        """Return when the next change first showed: in a probe's response, or else just now."""
        return self._probes[0][1] if self._probes else now

    def _check_clock(self, now: Instant) -> None:
        if abs(now.offset_ms - self._offset_ms) > _CLOCK_STEP_MS:
            self._start_late(self.position)
            self._offset_ms, self._proof = now.offset_ms, None
            self._at_ms = self._until_ms = 0
            self._revisions = [replace(each, at_ms=now.wall_ms + 1) for each in self._revisions]
            self._users = [(now.wall_ms, record) for _, record in self._users]
            self._probes.clear()

    def _start_late(self, until: int) -> None:
        if self._late_until is None:
            self._cut_at_proof()
        self._late_until = until

    def _cut_at_proof(self) -> None:
        proof = self._proof
        if proof is None or proof is self._last_cut or proof.revision < self._after:
            return
        self._cut(proof.revision, proof.sent.wall_ms, is_partial=False)
        self._last_cut = proof
        if self._late_until is not None and proof.revision >= self._late_until:
            self._late_until = None

    def _cut_partial(self) -> None:
        if self._revisions:
            self._cut(self._revisions[-1].number, self._revisions[-1].at_ms, is_partial=True)
        elif self._has_new_users:
            self._cut(self._after, self._users[-1][0], is_partial=True)

    def _cut(self, last: int, until_ms: int, *, is_partial: bool) -> None:
        count = bisect_right(self._revisions, last, key=lambda each: each.number)
        revisions = tuple(
            each if each.at_ms > self._until_ms else replace(each, at_ms=self._until_ms + 1)
            for each in self._revisions[:count]
        )
        self._until_ms = until_ms = max(until_ms, revisions[-1].at_ms if count else self._until_ms)
        del self._revisions[:count]
        self._size_bytes = sum(map(_size, self._revisions))
        is_late = self._late_until is not None
        # Users that came after its end are left for the next segment, like changes.
        users = tuple(each for each in self._users if is_partial or each[0] <= until_ms)
        self._has_new_users = len(users) < len(self._users)
        del self._users[: max(0, len(users) - 1)]
        self.ready.append(Cut(self._after, last, revisions, until_ms, is_late, is_partial, users))
        self._after = last


def _size(revision: Revision) -> int:
    return sum(
        len(key) + len(value or b"") + _CHANGE_OVERHEAD_BYTES for key, value in revision.changes
    )
