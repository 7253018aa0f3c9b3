"""Detects that this member was removed while it was down or cut off.

Such a member never receives the entry that removes it, and would wait for a leader forever. So a
member without a leader asks its peers whether they still list it. A peer that lags may not list a
new member yet, so the result only sends clients elsewhere, and is dropped once there is a leader.
"""

import asyncio
import logging
from typing import Final

from raftkv.server.driver.driver import Driver
from raftkv.server.peers.connection import probe

_LOG: Final = logging.getLogger(__name__)

_POLL_SECONDS: Final = 1.0


class RemovalCheck:
    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._is_unlisted = False

    def is_unlisted(self) -> bool:
        """Return whether this node has no leader, and a member of its cluster does not list it."""
        return self._is_unlisted and self._driver.view.status().leader is None

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            status = self._driver.view.status()
            if status.leader is not None or status.removed:
                self._is_unlisted = False
            elif not self._is_unlisted:
                others = [
                    m for m in self._driver.view.cluster().members if m.id != status.member_id
                ]
                await asyncio.gather(*(self._ask(member.peer_url) for member in others))

    async def _ask(self, address: str) -> None:
        own = self._driver.view.identity
        assert own is not None, "a node that has members has recovered"
        try:
            reply = await probe(address, own.member_id, self._driver.transport.tls)
        except OSError, ValueError:
            return
        if reply.cluster_id == own.cluster_id and reply.lists_sender is False:
            self._is_unlisted = True
            _LOG.warning(
                "%s does not list this member, so it has probably been removed from the cluster; "
                "etcd clients are sent elsewhere",
                reply.name,
            )
