"""Breaks the reference cycles of stored exceptions.

A traceback holds the local variables of every function that its exception has passed through. If
one of them leads to the task or stream that stores the exception, only the garbage collector can
free them, which a node rarely runs.
"""


def drop_traceback(error: BaseException | None) -> None:
    """Call this once ``error`` has been handled."""
    if error is not None:
        error.__traceback__ = error.__context__ = error.__cause__ = None
