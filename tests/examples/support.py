"""The location of the examples."""

import threading
from collections.abc import Callable
from pathlib import Path

EXAMPLES = Path(__file__).parents[2] / "examples"


def until(holds: Callable[[], object]) -> None:
    """Poll until another thread makes the condition true."""
    for _ in range(1000):
        if holds():
            return
        threading.Event().wait(0.02)
    raise AssertionError("not within 20 s")
