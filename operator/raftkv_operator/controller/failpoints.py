"""Crash points at which a test can kill the operator.

There is one before and one after each action. None is armed without ``RAFTKV_OPERATOR_CRASH_AT``.
"""

import os
import signal

from raftkv_operator.planner.actions import action_points


def crash_points() -> tuple[str, ...]:
    return tuple(f"{side}:{point}" for point in action_points() for side in ("before", "after"))


class Failpoints:
    """Holds at most one armed crash point."""

    def __init__(self, crash_at: str | None = None) -> None:
        """Arm ``crash_at``. An unknown name raises ValueError, so a typo cannot pass a test."""
        if crash_at is not None and crash_at not in crash_points():
            raise ValueError(
                f"no crash point {crash_at!r}; choose from: {', '.join(crash_points())}"
            )
        self._crash_at = crash_at

    def reach(self, point: str) -> None:
        """Exit without any cleanup if ``point`` is armed."""
        if point == self._crash_at:
            os.kill(os.getpid(), signal.SIGKILL)
            # PID 1 of a container ignores its own SIGKILL.
            os._exit(128 + signal.SIGKILL)
