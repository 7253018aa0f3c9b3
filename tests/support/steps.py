"""Counts the lines of Python that a function executes, as a measure of work without a clock."""

import sys
from collections.abc import Callable


def count_lines(function: Callable[[], object]) -> int:
    count = 0

    def trace(*_arguments):
        nonlocal count
        count += 1
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(previous)
    return count


def assert_linear(prepare: Callable[[int], Callable[[], object]], size: int) -> None:
    """Check the work of what ``prepare`` returns, at ``size`` and at ten times that."""
    prepare(size)()  # so that imports and caches do not count
    small, large = count_lines(prepare(size)), count_lines(prepare(10 * size))
    assert large < 12 * small, f"{small} lines for {size}, but {large} for {10 * size}"
