"""Tracking of pod routing from EndpointSlices."""

from typing import Any

import pytest

from raftkv_operator.kube.clusters import ClusterKey
from raftkv_operator.kube.endpoints import Endpoints, Routing, routed_to
from raftkv_operator.model import names
from raftkv_operator.model.objects import JsonObject

KEY = ClusterKey("default", "demo")


def slice_of(service: str, *endpoints: JsonObject) -> JsonObject:
    labels = {**names.labels("demo"), names.LABEL_SERVICE: service}
    return {"metadata": {"name": f"{service}-x", "labels": labels}, "endpoints": list(endpoints)}


def endpoint(uid: str | None, ip: str, ready: bool | None = True) -> JsonObject:
    conditions = {} if ready is None else {"ready": ready}
    target = {} if uid is None else {"targetRef": {"kind": "Pod", "uid": uid}}
    return {"addresses": [ip], "conditions": conditions, **target}


def pod(uid: str, *ips: str) -> JsonObject:
    status: dict[str, Any] = {"podIP": ips[0], "podIPs": [{"ip": ip} for ip in ips]} if ips else {}
    return {"metadata": {"uid": uid}, "status": status}


class Clock:
    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


@pytest.mark.parametrize(
    ("slices", "expected"),
    [
        ([], set()),
        ([{"metadata": {"labels": {names.LABEL_SERVICE: "demo"}}, "endpoints": None}], set()),
        ([slice_of("demo", endpoint("a", "10.0.0.1"))], {"a", "10.0.0.1"}),
        ([slice_of("demo", endpoint("a", "10.0.0.1", ready=False))], set()),
        ([slice_of("demo", endpoint("a", "10.0.0.1", ready=None))], {"a", "10.0.0.1"}),
        ([slice_of("demo", endpoint(None, "10.0.0.1"))], {"10.0.0.1"}),
        ([slice_of("demo-peers", endpoint("a", "10.0.0.1"))], set()),
        ([slice_of("other", endpoint("a", "10.0.0.1"))], set()),
        (
            [
                slice_of("demo", endpoint("a", "10.0.0.1", ready=False)),
                slice_of("demo", endpoint("a", "fd00::1")),
            ],
            {"a", "fd00::1"},
        ),
    ],
)
def test_pod_is_routed_if_any_client_slice_lists_it_as_ready(
    slices: list[JsonObject], expected: set[str]
) -> None:
    assert routed_to("demo", slices) == expected


def test_duration_starts_when_the_change_is_observed() -> None:
    clock = Clock()
    endpoints = Endpoints(clock)
    routed = [slice_of("demo", endpoint("a", "10.0.0.1"))]
    assert endpoints.update(KEY, [pod("a", "10.0.0.1")], []) == {"a": Routing(False, 0.0)}
    clock.now += 5
    assert endpoints.update(KEY, [pod("a", "10.0.0.1")], routed) == {"a": Routing(True, 0.0)}
    clock.now += 2
    assert endpoints.update(KEY, [pod("a", "10.0.0.1")], routed) == {"a": Routing(True, 2.0)}
    clock.now += 2
    assert endpoints.update(KEY, [pod("a", "10.0.0.1")], routed) == {"a": Routing(True, 4.0)}
    assert endpoints.update(KEY, [pod("a", "10.0.0.1")], []) == {"a": Routing(False, 0.0)}


def test_recreated_pod_starts_a_new_duration() -> None:
    clock = Clock()
    endpoints = Endpoints(clock)
    endpoints.update(KEY, [pod("a", "10.0.0.1")], [slice_of("demo", endpoint("a", "10.0.0.1"))])
    clock.now += 60
    seen = endpoints.update(
        KEY, [pod("b", "10.0.0.9")], [slice_of("demo", endpoint("b", "10.0.0.9"))]
    )
    assert seen == {"b": Routing(True, 0.0)}


def test_address_of_a_pod_counts_in_every_family() -> None:
    endpoints = Endpoints(Clock())
    slices = [slice_of("demo", endpoint(None, "fd00::1"))]
    seen = endpoints.update(KEY, [pod("a", "10.0.0.1", "fd00::1"), pod("b")], slices)
    assert seen == {"a": Routing(True, 0.0), "b": Routing(False, 0.0)}


def test_restarted_operator_starts_counting_again() -> None:
    clock = Clock()
    routed = [slice_of("demo", endpoint("a", "10.0.0.1"))]
    first = Endpoints(clock)
    first.update(KEY, [pod("a", "10.0.0.1")], routed)
    clock.now += 60
    assert first.update(KEY, [pod("a", "10.0.0.1")], routed) == {"a": Routing(True, 60.0)}
    assert Endpoints(clock).update(KEY, [pod("a", "10.0.0.1")], routed) == {"a": Routing(True, 0.0)}


def test_deleted_cluster_is_discarded() -> None:
    clock = Clock()
    endpoints = Endpoints(clock)
    endpoints.update(KEY, [pod("a", "10.0.0.1")], [])
    clock.now += 60
    endpoints.discard(KEY)
    endpoints.discard(KEY)
    assert endpoints.update(KEY, [pod("a", "10.0.0.1")], []) == {"a": Routing(False, 0.0)}
