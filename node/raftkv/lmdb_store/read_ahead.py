"""Enables the kernel's read-ahead for the store's memory map, for the duration of a copy.

The map normally has none, because a lookup needs only one page. But a copy reads every page, and
one at a time a cloud volume delivers 4 MB a second. Values are mostly in the order of the file. If
they are not, Linux notices that the pages it read ahead are unused, and stops.
"""

import ctypes
import mmap
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

_MADVISE: Final = ctypes.CDLL(None).madvise
_MADVISE.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)


@contextmanager
def reading_ahead(path: Path) -> Iterator[None]:
    """Read ahead on page faults in this process's map of ``path``, which must stay mapped."""
    maps = _maps_of(path)
    for start, end in maps:
        _MADVISE(start, end - start, mmap.MADV_NORMAL)
    try:
        yield
    finally:
        for start, end in maps:
            _MADVISE(start, end - start, mmap.MADV_RANDOM)


def _maps_of(path: Path) -> list[tuple[int, int]]:
    """Return the address ranges of a mapped file, which LMDB does not reveal. Linux only."""
    found = []
    with suppress(OSError):
        name = b" " + bytes(path.resolve())
        # 7f3a00000000-7f4a00000000 r--s 00000000 07:04 131076    /data/store/env/data.mdb
        for line in Path("/proc/self/maps").read_bytes().splitlines():
            if line.endswith(name):
                start, end = line.split()[0].split(b"-")
                found.append((int(start, 16), int(end, 16)))
    return found
