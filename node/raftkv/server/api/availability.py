"""Follows what a listener must do with etcd's clients (`raftkv.server.api.serving`)."""

import asyncio
from collections.abc import Callable
from typing import Final

from raftkv.node.waits import HandlerWait
from raftkv.server.api.service import Service
from raftkv.server.api.serving import EtcdClients

POLL_SECONDS: Final = 0.05
_SERVING_POLL_SECONDS: Final = 0.5  # a member needs seconds to become unhealthy


class AvailabilityMonitor:
    """Polls the node from the listener's first etcd client on, and reports each change."""

    def __init__(self, service: Service, on_change: Callable[[EtcdClients], None]) -> None:
        self._service = service
        self._on_change = on_change
        self._last: EtcdClients | None = None
        self._timer: asyncio.TimerHandle | None = None

    def current(self) -> EtcdClients:
        # Every request to the gateway asks, so the usual answer may be one poll old.
        return EtcdClients.SERVED if self._last is EtcdClients.SERVED else self.poll()

    async def wait(self, seconds: float) -> EtcdClients:
        """Like `current`, after waiting up to ``seconds`` while clients are held."""
        await self._service.until(
            lambda: self.current() is not EtcdClients.HELD, HandlerWait.STARTUP, seconds
        )
        return self.current()

    def poll(self) -> EtcdClients:
        current = self._service.serving().etcd_clients
        if self._timer is None:
            seconds = _SERVING_POLL_SECONDS if current is EtcdClients.SERVED else POLL_SECONDS
            self._timer = asyncio.get_running_loop().call_later(seconds, self._on_timer)
        if current is not self._last:
            self._last = current
            self._on_change(current)
        return current

    def _on_timer(self) -> None:
        self._timer = None
        if not self._service.is_stopping:  # nothing changes any more, and the store is closing
            self.poll()
