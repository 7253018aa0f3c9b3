"""Returns the memory that large requests have left behind to the operating system.

glibc keeps freed blocks in its heap, where they still count toward the container's limit. After a
burst of large writes that can be 70 MiB, which the page cache then lacks for the store.
"""

import asyncio
import ctypes
from typing import Final

from raftkv.server.admission.shares import Shares

_TRIM_SECONDS: Final = 1.0


async def trim_after_large_requests(shares: Shares) -> None:
    """Run until canceled. An idle node, or one with only small requests, is never woken."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    while trim is not None:
        await shares.has_worked.wait()
        await asyncio.sleep(_TRIM_SECONDS)
        shares.has_worked.clear()
        await asyncio.to_thread(trim, 0)
