"""The loop over the pages of a `ChangesAfter` query."""

from collections.abc import AsyncIterator, Awaitable, Callable

from msgspec.structs import replace

from raftkv.kv.changes import Changes, ChangesAfter


async def change_pages(
    read: Callable[[ChangesAfter], Awaitable[Changes]], query: ChangesAfter, until: int
) -> AsyncIterator[Changes]:
    """Yield the pages of ``query`` until they cover the whole revision ``until``."""
    while query.revision < until:
        page = await read(query)
        yield page
        query = replace(query, revision=page.revision, resume=page.resume)
