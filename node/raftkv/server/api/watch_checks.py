"""What the hub does about once a second: it checks permissions and the node, and reports progress.

Permissions can change at any time, so `is_allowed` also precedes every event. It repeats a watch's
check only if the users have changed since the last one, or a periodic check has started.
"""

import asyncio
from collections.abc import Callable, Set
from typing import Final

from raftkv.node.status import State, Status
from raftkv.server.api.feeds import Watch
from raftkv.server.api.problems import Refused
from raftkv.server.api.settings import ApiSettings
from raftkv.server.pacing import Pacer

CHECK_SECONDS: Final = 1.0
# Each check covers the permissions of this many watches, so that idle ones cost little.
CHECKED_WATCHES_MAX: Final = 2000
# After this long without a leader, the node's data is too stale for watches.
LEADER_SEEN_SECONDS_MAX: Final = 10.0


def is_isolated(status: Status) -> bool:
    """Return whether the node may be far out of date without its watchers noticing."""
    seen = status.seconds_since_leader
    return seen is None or seen > LEADER_SEEN_SECONDS_MAX


class WatchChecks:
    def __init__(
        self,
        watches: Set[Watch],
        settings: ApiSettings,
        end: Callable[[Watch, Exception], None],
        wake: Callable[[], None],
    ) -> None:
        """``watches`` is the hub's own set. After ``wake``, the hub calls `run` if `is_due`."""
        self._watches = watches
        self._settings = settings
        self._end = end
        self._wake = wake
        self._loop = asyncio.get_running_loop()
        self.is_due = False
        self.is_closing = False
        self.reporting: set[Watch] = set()  # the watches that want progress reports
        self._unchecked: list[Watch] = []  # the rest of a round of permission checks
        self._permission_changes = 0  # incremented whenever permissions may have changed
        self._checked_at = 0.0
        self._was_draining = False
        self._timer: asyncio.TimerHandle | None = None

    def start(self, status: Status) -> None:
        self._was_draining = status.state is State.DRAINING
        self._set_timer()

    def stop(self) -> None:
        self.reporting, self._unchecked = set(), []
        if self._timer is not None:
            self._timer.cancel()

    def request(self) -> None:
        self.is_due = True
        self._wake()

    def on_users(self) -> None:
        self._permission_changes += 1
        self.request()

    def is_allowed(self, watch: Watch) -> bool:
        """Return whether ``watch`` may be sent events, and end it if it has lost permission."""
        if watch.checked != self._permission_changes and watch in self._watches:
            watch.checked = self._permission_changes
            try:
                watch.check()
            except Refused as refused:
                self._end(watch, refused)
        return watch in self._watches

    async def run(self, status: Status, pacer: Pacer) -> None:
        self.is_due = False
        self._set_timer()
        now = self._loop.time()
        if now - self._checked_at >= CHECK_SECONDS / 2:  # token files change without notice
            self._checked_at = now
            self._permission_changes += 1
        unchecked = self._unchecked or list(self._watches)
        self._unchecked = unchecked[CHECKED_WATCHES_MAX:]
        for watch in unchecked[:CHECKED_WATCHES_MAX]:
            await pacer.pace()
            self.is_allowed(watch)
        if self._must_send_elsewhere(status):
            for watch in list(self._watches):
                await pacer.pace()
                watch.on_unavailable()
        due = [w for w in self.reporting if now - w.progress_at >= (w.progress_seconds or 0)]
        for watch in due:
            await pacer.pace()
            if self.is_allowed(watch) and watch.feed is not None and watch.is_ready:
                watch.progress_at = now
                watch.send_progress()

    def _must_send_elsewhere(self, status: Status) -> bool:
        # A drain sends watches away only once: one that comes back may have no other node.
        was_draining, self._was_draining = self._was_draining, status.state is State.DRAINING
        starts_draining = self._was_draining and not was_draining
        is_removed = status.removed or self._settings.is_unlisted()
        return self.is_closing or starts_draining or is_removed or is_isolated(status)

    def _set_timer(self) -> None:
        settings = self._settings
        progress_seconds = min(settings.watch_progress_seconds, settings.etcd_progress_seconds)
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(min(CHECK_SECONDS, progress_seconds / 2), self.request)
