"""Keeping a key attached to a lease, for registrations and elections."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from raftkv.client.errors import ClientError, LeaseLostError, NotFoundError
from raftkv.client.model import NO_LEASE, Item, Written
from raftkv.client.watch import WatchCalls

#: The pause before a registration or a campaign starts over.
RESTART_SECONDS: Final = 0.5


class KeptKey(NamedTuple):
    key: bytes
    value: bytes
    lease: str

    def is_stored_as(self, item: Item | None) -> bool:
        return item is not None and (item.lease, item.value) == (self.lease, self.value)


async def keep_key(
    calls: WatchCalls,
    kept: KeptKey,
    write: Callable[[KeptKey], Awaitable[Written]],
    on_status: Callable[[bool | ClientError], None],
    on_overwritten: Callable[[], None] = lambda: None,
) -> None:
    """Call ``write``, and call it again whenever the key is deleted or modified.

    ``on_status`` receives whether the key is in place, and the errors that are being retried.

    Raises:
        LeaseLostError: the lease is gone. Its end deletes the key, so this is noticed immediately.
    """
    while True:
        try:
            written = await write(kept)
            on_status(True)
            async with calls.watch(key=kept.key, from_revision=written.revision) as watch:
                async for event in watch:
                    item = event.item
                    on_status(kept.is_stored_as(item))
                    if item is None:
                        break
                    # Overwriting a key of another lease would start an endless contest.
                    if item.lease in (NO_LEASE, kept.lease) and not kept.is_stored_as(item):
                        on_overwritten()
                        break
        except NotFoundError as error:
            raise LeaseLostError(f"the lease has expired or was revoked: {error}") from None
        except ClientError as error:
            on_status(error)
            await asyncio.sleep(RESTART_SECONDS)
