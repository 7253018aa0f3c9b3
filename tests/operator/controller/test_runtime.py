"""The whole operator, including kopf, with slow calls and late events."""

from collections.abc import AsyncIterator

import pytest
from aiohttp import web

from raftkv_operator.controller import runtime
from raftkv_operator.controller.metrics import Metrics
from raftkv_operator.kube.lease import LEASE_NAME
from raftkv_operator.model.objects import JsonObject, is_controlled_by
from tests.operator.controller.support import create, operating
from tests.operator.fake_kubernetes import RefusedError
from tests.operator.slow_api import SlowApi, slow_api
from tests.support.waiting import until


@pytest.fixture
async def api() -> AsyncIterator[SlowApi]:
    async with slow_api() as result:
        yield result


def is_handled(api: SlowApi, cluster: JsonObject) -> bool:
    pods = api.kubernetes.get("statefulsets", cluster["metadata"]["name"])
    return pods is not None and is_controlled_by(pods, cluster["metadata"]["uid"])


def creates_pods_of_demo(request: web.Request) -> bool:
    return request.method == "PATCH" and request.path.endswith("/statefulsets/demo")


async def hold_a_write(api: SlowApi) -> JsonObject:
    """Create the cluster `demo`, and wait until its StatefulSet is being written."""
    api.is_slow = lambda request: creates_pods_of_demo(request) and not api.held
    cluster = create(api)
    await until(lambda: api.held, 20)
    return cluster


async def skip_while_renewing(api: SlowApi, seconds: int) -> None:
    def renewals() -> int:
        return api.kubernetes.requests.count(f"PUT leases/{LEASE_NAME}")

    for _ in range(seconds // 3):
        before = renewals()
        await api.skip(3)
        await until(lambda: renewals() > before, 20)  # noqa: B023 - called in this iteration
        await api.skip(0)


@pytest.mark.parametrize("plural", ["raftkvclusters", "pods"])
async def test_slow_list_is_awaited(api: SlowApi, plural: str) -> None:
    api.is_slow = lambda request: request.path.endswith(plural) and "watch" not in request.query
    cluster = create(api)
    async with operating(api):
        await until(lambda: api.held, 20)
        await api.skip(59)
        api.held[0].release()
        await until(
            lambda: is_handled(api, cluster) or api.held[0].is_abandoned or api.held[1:], 20
        )
        assert is_handled(api, cluster)


async def test_slow_write_holds_up_neither_other_clusters_nor_the_lease(api: SlowApi) -> None:
    async with operating(api):
        slow = await hold_a_write(api)
        other = create(api, "other")
        await until(lambda: is_handled(api, other), 20)
        await skip_while_renewing(api, 54)
        assert not api.held[0].is_abandoned
        api.held[0].release()
        await until(lambda: is_handled(api, slow), 20)


async def test_write_is_abandoned_when_the_lease_is_lost(api: SlowApi) -> None:
    async with operating(api):
        cluster = await hold_a_write(api)
        lease = api.kubernetes.get("leases", LEASE_NAME)
        assert lease is not None
        api.kubernetes.put("leases", {**lease, "spec": {**lease["spec"], "holderIdentity": "two"}})
        await api.skip(3)
        await until(lambda: api.held[0].is_abandoned, 20)
        assert not is_handled(api, cluster)
        api.kubernetes.remove("leases", LEASE_NAME)
        await api.skip(3)
        await until(lambda: is_handled(api, cluster), 20)


async def test_write_is_abandoned_before_the_lease_is_released(api: SlowApi) -> None:
    was_abandoned: list[bool] = []

    def watch_release(request: web.Request) -> bool:
        if request.method == "PUT" and "/leases/" in request.path:
            was_abandoned.append(api.held[0].is_abandoned)
        return False

    async with operating(api):
        await hold_a_write(api)
        api.is_slow = watch_release
    lease = api.kubernetes.get("leases", LEASE_NAME)
    assert lease is not None
    assert (lease["spec"]["holderIdentity"], was_abandoned[-1]) == ("", True)


async def test_late_events_of_a_deleted_cluster_spare_its_successor(api: SlowApi) -> None:
    kubernetes = api.kubernetes
    async with operating(api):
        old = await hold_a_write(api)
        del kubernetes.objects["raftkvclusters", "default", "demo"]  # its event comes later
        for (plural, _, name), item in list(kubernetes.objects.items()):
            if is_controlled_by(item, old["metadata"]["uid"]):
                kubernetes.remove(plural, name)
        new = create(api)
        await until(lambda: api.held[0].is_abandoned, 20)
        for change in ("MODIFIED", "DELETED"):
            kubernetes._version += 1
            kubernetes._notify("raftkvclusters", change, old)
        other = create(api, "other")
        await until(lambda: is_handled(api, other), 20)  # so the late events have arrived
        await until(lambda: is_handled(api, new), 20)
        kubernetes.remove("statefulsets", "demo")
        await until(lambda: is_handled(api, new), 20)


# ---- what the alerts rely on ----------------------------------------------------------------

DEMO = {"namespace": "default", "name": "demo"}


@pytest.fixture
def gauge(monkeypatch):
    metrics = Metrics()
    monkeypatch.setattr(runtime, "Metrics", lambda: metrics)
    return lambda name, /, **labels: metrics.registry.get_sample_value(
        f"raftkv_operator_{name}", labels
    )


async def test_view_without_any_cluster_is_current(api: SlowApi, gauge) -> None:
    async with operating(api):
        await until(lambda: gauge("view_current"), 20)
        assert gauge("standby") == 0


@pytest.mark.parametrize("plural", ["raftkvclusters", "pods", "leases"])
async def test_view_is_not_current_while_a_read_is_refused(api: SlowApi, gauge, plural) -> None:
    paths = []
    api.is_slow = lambda request: paths.append(request.path)
    api.kubernetes.rejections[f"GET {plural}"] = RefusedError(403, "Forbidden", "forbidden")
    create(api)
    async with operating(api):
        await until(lambda: sum(plural in path for path in paths) > 1, 20)
        assert (gauge("view_current"), gauge("standby")) == (0, 0)
        api.kubernetes.rejections.clear()
        await api.skip(3)
        await until(lambda: gauge("view_current"), 20)
        assert gauge("cluster_replicas", **DEMO) == 3


async def test_operator_that_becomes_a_standby_stops_reporting(api: SlowApi, gauge) -> None:
    create(api)
    async with operating(api):
        await until(lambda: gauge("cluster_ready", **DEMO) == 0, 20)
        lease = api.kubernetes.get("leases", LEASE_NAME)
        other = {"holderIdentity": "two", "leaseDurationSeconds": 3600}
        api.kubernetes.put("leases", {**lease, "spec": other})
        await api.skip(3)
        await until(lambda: gauge("cluster_ready", **DEMO) is None, 20)
        assert (gauge("view_current"), gauge("standby")) == (0, 1)


async def test_cluster_with_an_invalid_spec_does_not_look_deleted(api: SlowApi, gauge) -> None:
    create(api)["spec"].update(replicas=5, paused="perhaps")
    async with operating(api):
        await until(lambda: gauge("cluster_condition", **DEMO, type="Degraded"), 20)
        assert gauge("cluster_replicas", **DEMO) == 5


async def test_deletion_is_reported_until_the_cluster_returns(api: SlowApi, gauge) -> None:
    create(api)
    async with operating(api):
        await until(lambda: gauge("cluster_replicas", **DEMO), 20)
        api.kubernetes.remove("raftkvclusters", "demo")
        await until(lambda: gauge("cluster_deleted", **DEMO), 20)
        assert gauge("cluster_replicas", **DEMO) is None
        create(api)
        await until(lambda: gauge("cluster_replicas", **DEMO), 20)
        assert gauge("cluster_deleted", **DEMO) is None
