"""Calls and leader election with an API server that takes as long as Kubernetes allows."""

import asyncio
import time
from collections.abc import AsyncIterator

import pytest

from raftkv_operator.kube.lease import DURATION_SECONDS, LEASE_NAME, Lease
from raftkv_operator.kube.rest import Kube
from raftkv_operator.model.errors import KubeError
from raftkv_operator.resources import CONFIG_MAP
from tests.operator.kube.support import config_map, is_open
from tests.operator.slow_api import SlowApi, slow_api
from tests.support.waiting import until


@pytest.fixture
async def api() -> AsyncIterator[SlowApi]:
    async with slow_api() as result:
        yield result


@pytest.fixture
async def kube(api: SlowApi) -> AsyncIterator[Kube]:
    async with Kube(api.access) as result:
        yield result


async def test_calls_may_take_as_long_as_kubernetes_allows(api: SlowApi, kube: Kube) -> None:
    api.is_slow = lambda _request: True
    calls = asyncio.gather(kube.apply(CONFIG_MAP, config_map()), kube.list(CONFIG_MAP, None))
    await until(lambda: len(api.held) == 2, 20)
    await api.skip(60)
    for request in api.held:
        request.release()
    await calls


async def test_call_without_a_response_ends(api: SlowApi, kube: Kube) -> None:
    api.is_slow = lambda _request: True
    call = asyncio.create_task(kube.list(CONFIG_MAP, None))
    await until(lambda: api.held, 20)
    await api.skip(90)
    with pytest.raises(KubeError, match="Timeout"):
        await call


async def test_slow_calls_do_not_delay_another(api: SlowApi, kube: Kube) -> None:
    api.is_slow = lambda request: request.method == "PATCH"
    slow = asyncio.gather(*(kube.apply(CONFIG_MAP, config_map(f"c{i}")) for i in range(150)))
    await until(lambda: len(api.held) == 150, 20)
    assert (await kube.list(CONFIG_MAP, None))[0] == []
    for request in api.held:
        request.release()
    await slow


def lease(kube: Kube, identity: str = "one") -> Lease:
    return Lease(kube, namespace="default", identity=identity, monotonic=time.monotonic)


async def renew_slowly(api: SlowApi, holder: Lease, seconds: float) -> None:
    """Make one attempt whose write takes ``seconds``, unless the holder gives up before."""
    api.is_slow = lambda request: request.method != "GET"
    api.held.clear()
    attempt = asyncio.create_task(holder._take_or_renew())
    await until(lambda: api.held, 20)
    for _ in range(int(seconds)):
        if not attempt.done():
            await api.skip(1)
    if not attempt.done():
        api.held[0].release()
    await attempt
    api.is_slow = lambda _request: False


def duration_seconds(api: SlowApi) -> int:
    live = api.kubernetes.get("leases", LEASE_NAME)
    assert live is not None
    return int(live["spec"]["leaseDurationSeconds"])


async def test_hung_renewal_is_repeated_before_the_gate_closes(api: SlowApi, kube: Kube) -> None:
    one = lease(kube)
    task = asyncio.create_task(one.run())
    await until(lambda: one.is_open, 20)
    api.is_slow = lambda _request: not api.held
    await api.skip(3)
    await until(lambda: api.held, 20)
    await api.skip(5)
    await until(lambda: api.held[0].is_abandoned and "PUT" in api.kubernetes.requests[-1], 20)
    assert is_open(one)
    task.cancel()
    await asyncio.wait([task])


@pytest.mark.parametrize("seconds", [4, 21, 59])
async def test_lease_is_held_although_every_write_is_slow(
    api: SlowApi, kube: Kube, seconds: int
) -> None:
    one, two = lease(kube), lease(kube, "two")
    for _ in range(6):
        await renew_slowly(api, one, seconds)
    for _ in range(3):
        assert not await two.try_take()
        held_until = one._held_until
        await api.skip(3)
        await renew_slowly(api, one, seconds)
        assert time.monotonic() < held_until, "the gate closed between two renewals"
    for _ in range(2):
        await one._take_or_renew()
    assert duration_seconds(api) == DURATION_SECONDS


async def test_gate_follows_a_shorter_lease_before_it_is_confirmed(
    api: SlowApi, kube: Kube
) -> None:
    """The write may take effect although its response is lost."""
    one = lease(kube)
    for _ in range(5):
        await renew_slowly(api, one, 21)
    await one._take_or_renew()
    assert duration_seconds(api) > 60
    await renew_slowly(api, one, 60)
    await api.skip(DURATION_SECONDS - 6)
    assert not is_open(one)


async def test_hung_release_does_not_delay_the_exit(api: SlowApi, kube: Kube) -> None:
    one = lease(kube)
    await one._take_or_renew()
    api.is_slow = lambda _request: True
    release = asyncio.create_task(one._release())
    await until(lambda: api.held, 20)
    await api.skip(5)
    assert release.done()
    await release
