"""Specs and changes that are rejected without affecting the cluster."""

import json

from raftkv_operator.model.objects import quantity
from tests.e2e.kubectl import CommandError, E2EError, JsonObject
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.steps import pod_uids, wait_changed
from tests.e2e.suite import Suite

_LONG_NAME = "a" * 41


def broken_resources(suite: Suite) -> None:
    """Invalid specs are rejected with a clear message."""
    suite.need_operator()
    refused: tuple[tuple[str, JsonObject, str], ...] = (
        ("many", {"replicas": 10}, "replicas must be between 0 (hibernate) and 9"),
        ("negative", {"replicas": -1}, "replicas must be between 0 (hibernate) and 9"),
        (
            "hasty",
            {"raft": {"heartbeatIntervalMs": 100, "electionTimeoutMs": 250}},
            "raft.electionTimeoutMs must be at least 3 times raft.heartbeatIntervalMs",
        ),
        ("my-peers", {}, "the name must not end in '-peers'"),
        (_LONG_NAME, {}, "the name must be a DNS label of at most 40 characters"),
        ("1st", {}, "the name must be a DNS label of at most 40 characters"),
        ("imageless", {"image": ""}, "spec.image"),
        ("odd-size", {"storage": {"size": "much"}}, "spec.storage.size"),
        ("typo", {"service": {"type": "External"}}, "spec.service.type"),
    )
    for name, spec, sentence in refused:
        _expect_refusal(suite, suite.cluster(name).manifest(**spec), sentence)
    made = suite.kubectl.items("raftkvclusters", "-n", suite.cluster("x").namespace)
    broken = {item["metadata"]["name"] for item in made} & {name for name, _, _ in refused}
    if broken:
        raise E2EError(f"refused, but created all the same: {broken}")


def harmless_changes(suite: Suite) -> None:
    """A smaller size and the name of the default class are accepted, and replace nothing."""
    demo = suite.need_demo()
    pods, storage = pod_uids(demo), demo.object()["spec"]["storage"]
    claim = suite.kubectl.get("pvc", "data-demo-0", "-n", demo.namespace)
    smaller = str(int(quantity(storage["size"]) or 0) - 1)  # an earlier scenario may set a quota
    demo.patch_spec(
        storage={"size": smaller, "storageClassName": claim["spec"]["storageClassName"]}
    )
    demo.wait_condition("StorageResize", "True", "LargerThanSpecified", seconds=30)
    wait_changed(demo)
    demo.patch_spec(storage={"size": storage["size"], "storageClassName": None})
    wait_changed(demo)
    if pod_uids(demo) != pods:
        raise E2EError("a change that needs no new volume restarted pods")


def foreign_object(suite: Suite) -> None:
    """A user's Service that has the cluster's name is reported and left alone."""
    suite.need_operator()
    cluster = suite.cluster("taken")
    service: JsonObject = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": cluster.name, "namespace": cluster.namespace},
        "spec": {"selector": {"app": "other"}, "ports": [{"port": 80}]},
    }
    suite.kubectl.apply(service)
    before = suite.kubectl.get("service", cluster.name, "-n", cluster.namespace)
    cluster.apply()
    cluster.wait_condition("Degraded", "True", "NameConflict", seconds=20)
    if cluster.pods():
        raise E2EError("pods were made in spite of the conflict")
    cluster.delete()
    after = suite.kubectl.get("service", cluster.name, "-n", cluster.namespace)
    if after != before:
        raise E2EError("the user's Service was changed")
    suite.kubectl.delete("service", cluster.name, "-n", cluster.namespace)


def _expect_refusal(suite: Suite, manifest: JsonObject, sentence: str) -> None:
    try:
        suite.kubectl("create", "-f", "-", stdin=json.dumps(manifest))
    except CommandError as error:
        if sentence not in error.stderr:
            raise E2EError(f"wanted {sentence!r}, got {error.stderr.strip()!r}") from None
        return
    name = manifest["metadata"]["name"]
    suite.kubectl.delete("raftkvcluster", name, "-n", manifest["metadata"]["namespace"])
    raise E2EError(f"{manifest['spec']} was accepted; wanted {sentence!r}")


DEMO_SCENARIOS = (
    Scenario("harmless-changes", "earlier storage settings are accepted", harmless_changes),
)
LIGHT_SCENARIOS = (
    Scenario("broken-resources", "each refused with a sentence", broken_resources),
    Scenario("foreign-object", "a user's object of that name is left alone", foreign_object),
)
