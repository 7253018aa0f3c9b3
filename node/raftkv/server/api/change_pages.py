"""The loop over the pages of a `ChangesAfter` query."""

import asyncio
from collections.abc import AsyncIterator

from msgspec.structs import replace

from raftkv.kv.changes import Changes, ChangesAfter
from raftkv.node.events import Consistency, Stale
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.api.hub import RETRY_SECONDS
from raftkv.server.driver.driver import Driver, HowToRead
from raftkv.server.problems import Refused, problem_of


async def change_pages(driver: Driver, query: ChangesAfter, until: int) -> AsyncIterator[Changes]:
    """Yield the local store's pages of ``query`` until they cover the whole revision ``until``."""
    while query.revision < until:
        how = HowToRead(Consistency.LOCAL, query.revision)
        result = await driver.ask(driver.read_request(query, how))
        page = result.found if isinstance(result, Stale) else result
        if not isinstance(page, Failure):
            assert isinstance(page, Changes)
            yield page
            query = replace(query, revision=page.revision, resume=page.resume)
        elif page.code is FailureCode.OVERLOADED:
            await asyncio.sleep(RETRY_SECONDS)
        else:
            raise Refused.because(problem_of(page))
