"""The asyncio client, composed of one mixin per API resource."""

from raftkv.client.backup import BackupCalls
from raftkv.client.batch import BatchCalls
from raftkv.client.cluster import ClusterCalls
from raftkv.client.elections import ElectionCalls
from raftkv.client.locks.semaphores import SemaphoreCalls
from raftkv.client.settings import SettingsCalls


class Client(
    SettingsCalls,
    BatchCalls,
    ElectionCalls,
    SemaphoreCalls,
    ClusterCalls,
    BackupCalls,
):
    """The asyncio client: ``async with Client("http://127.0.0.1:7400") as client``.

    It takes the arguments of `SyncClient`. Its methods return the asyncio counterparts of the
    blocking classes, for ``async with`` and ``async for``.

    A client belongs to one event loop, whose tasks can share it. Calls fail over between endpoints
    and are retried for up to ``timeout_seconds``. A retried write is applied only once. Any
    number of calls can be started together: they take turns on a bounded number of connections.

    Lock objects call a subclass's `acquire_lock` and `release_lock`. These can log, delay or refuse
    the request, but cannot change its arguments or its outcome, and must not use `lock` themselves.
    A deadline or a limit on concurrent calls there also applies to waiting for a lock. If
    `acquire_lock` replaces both the name and the owner, the lock object raises `RuntimeError`.

    An election also calls ``lock(name, ttl_seconds=...)``, and skips an override that does not
    accept those arguments. If your `lock` changes the name, the election locks that name, so all of
    its candidates must change it in the same way.
    """
