"""How backups and restores report their progress."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

#: Takes the number of further bytes that are done.
Advance = Callable[[int], None]
#: Takes a label and the total size.
Progress = Callable[[str, int | None], AbstractContextManager[Advance]]


def no_progress(_label: str, _total: int | None) -> AbstractContextManager[Advance]:
    """A progress reporter that does nothing."""
    return nullcontext(lambda _: None)
