"""The delays between attempts that restart a pod, and may fail for a reason that passes.

They are 1, 2, 4 and more minutes. The last attempt comes after almost three days.
"""

from raftkv_operator.model.objects import seconds_of, time_text
from raftkv_operator.model.status import Attempts

ATTEMPTS_MAX = 12
_FIRST_DELAY_SECONDS = 60.0


def after(count: int, now_seconds: float) -> Attempts:
    """Schedule the attempt that follows ``count`` earlier ones."""
    if count >= ATTEMPTS_MAX:
        return Attempts(count=count)
    return Attempts(count=count, next_at=time_text(now_seconds + _FIRST_DELAY_SECONDS * 2**count))


def is_due(attempts: Attempts | None, now_seconds: float) -> bool:
    next_at = None if attempts is None else attempts.next_at
    return next_at is not None and now_seconds >= seconds_of(next_at)
