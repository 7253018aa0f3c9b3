"""The watch caches: updates, wake-ups and sync state."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import pytest
from kubernetes.aio.client import Configuration

from raftkv_operator.kube.api_client import ApiClient
from raftkv_operator.kube.rest import Kube
from raftkv_operator.kube.watch import Cache, Caches
from raftkv_operator.model import names
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.resources import CONFIG_MAP, OWNED_KINDS, POD_MONITOR, SERVICE
from tests.operator.world import World
from tests.support.dead_addresses import REFUSED
from tests.support.timing import time_limit


def owned(name: str, cluster: str = "demo") -> JsonObject:
    metadata = {"name": name, "namespace": "default", "labels": names.labels(cluster)}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}


class Woken:
    """Collects wake-ups. `until` waits for a condition to hold after one."""

    def __init__(self) -> None:
        self.seen: list[tuple[str, str]] = []
        self._event = asyncio.Event()

    def __call__(self, namespace: str, cluster: str) -> None:
        self.seen.append((namespace, cluster))
        self._event.set()

    async def until(self, fact: Callable[[], object]) -> None:
        async with asyncio.timeout(time_limit(20)):
            while not fact():
                self._event.clear()
                await self._event.wait()


@asynccontextmanager
async def running(cache: Cache) -> AsyncIterator[asyncio.Task[None]]:
    task = asyncio.create_task(cache.run())
    try:
        yield task
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


async def test_cache_follows_and_wakes_the_cluster_of_the_label(world: World) -> None:
    woken = Woken()
    world.kubernetes.put("configmaps", owned("first"))
    world.kubernetes.put("configmaps", {**owned("x"), "metadata": {
        "name": "x", "namespace": "default"}})  # fmt: skip
    cache = Cache(world.kube, CONFIG_MAP, "default", woken)
    async with running(cache):
        await woken.until(lambda: cache.get("default", "first"))
        world.kubernetes.put("configmaps", owned("second", "other"))
        await woken.until(lambda: cache.get("default", "second"))
        world.kubernetes.remove("configmaps", "first")
        await woken.until(lambda: cache.get("default", "first") is None)
        assert cache.is_current
    assert cache.get("default", "x") is None
    assert [item["metadata"]["name"] for item in cache.of_cluster("default", "other")] == ["second"]
    assert woken.seen == [
        ("default", "demo"),
        ("default", "other"),
        ("default", "demo"),
    ]


async def test_cache_without_its_watch_is_not_current_until_it_lists_again() -> None:
    """Without a server, the cache must keep retrying and never report that it is current."""
    kube = Kube(ApiClient(Configuration(host=REFUSED)))
    tried = asyncio.Event()
    original = kube.list

    async def counted(*args: object, **options: object) -> object:
        tried.set()
        return await original(*args, **options)  # type: ignore[arg-type]

    kube.list = counted  # type: ignore[assignment,method-assign]
    cache = Cache(kube, CONFIG_MAP, None, Woken())
    async with kube, running(cache) as task:
        for _ in range(2):
            tried.clear()
            async with asyncio.timeout(time_limit(20)):
                await tried.wait()
        assert not task.done()
        assert not cache.is_current


async def test_objects_deleted_during_a_watch_outage_wake_their_cluster(world: World) -> None:
    woken = Woken()
    world.kubernetes.put("configmaps", owned("first"))
    cache = Cache(world.kube, CONFIG_MAP, "default", woken)
    await cache.list()
    world.kubernetes.remove("configmaps", "first")
    del woken.seen[:]
    await cache.list()
    assert woken.seen == [("default", "demo")]


async def test_nothing_is_kept_of_an_object_deleted_during_a_watch_outage(world: World) -> None:
    cache = Cache(world.kube, CONFIG_MAP, "default", Woken())
    for name in ("deleted", "kept"):
        cache.put(world.kubernetes.put("configmaps", owned(name)), applied=owned(name))
    world.kubernetes.remove("configmaps", "deleted")
    await cache.list()
    assert list(cache._applied) == [("default", "kept")]


async def test_absent_kind_is_empty_and_is_discovered_on_demand(
    world: World,
) -> None:
    appeared = asyncio.Event()
    cache = Cache(world.kube, POD_MONITOR, "default", Woken(), on_served=appeared.set)
    assert await cache.list() is None
    world.kubernetes.was_asked_for_absent.clear()
    assert cache.is_current
    assert not cache.is_served
    async with running(cache), asyncio.timeout(time_limit(20)):
        await world.kubernetes.was_asked_for_absent.wait()
        world.kubernetes.absent.clear()
        cache.check_kind()
        await appeared.wait()
        assert cache.is_served


async def test_own_write_is_visible_before_its_watch_event(world: World) -> None:
    cache = Cache(world.kube, CONFIG_MAP, "default", Woken())
    cache.put(owned("mine"), applied=owned("mine"))
    assert cache.get("default", "mine") is not None


@pytest.mark.parametrize("change", ["modified", "deleted", "recreated"])
async def test_slow_response_does_not_replace_a_later_event(world: World, change: str) -> None:
    woken = Woken()
    cache = Cache(world.kube, CONFIG_MAP, "default", woken)
    async with running(cache):
        response = world.kubernetes.put("configmaps", owned("mine"))
        if change != "modified":
            world.kubernetes.remove("configmaps", "mine")
        if change != "deleted":
            world.kubernetes.put("configmaps", response if change == "modified" else owned("mine"))
        world.kubernetes.put("configmaps", owned("last"))
        await woken.until(lambda: cache.get("default", "last"))
    before = cache.get("default", "mine")
    cache.put(response, applied=owned("mine"))
    assert cache.get("default", "mine") == before
    assert (cache.last_applied("default", "mine") is not None) is (change == "modified")


async def test_late_events_of_a_deleted_object_spare_its_successor(world: World) -> None:
    woken = Woken()
    old = world.kubernetes.put("configmaps", owned("mine"))
    cache = Cache(world.kube, CONFIG_MAP, "default", woken)
    async with running(cache):
        await woken.until(lambda: cache.is_current)
        world.kubernetes.put("configmaps", old)
        world.kubernetes.remove("configmaps", "mine")
        world.kubernetes.put("configmaps", owned("between"))
        new = world.kubernetes.put("configmaps", owned("mine"))
        cache.put(new, applied=owned("mine"))
        await woken.until(lambda: cache.get("default", "between"))
    assert cache.get("default", "mine") == new
    assert cache.last_applied("default", "mine") is not None


async def test_object_recreated_during_a_watch_outage_was_never_applied(world: World) -> None:
    cache = Cache(world.kube, CONFIG_MAP, "default", Woken())
    cache.put(world.kubernetes.put("configmaps", owned("mine")), applied=owned("mine"))
    world.kubernetes.remove("configmaps", "mine")
    world.kubernetes.put("configmaps", owned("mine"))
    await cache.list()
    assert cache.last_applied("default", "mine") is None


async def test_caches_are_found_by_kind_and_by_what_is_watched(world: World) -> None:
    named = Caches(world.kube, OWNED_KINDS, ["a", "b"], Woken())
    assert len(named.all()) == 2 * len(OWNED_KINDS)
    assert named.of("Service", "a") is not named.of("Service", "b")
    assert named.of("Service", "c") is None
    everywhere = Caches(world.kube, [SERVICE], [], Woken())
    assert everywhere.of("Service", "anything") is everywhere.all()[0]
    assert everywhere.of("ConfigMap", "anything") is None
    assert not everywhere.are_current("anything")
    await everywhere.all()[0].list()
    assert everywhere.are_current("anything")


async def test_deleted_namespace_does_not_block_others(world: World) -> None:
    caches = Caches(world.kube, [SERVICE, CONFIG_MAP], ["gone", "here"], Woken())
    for kind in (SERVICE, CONFIG_MAP):
        cache = caches.of(kind.name, "here")
        assert cache is not None
        assert not caches.are_current("here")
        await cache.list()
    assert (caches.are_current("here"), caches.are_current("gone")) == (True, False)


async def test_only_namespaces_with_clusters_are_watched(world: World) -> None:
    woken = Woken()
    caches = Caches(world.kube, [CONFIG_MAP], ["default", "empty"], woken)
    world.kubernetes.put("configmaps", owned("first"))
    task = asyncio.create_task(caches.run())
    caches.follow("default")
    caches.follow("default")  # a second cluster in it
    await woken.until(lambda: caches.are_current("default"))
    assert not caches.are_current("empty")
    world.kubernetes.put("configmaps", owned("second"))
    await woken.until(lambda: len(woken.seen) == 2)
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task
    assert world.api_requests == ["get", "watch"]
