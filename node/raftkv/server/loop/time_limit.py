"""Lets a long computation share the event loop."""

import asyncio
from time import perf_counter
from typing import Final

TURN_SECONDS: Final = 0.001


class TimeLimit:
    """Limits one task's work in each turn. Call `yield_if_due` between small steps."""

    __slots__ = ("_ends_at", "seconds")

    def __init__(self, seconds: float = TURN_SECONDS) -> None:
        self.seconds = seconds
        self.restart()

    def restart(self) -> None:
        """Start the time again, because the task has just waited for something else."""
        self._ends_at = perf_counter() + self.seconds

    @property
    def is_due(self) -> bool:
        """Whether the time is used up."""
        return perf_counter() >= self._ends_at

    async def yield_if_due(self) -> None:
        """Yield to the event loop if the time is used up."""
        if perf_counter() >= self._ends_at:
            await asyncio.sleep(0)
            self.restart()
