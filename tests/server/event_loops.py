"""The event loops that a node may run on, and which of them a test uses."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

import pytest
import uvloop

LoopFactory = Callable[[], asyncio.AbstractEventLoop]

_LOOPS: Final[Mapping[str, LoopFactory]] = {
    "asyncio": asyncio.new_event_loop,
    "uvloop": uvloop.new_event_loop,
}


def loops_for(item: pytest.Item, usual: str) -> Mapping[str, LoopFactory]:
    """Return the ``usual`` loop, or both for socket tests, which set ``BOTH_LOOPS = True``."""
    module = item.getparent(pytest.Module)
    if module is not None and getattr(module.obj, "BOTH_LOOPS", False):
        return _LOOPS
    return {usual: _LOOPS[usual]}
