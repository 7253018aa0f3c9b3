"""Tracks whether the store's user table is up to date, so that requests can be authorized.

The server authorizes a request on arrival, but its copy of the users may be out of date. A request
therefore carries an `Authorize` callback, which the node calls where the request takes effect:

- A read is authorized against the store that serves it. With authentication on, every client read
  waits for a read index. Otherwise a local read waits only until `UserTracker.are_known` is true.
- A write or a membership change is authorized just before it is proposed or forwarded. The leader
  appends neither while its log has an unapplied `ChangeUsers`, so its user table is the one in
  effect at the new entry. A forwarded request carries the user table revision that authorized it.
  If the leader's revision differs, it returns the request, and the follower authorizes it again.

Nothing is added to the log, so replicas of every version apply the same entries in the same way.
"""

from typing import Final

from raftkv.kv.commands import changes_users
from raftkv.kv.store import Store
from raftkv.kv.users import NO_USERS, Users
from raftkv.node.events import Authorize
from raftkv.node.messages import Failure
from raftkv.raft import EntryType, RawNode, Role
from raftkv.raft.messages import EntryId, Term

# Bounds the part of the log that one call inspects, because it runs on the event loop.
_SCAN_BYTES_MAX: Final = 1 << 20


def refusal_of(authorize: Authorize | None, users: Users) -> Failure | None:
    """Return the reason why the request is denied, or None if it is allowed."""
    return authorize(users) if authorize is not None and users is not NO_USERS else None


class UserTracker:
    """Tracks whether the log has user table changes that the store has not applied."""

    def __init__(self, grace_ticks: int) -> None:
        """``grace_ticks`` is how long a restarted node waits to hear from a leader."""
        self._grace_ticks = grace_ticks
        self._scanned = EntryId(index=0, term=0)
        self._last_change = 0  # index of the last `ChangeUsers` up to `_scanned`
        #: Whether this process started with an empty log.
        self.is_joining = False
        #: A term in which this node leads and has applied every user table change in its log. Only
        #: its own proposals can add another, so the log needs no scan until it proposes one.
        self.settled_term: Term | None = None

    def tick(self) -> None:
        """Count down the grace period."""
        self._grace_ticks -= 1

    def has_pending(self, raft: RawNode, store: Store, *, is_strict: bool = True) -> bool:
        """Return whether an unapplied entry changes the users.

        If ``is_strict`` is set, also return True while part of the log has not been scanned.
        """
        if raft.term == self.settled_term:
            return False
        log, applied = raft.log, store.applied_index
        if applied + 1 < log.first_index:
            return True  # a snapshot is being installed
        scanned = self._scanned
        if scanned.index <= applied or log.term_of(scanned.index) != scanned.term:
            # Everything scanned has been applied, or a new leader has overwritten it.
            self._scanned = scanned = EntryId(index=applied, term=log.term_of(applied) or 0)
            self._last_change = 0
        if scanned.index < log.last_index:
            for entry in log.entries_within(scanned.index + 1, log.last_index, _SCAN_BYTES_MAX):
                if entry.type is EntryType.NORMAL and changes_users(entry.data):
                    self._last_change = entry.index
                self._scanned = EntryId(index=entry.index, term=entry.term)
        is_complete = self._scanned.index >= log.last_index
        if self._last_change > applied:
            return True
        if is_complete and raft.role.kind is Role.LEADER:
            self.settled_term = raft.term
        return is_strict and not is_complete

    def are_known(self, raft: RawNode, store: Store, *, is_caught_up: bool) -> bool:
        """Return whether the user table is up to date, as far as is known without a quorum.

        A node that has not caught up since it started may lack the entry that enabled auth. It
        relies on its own log only if it was a member before and finds no leader to catch up with.
        """
        if not is_caught_up and (
            self.is_joining or raft.leader_id is not None or self._grace_ticks > 0
        ):
            return False
        # Once caught up, a stream of large writes must not starve local reads.
        return not self.has_pending(raft, store, is_strict=not is_caught_up)
