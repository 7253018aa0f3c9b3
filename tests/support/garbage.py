"""Finds what an action leaves in memory if the garbage collector does not run."""

import gc
from collections import Counter, deque
from contextlib import contextmanager, suppress
from types import FrameType, FunctionType, MethodType

from tests.support.waiting import WaitError, until_sync

# These grow up to a limit that a test does not reach: the samples that timers take, the
# configurations in the log, and aiohttp's cache of URLs. What a tuple holds is still counted.
_BOUNDED = {"tuple", "_Sample", "ConfState", "URL"}


@contextmanager
def no_cycles():
    """Run a block with the collector off. Fail if it leaves objects that only that would free."""
    # Freeing an earlier test's TLS connection makes its context garbage, for the next collection.
    while gc.collect():
        pass
    gc.disable()
    try:
        yield
    finally:
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        gc.set_debug(0)
        cycles = Counter(_cycles(gc.garbage))
        gc.garbage.clear()
        gc.enable()
        assert not cycles, "\n".join(f"{count} times {path}" for path, count in cycles.items())


def assert_nothing_is_left(action, repetitions=6):
    """Fail if ``action`` leaves a cycle, or any type gains an object with each repetition."""
    action()  # for imports and caches
    with no_cycles():
        action()  # fails sooner than the count below
    with no_cycles():
        action()  # the collector has stopped tracking some objects, which this tracks again
        # A pool may still start a thread, but a leak shows both times.
        growth = _growth(action, repetitions) and _growth(action, repetitions)
        assert not growth, f"after {repetitions} repetitions, these are new: {growth}"


def _growth(action, repetitions):
    before = live_objects()
    for _ in range(repetitions):
        action()

    def growth():
        return {kind: n for kind, n in (live_objects() - before).items() if n >= repetitions}

    with suppress(WaitError):  # timers and background writes outlive their calls for a moment
        until_sync(lambda: not growth(), 10, interval_seconds=0.1)
        return {}
    return growth()


def live_objects():
    return Counter([name for each in gc.get_objects() if (name := _name(each)) not in _BOUNDED])


def _name(value):
    if type(value) is FrameType:
        return f"frame of {value.f_code.co_qualname}"
    return (value if type(value) in (FunctionType, MethodType) else type(value)).__qualname__


def _cycles(garbage):
    """Describe cycles in ``garbage`` that share no object."""
    left = {id(each): each for each in garbage}
    edges = {key: set(map(id, gc.get_referents(each))) for key, each in left.items()}
    while leaves := [key for key in left if left.keys().isdisjoint(edges[key])]:
        for key in leaves:
            del left[key]
    for start in list(left):
        paths, seen = deque([(start,)] if start in left else []), set()
        while paths:
            path = paths.popleft()
            following = edges[path[-1]]
            if start in following:
                yield " -> ".join(_name(left.pop(each)) for each in path)
                break
            paths += [(*path, each) for each in following - seen if each in left]
            seen |= following
        left.pop(start, None)
