"""Lets a long computation share the event loop."""

import asyncio
from time import perf_counter
from typing import Final

SLICE_SECONDS: Final = 0.001


class Pacer:
    """Divides the work of one task into slices of time. Call `pace` between small steps."""

    __slots__ = ("_ends_at", "seconds")

    def __init__(self, seconds: float = SLICE_SECONDS) -> None:
        self.seconds = seconds
        self.restart()

    def restart(self) -> None:
        """Start a new slice, because the task has just waited for something else."""
        self._ends_at = perf_counter() + self.seconds

    @property
    def is_due(self) -> bool:
        """Whether the slice is used up."""
        return perf_counter() >= self._ends_at

    async def pace(self) -> None:
        """Yield to the event loop if the slice is used up."""
        if perf_counter() >= self._ends_at:
            await asyncio.sleep(0)
            self.restart()
