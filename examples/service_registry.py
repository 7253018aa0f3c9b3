"""A service registry: running instances are listed, and dead ones expire.

A dead instance stays listed for up to ten seconds, and a live one is dropped if it is cut off from
the cluster for longer. Callers should therefore fail over to another instance.
"""

import logging
import time
from collections.abc import Callable

from raftkv.client import ClientError, SyncClient

TTL_SECONDS = 10.0


def register(
    client: SyncClient, service: str, address: str, is_running: Callable[[], bool]
) -> None:
    """Keep ``address`` registered while ``is_running()``. Call this in a separate thread."""
    while is_running():
        try:
            with client.lease(TTL_SECONDS) as lease:
                client.put(f"services/{service}/{address}", "", lease=lease.id)
                while is_running() and not lease.lost.wait(1):
                    pass
        except ClientError as error:  # a lost lease or an outage
            logging.getLogger(__name__).warning("registering again: %s", error)
            time.sleep(1)


def instances(client: SyncClient, service: str) -> list[str]:
    """Return the registered addresses. Use `client.cache` to avoid a request per lookup."""
    prefix = f"services/{service}/"
    return [item.key.decode().removeprefix(prefix) for item in client.range(prefix)]
