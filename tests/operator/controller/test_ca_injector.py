"""The whole operator keeps `ca.crt` current in the ConfigMaps that ask for a cluster's CA."""

import gc
import tracemalloc
from collections.abc import AsyncIterator

import pytest

from raftkv_operator.kube.lease import LEASE_NAME
from raftkv_operator.model import names
from raftkv_operator.model.objects import JsonObject
from tests.operator.controller.support import create, operating
from tests.operator.fake_kubernetes import RefusedError
from tests.operator.slow_api import SlowApi, slow_api
from tests.support.waiting import until

TLS = {"mode": "Required"}


@pytest.fixture
async def api() -> AsyncIterator[SlowApi]:
    async with slow_api() as result:
        yield result


def ask(api: SlowApi, name="trust", source="default/demo", *, label="true", **fields) -> JsonObject:
    """Create or replace a ConfigMap in the namespace `web`."""
    metadata = {"name": name, "namespace": "web", "labels": {"raftkv.io/inject-ca": label}}
    if source is not None:
        metadata["annotations"] = {"raftkv.io/ca-from": source}
    if live := api.kubernetes.get("configmaps", name, "web"):
        metadata["uid"] = live["metadata"]["uid"]
    item = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, **fields}
    return api.kubernetes.put("configmaps", item)


def ca_in(api: SlowApi, name="trust", namespace="web") -> str | None:
    item = api.kubernetes.get("configmaps", name, namespace) or {}
    return item.get("data", {}).get("ca.crt")


def events(api: SlowApi, reason: str | None = None) -> list[JsonObject]:
    return [
        event
        for event in api.kubernetes.of("events")
        if event["involvedObject"]["kind"] == "ConfigMap" and reason in (None, event["reason"])
    ]


def patches(api: SlowApi, name="trust") -> int:
    return api.kubernetes.requests.count(f"PATCH configmaps/{name}")


async def copied(api: SlowApi, name="trust", cluster="demo") -> str:
    """Wait until the ConfigMap holds the cluster's CA, and return that."""
    return await until(
        lambda: ca_in(api, name) == ca_in(api, f"{cluster}-ca", "default") and ca_in(api, name), 20
    )


async def caught_up(api: SlowApi) -> None:
    """Wait until the operator has handled a ConfigMap that is newer than all others."""
    name = f"marker-{len(api.kubernetes.history)}"
    ask(api, name)
    await copied(api, name)


async def skip_until(api: SlowApi, condition) -> None:
    """Let retries become due, in steps that are too short to lose the Lease."""

    async def holds():
        await api.skip(0.5)
        return condition()

    await until(holds, 20)


async def test_only_two_keys_of_a_labeled_config_map_are_written(api: SlowApi) -> None:
    create(api, tls=TLS)
    before = ask(api, data={"other": "kept"}, binaryData={"logo": "AA=="})
    ask(api, "declined", label="false")
    async with operating(api):
        ca = await copied(api)
        await caught_up(api)
    after = api.kubernetes.objects["configmaps", "web", "trust"]
    for item in (before, after):
        del item["metadata"]["resourceVersion"], item["metadata"]["generation"]
    assert ca.startswith("-----BEGIN CERTIFICATE-----")
    written = {"ca.crt": ca, "endpoints": "https://demo.default.svc:7400"}
    assert after == {**before, "data": {"other": "kept", **written}}
    assert (patches(api), patches(api, "declined")) == (1, 0)


async def test_copy_waits_for_its_cluster_outlives_it_and_follows_the_next(api: SlowApi) -> None:
    async with operating(api):
        ask(api)
        (event,) = await until(lambda: events(api, "WaitingForCa"), 20)
        assert "default/demo" in event["message"]
        assert patches(api) == 0

        create(api, tls=TLS)
        first = await copied(api)
        api.kubernetes.remove("raftkvclusters", "demo")
        await until(lambda: len(events(api, "WaitingForCa")) == 2, 20)
        assert ca_in(api) == first

        create(api, tls=TLS)
        assert await copied(api) != first
    assert patches(api) == 2


async def test_copy_gets_a_second_ca_long_before_the_members_use_it(api: SlowApi) -> None:
    create(api, tls=TLS)
    create(api, "other", tls=TLS)
    ask(api)
    async with operating(api):
        old = await copied(api)
        await until(lambda: ca_in(api, "other-ca", "default"), 20)
        # There are no members here, so record what the first step of a rotation would.
        cluster, other = api.kubernetes.of("raftkvclusters")
        cluster["status"]["tls"]["authorities"] += other["status"]["tls"]["authorities"]
        api.kubernetes.put("raftkvclusters", cluster)
        await until(lambda: ca_in(api) == old + ca_in(api, "other-ca", "default"), 20)


async def test_restarted_operator_writes_only_what_is_outdated(api: SlowApi) -> None:
    create(api, tls=TLS)
    ask(api)
    async with operating(api):
        await copied(api)
    ask(api, "outdated", data={"ca.crt": "old"})
    known = events(api)
    # A cluster that the operator has not listed yet must not be reported as missing.
    api.is_slow = lambda request: request.path.endswith("/raftkvclusters") and not api.held
    async with operating(api):
        ask(api, "malformed", "demo")
        await until(lambda: api.held and events(api, "InvalidCaSource"), 20)
        api.held[0].release()
        await copied(api, "outdated")
        await caught_up(api)
    assert patches(api) == 1
    assert events(api, "WaitingForCa") == known


@pytest.mark.parametrize("fields", [{}, {"data": {"ca.crt": "edited"}}])
async def test_key_returns_if_it_is_removed_or_edited(api: SlowApi, fields) -> None:
    create(api, tls=TLS)
    ask(api)
    async with operating(api):
        await copied(api)
        ask(api, **fields)
        await copied(api)


async def test_copy_follows_its_annotation(api: SlowApi) -> None:
    create(api, tls=TLS)
    create(api, "other", tls=TLS)
    ask(api)
    async with operating(api):
        ask(api, source="default/other", data={"ca.crt": await copied(api)})
        await copied(api, cluster="other")


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_request_that_is_withdrawn_during_a_write_is_left_alone(
    api: SlowApi, is_deleted: bool
) -> None:
    api.is_slow = lambda request: request.path.endswith("/trust")
    create(api, tls=TLS)
    ask(api)
    async with operating(api):
        await until(lambda: api.held, 20)
        if is_deleted:
            api.kubernetes.remove("configmaps", "trust", "web")
        else:
            ask(api, label="false")
        api.held[0].release()
        await caught_up(api)
    assert (ca_in(api), events(api, "CaNotUpdated")) == (None, [])
    assert (api.kubernetes.get("configmaps", "trust", "web") is None) == is_deleted


# ---- sources that are refused ---------------------------------------------------------------


async def test_malformed_annotation_gets_an_event(api: SlowApi) -> None:
    sources = [None, "", "demo", "/demo", "default/", "a/b/c", "Default/demo", "default/demo\n"]
    sources += ["default/..", "default/demo?watch", "x" * 5000]
    create(api, tls=TLS)
    asked = [ask(api, f"bad-{number:02}", source) for number, source in enumerate(sources)]
    async with operating(api):
        await until(lambda: len(events(api)) == len(sources), 20)
        for item, event in zip(asked, events(api), strict=True):
            name, uid = item["metadata"]["name"], item["metadata"]["uid"]
            subject = {"apiVersion": "v1", "kind": "ConfigMap", "namespace": "web"}
            assert event["involvedObject"] == {**subject, "name": name, "uid": uid}
            assert (event["type"], event["reason"]) == ("Warning", "InvalidCaSource")
            assert "raftkv.io/ca-from must be NAMESPACE/NAME" in event["message"]
            assert patches(api, name) == 0
        ask(api, "bad-00")
        await copied(api, "bad-00")


async def test_config_map_of_the_largest_size_stops_no_watch(api: SlowApi) -> None:
    data = {"file": "\0" * 1_000_000}  # each takes six bytes of JSON
    create(api, tls=TLS)
    async with operating(api):
        await caught_up(api)
        ask(api, data=data)
        await copied(api)
        await caught_up(api)
    assert api.kubernetes.objects["configmaps", "web", "trust"]["data"]["file"] == data["file"]


@pytest.mark.parametrize("is_listed", [False, True], ids=["watched", "listed"])
async def test_operator_keeps_no_content_of_a_config_map(api: SlowApi, is_listed: bool) -> None:
    text, count = "x" * 200_000, 30  # the fake server shares this one string

    def ask_with_large_fields() -> None:
        for number in range(count):
            data = {"file": text, "ca.crt": text}
            ask(api, f"large-{number}", text, data=data, binaryData={"logo": text})

    create(api, tls=TLS)
    tracemalloc.start()
    try:
        if is_listed:
            ask_with_large_fields()
        async with operating(api):
            await caught_up(api)
            if not is_listed:
                ask_with_large_fields()
            await until(lambda: len(events(api, "InvalidCaSource")) == count, 20)
            await caught_up(api)
            gc.collect()
            copies = [x for x in tracemalloc.take_snapshot().traces if x.size >= len(text)]
    finally:
        tracemalloc.stop()
    assert len(copies) < count / 2


async def test_event_about_a_config_map_with_the_longest_name_is_valid(api: SlowApi) -> None:
    ask(api, "a" + ".b" * 126, "demo")
    ask(api, "aa" + ".b" * 125, "demo")
    async with operating(api):
        await until(lambda: len(events(api)) == 2, 20)
    for event in events(api):
        assert len(event["metadata"]["name"]) <= 253
        assert ".." not in event["metadata"]["name"]


async def test_only_watched_namespaces_take_part(api: SlowApi) -> None:
    create(api, tls=TLS)
    item = ask(api)
    item = {**item, "metadata": {**item["metadata"], "namespace": "unwatched", "uid": "u"}}
    api.kubernetes.put("configmaps", item)
    ask(api, "far", "unwatched/demo")
    async with operating(api, namespaces=("default", "web")):
        await copied(api)
        (event,) = await until(lambda: events(api, "InvalidCaSource"), 20)
    assert "does not watch the namespace unwatched" in event["message"]
    assert ca_in(api, namespace="unwatched") is None


@pytest.mark.parametrize("owner", [None, "a predecessor", "the cluster"])
async def test_foreign_or_empty_config_map_is_no_source(api: SlowApi, owner) -> None:
    uid = create(api, paused=True)["metadata"]["uid"]
    metadata = {"name": "demo-ca", "namespace": "default", "labels": names.labels("demo")}
    data = {"ca.crt": "not the cluster's"}
    if owner == "a predecessor":
        metadata["ownerReferences"] = [names.owner_reference("demo", "another")]
    elif owner == "the cluster":
        metadata["ownerReferences"], data = [names.owner_reference("demo", uid)], {"ca.crt": ""}
    api.kubernetes.put("configmaps", {"kind": "ConfigMap", "metadata": metadata, "data": data})
    ask(api, data={"ca.crt": "last"})
    async with operating(api):
        await until(lambda: events(api, "WaitingForCa"), 20)
    assert ca_in(api) == "last"


# ---- ConfigMaps that cannot be updated ------------------------------------------------------


async def test_config_map_of_a_cluster_is_not_overwritten(api: SlowApi) -> None:
    create(api, tls=TLS)
    item = ask(api, "other-ca", data={"ca.crt": "its own"})
    item["metadata"]["ownerReferences"] = [names.owner_reference("other", "u")]
    async with operating(api):
        (event,) = await until(lambda: events(api, "CaNotUpdated"), 20)
    assert "belongs to the cluster other" in event["message"]
    assert ca_in(api, "other-ca") == "its own"


async def test_refused_write_gets_one_event_and_is_retried(api: SlowApi) -> None:
    def refuse(text: str) -> None:
        api.kubernetes.rejections["PATCH configmaps/trust"] = RefusedError(422, "Invalid", text)

    refuse("field is immutable when `immutable` is set")
    create(api, tls=TLS)
    ask(api)
    async with operating(api):
        (event,) = await until(lambda: events(api, "CaNotUpdated"), 20)
        assert event["type"] == "Warning"
        assert "field is immutable" in event["message"]
        await caught_up(api)

        refuse("a message that differs in each attempt")
        await skip_until(api, lambda: patches(api) >= 4)
        assert events(api, "CaNotUpdated") == [event]

        api.kubernetes.remove("events", event["metadata"]["name"], "web")  # it expires
        await skip_until(api, lambda: events(api, "CaNotUpdated"))

        api.kubernetes.rejections.clear()
        await skip_until(api, lambda: ca_in(api))


async def test_hanging_write_holds_up_neither_other_copies_nor_passes(api: SlowApi) -> None:
    api.is_slow = lambda request: request.path.endswith("/trust")
    create(api, tls=TLS)
    ask(api)
    async with operating(api):
        await until(lambda: api.held, 20)
        await caught_up(api)
        api.kubernetes.remove("configmaps", "demo-ca")
        await until(lambda: ca_in(api, "demo-ca", "default"), 20)
        assert [held.is_abandoned for held in api.held] == [False]
    await until(lambda: api.held[0].is_abandoned, 20)


async def test_hanging_list_of_an_application_namespace_holds_up_no_pass(api: SlowApi) -> None:
    api.is_slow = lambda request: request.path.endswith("/web/configmaps")
    create(api, tls=TLS)
    async with operating(api, namespaces=("default", "web")):
        await until(lambda: api.held and api.kubernetes.get("statefulsets", "demo"), 20)


async def test_operator_without_the_lease_abandons_its_write(api: SlowApi) -> None:
    api.is_slow = lambda request: request.path.endswith("/trust") and not api.held
    create(api, tls=TLS)
    ask(api)
    async with operating(api):
        await until(lambda: api.held, 20)
        lease = api.kubernetes.objects["leases", "default", LEASE_NAME]
        other = {"holderIdentity": "two", "leaseDurationSeconds": 3600}
        api.kubernetes.put("leases", {**lease, "spec": other})
        await skip_until(api, lambda: api.held[0].is_abandoned)
        abandoned_at = api.skipped_seconds
        await skip_until(api, lambda: api.skipped_seconds > abandoned_at + 5)
        assert patches(api) == 0
        api.kubernetes.remove("leases", LEASE_NAME)
        await skip_until(api, lambda: ca_in(api))
