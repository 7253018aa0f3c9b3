"""The builders against golden files: a diff there is a change of what users get.

``REWRITE=1 pytest tests/operator/resources/test_resources.py`` rewrites them.
"""

import json
import os
from pathlib import Path
from typing import Any

import pytest
import yaml
from msgspec import structs

from raftkv.server.settings import Flags, resolve
from raftkv_operator.model.api import Cluster
from raftkv_operator.model.objects import JsonObject, key_of
from raftkv_operator.model.observed import TokenKeys
from raftkv_operator.resources import (
    Wanted,
    access_config_map,
    claimed_keys,
    config_map,
    desired_objects,
)
from raftkv_operator.resources.stateful_set import build, pod_template, template_hash
from tests.operator.examples import cluster, encrypted, recorded

TESTDATA = Path(__file__).parent / "testdata"

EVERYTHING: dict[str, Any] = {
    "replicas": 5,
    "image": "registry.example/raftkv:1",
    "storage": {"size": "20Gi", "storageClassName": "fast"},
    "resources": {"requests": {"cpu": 1, "memory": "1Gi"}, "limits": {"memory": "2Gi"}},
    "raft": {"heartbeatIntervalMs": 100, "electionTimeoutMs": 1000},
    "service": {"type": "LoadBalancer", "annotations": {"example.com/internal": "true"}},
    "podTemplate": {
        "labels": {"team": "storage", "app.kubernetes.io/name": "mine"},
        "annotations": {"example.com/note": "x"},
        "affinity": {"nodeAffinity": {}},
        "nodeSelector": {"disk": "ssd"},
        "tolerations": [{"key": "dedicated", "operator": "Exists"}],
        "topologySpreadConstraints": [
            {"maxSkew": 2, "topologyKey": "rack", "whenUnsatisfiable": "DoNotSchedule"}
        ],
        "priorityClassName": "high",
    },
    "restartAt": "2026-11-21T10:00:00Z",
    "networkPolicy": {
        "clientFrom": [{"namespaceSelector": {}}],
        "metricsFrom": [{"podSelector": {"matchLabels": {"app": "prometheus"}}}],
    },
    "imagePullPolicy": "Always",
    "imagePullSecrets": [{"name": "pull"}],
    "monitoring": {"podMonitor": True},
    "backup": {
        "continuous": True,
        "to": "s3://backups/raftkv/",
        "schedule": "*/15 * * * *",
        "keep": 3,
        "secretName": "store",
        "serviceAccountName": "backups",
    },
}


ENCRYPTED: dict[str, Any] = {
    "status": encrypted(),
    "tls": {"mode": "Required", "secretName": "kv-example-com"},
    "access": [
        {"serviceAccount": "checkout", "role": "write", "prefix": "app/orders/"},
        {"serviceAccount": "billing/reports", "role": "read"},
        {"tokenSHA256": "AB" * 32, "role": "admin"},
    ],
}


def all_objects(wanted: Cluster, *, operator_namespace: str | None) -> list[JsonObject]:
    return desired_objects(
        wanted,
        Wanted(
            replicas=wanted.spec.replicas,
            voters=wanted.spec.replicas,
            operator_namespace=operator_namespace,
            has_pod_monitors=True,
            tokens=TokenKeys(issuer="https://k8s", jwks={"keys": []}, operator="the operator"),
        ),
    )


@pytest.mark.parametrize(
    ("name", "spec", "operator_namespace"),
    [
        ("defaults", {}, "raftkv-system"),
        ("everything", EVERYTHING, "raftkv-system"),
        ("one-voter-operator-outside", {"replicas": 1}, None),
        ("encrypted", ENCRYPTED, "raftkv-system"),
    ],
)
def test_golden(name: str, spec: dict[str, Any], operator_namespace: str | None) -> None:
    built = all_objects(cluster(**spec), operator_namespace=operator_namespace)
    text = yaml.safe_dump_all(built, sort_keys=False, explicit_start=True)
    path = TESTDATA / f"{name}.yaml"
    if os.environ.get("REWRITE"):
        path.write_text(text)
    assert list(yaml.safe_load_all(path.read_text())) == list(yaml.safe_load_all(text))


@pytest.mark.parametrize("spec", [EVERYTHING, {**ENCRYPTED, "monitoring": {"podMonitor": True}}])
def test_every_object_is_owned_labelled_and_claimed_by_name(spec: dict[str, Any]) -> None:
    wanted = cluster(**spec)
    built = all_objects(wanted, operator_namespace=None)
    for item in built:
        (owner,) = item["metadata"]["ownerReferences"]
        assert owner["uid"] == wanted.uid
        assert item["metadata"]["labels"]["app.kubernetes.io/managed-by"] == "raftkv-operator"
    claimed = {(kind.name, name) for kind, name in claimed_keys(wanted)}
    assert {tuple(key_of(item)) for item in built} == claimed


def test_a_name_is_claimed_as_long_as_its_object_is_made() -> None:
    """Three members keep their budget when the spec asks for one replica."""
    wanted = cluster(replicas=1)
    built = desired_objects(
        wanted, Wanted(replicas=3, voters=3, operator_namespace=None, has_pod_monitors=True)
    )
    claimed = {(kind.name, name) for kind, name in claimed_keys(wanted)}
    assert {tuple(key_of(item)) for item in built} <= claimed


def test_claims_are_retained_and_have_no_owner() -> None:
    spec = build(cluster(), replicas=3)["spec"]
    assert set(spec["persistentVolumeClaimRetentionPolicy"].values()) == {"Retain"}
    assert "ownerReferences" not in spec["volumeClaimTemplates"][0]["metadata"]


def test_replicas_are_present_even_when_zero() -> None:
    assert build(cluster(), replicas=0)["spec"]["replicas"] == 0


def test_pods() -> None:
    spec = pod_template(cluster())["spec"]
    (container,) = spec["containers"]
    assert spec["terminationGracePeriodSeconds"] == 60
    assert spec["enableServiceLinks"] is False
    assert spec["automountServiceAccountToken"] is False
    assert spec["securityContext"]["fsGroupChangePolicy"] == "OnRootMismatch"
    assert container["readinessProbe"]["periodSeconds"] == 1
    startup = container["startupProbe"]
    assert startup["periodSeconds"] * startup["failureThreshold"] == 600
    liveness = container["livenessProbe"]
    assert liveness["periodSeconds"] * liveness["failureThreshold"] == 30
    assert "limits" not in container["resources"]
    assert "preStop" not in container.get("lifecycle", {})


def test_kubernetes_decides_by_the_tag_whether_to_pull_an_image_again() -> None:
    (container,) = pod_template(cluster())["spec"]["containers"]
    assert "imagePullPolicy" not in container
    (container,) = pod_template(cluster(imagePullPolicy="Never"))["spec"]["containers"]
    assert container["imagePullPolicy"] == "Never"


def test_platform_may_choose_the_users_of_new_clusters() -> None:
    """On OpenShift, where a namespace has users of its own, and ours is refused."""
    ours = {"runAsUser", "runAsGroup", "fsGroup"}

    def context(wanted: Cluster, live: JsonObject | None) -> set[str]:
        built = build(wanted, replicas=3, live=live, assigns_users=True)
        return set(built["spec"]["template"]["spec"]["securityContext"])

    assert not ours & context(cluster(), None)
    # Made by an operator that did not know this: either no pod was allowed, or all were.
    earlier = build(cluster(), replicas=3)
    assert not ours & context(cluster(), earlier)
    assert ours < context(cluster(status=recorded()), earlier)


def test_hash_follows_what_needs_a_restart_and_nothing_else() -> None:
    plain = template_hash(cluster())
    restarting: list[dict[str, Any]] = [
        {"image": "raftkv:2"},
        {"resources": {"requests": {"cpu": "1"}}},
        {"raft": {"heartbeatIntervalMs": 50}},
        {"podTemplate": {"nodeSelector": {"disk": "ssd"}}},
        {"restartAt": "2026-11-21T10:00:00Z"},
        {"storage": {"quota": "100Mi"}},
        {"storage": {"historyRetention": "1h"}},
        {"audit": "Writes"},
    ]
    for change in restarting:
        assert template_hash(cluster(**change)) != plain
    harmless: list[dict[str, Any]] = [
        {"replicas": 5},
        {"paused": True},
        {"service": {"type": "NodePort"}},
        {"storage": {"size": "2Gi"}},
        {"raft": {"heartbeatIntervalMs": 80}},
        {"networkPolicy": {"enabled": False}},
        {"audit": "Changes"},
    ]
    for change in harmless:
        assert template_hash(cluster(**change)) == plain


def test_hash_of_a_given_spec_never_changes_with_the_operator() -> None:
    """Another value here would restart every pod of every user with the upgrade."""
    assert template_hash(cluster()) == "4a67d4cf9f240973"
    assert template_hash(cluster(**EVERYTHING)) == "a354e38d2bbfbfab"
    assert template_hash(cluster(**ENCRYPTED)) == "3f0614fad2a02136"


def test_grants_and_keys_restart_nothing() -> None:
    plain = cluster(**ENCRYPTED)
    for change in ({"access": None}, {"tls": {**ENCRYPTED["tls"], "mode": "Optional"}}):
        assert template_hash(cluster(**{**ENCRYPTED, **change})) == template_hash(plain)
    other = {**ENCRYPTED, "tls": {"mode": "Required"}}
    assert template_hash(cluster(**other)) != template_hash(plain)


@pytest.mark.parametrize("step", [1, 2])
def test_clients_are_asked_for_nothing_before_every_member_can_give_it(step: int) -> None:
    """Else they would be refused by one node for what another one demands."""
    status = encrypted()
    assert status.tls is not None
    tls = structs.replace(status.tls, step=step)
    backup = {"to": "pvc://backups"}
    wanted = cluster(**{**ENCRYPTED, "status": structs.replace(status, tls=tls), "backup": backup})
    text = access_config_map.build(wanted, tls, None)["data"]["access.json"]
    told = json.loads(text)
    is_complete = step == 2
    assert (told["tls"]["clients"] == "Required") is is_complete
    assert (told["grants"] is not None) is is_complete
    assert ("serviceaccount:default:demo-node" in text) is is_complete
    (job,) = [item for item in all_objects(wanted, operator_namespace=None)
              if item["kind"] == "CronJob"]  # fmt: skip
    assert ("https://demo.default.svc:7400" in json.dumps(job)) is is_complete
    assert ("/var/run/raftkv" in json.dumps(job)) is is_complete


@pytest.mark.parametrize(
    ("size", "number"),
    [("64Mi", "67108864"), ("1.5Gi", "1610612736"), ("0", "1"), ("1Ti", str(16 << 30))],
)
def test_snapshot_size_reaches_the_nodes_within_what_they_take(size: str, number: str) -> None:
    wanted = cluster(raft={"snapshotMinBytes": size})
    assert config_map.settings(wanted)["RAFTKV_SNAPSHOT_MIN_BYTES"] == number


def test_quota_history_and_audit_reach_the_nodes_as_they_take_them() -> None:
    storage = {"size": "10Gi", "quota": "1.5Gi", "historyRetention": "1h30m"}
    wanted = cluster(storage=storage, audit="Writes")
    told = config_map.choices(wanted)
    flags = Flags(
        data=Path("data"),
        quota_bytes=int(told["RAFTKV_QUOTA_BYTES"]),
        history_keep=told["RAFTKV_HISTORY_KEEP"],
        audit=told["RAFTKV_AUDIT"],
    )
    settings = resolve(flags, "demo-0")
    assert (settings.quota_bytes, settings.history_keep_ms) == (1_610_612_736, 5_400_000)
    assert settings.audits_writes
    assert config_map.build(wanted)["data"].items() >= told.items()
    # Another spelling of the same restarts nothing.
    storage = {"size": "10Gi", "quota": "1536Mi", "historyRetention": "90m"}
    same = cluster(storage=storage, audit="Writes")
    assert template_hash(same) == template_hash(wanted)


def test_user_labels_cannot_replace_those_that_select() -> None:
    labels = pod_template(cluster(**EVERYTHING))["metadata"]["labels"]
    assert labels["app.kubernetes.io/name"] == "raftkv"
    assert labels["team"] == "storage"


@pytest.mark.parametrize(
    ("voters", "allowed"), [(2, 1), (3, 1), (4, 1), (5, 2), (6, 2), (7, 3), (9, 4)]
)
def test_budget_spares_what_the_quorum_can(voters: int, allowed: int) -> None:
    built = all_objects(cluster(replicas=voters), operator_namespace=None)
    (budget,) = [item for item in built if item["kind"] == "PodDisruptionBudget"]
    assert budget["spec"]["maxUnavailable"] == allowed
    assert budget["spec"]["unhealthyPodEvictionPolicy"] == "IfHealthyBudget"


def test_admin_port_is_the_operators_and_not_in_a_service() -> None:
    built = all_objects(cluster(), operator_namespace="raftkv-system")
    for item in built:
        if item["kind"] == "Service":
            assert 7403 not in [port["port"] for port in item["spec"]["ports"]]
    (policy,) = [item for item in built if item["kind"] == "NetworkPolicy"]
    by_port = {rule["ports"][0]["port"]: rule for rule in policy["spec"]["ingress"]}
    (admin,) = by_port[7403]["from"]
    assert admin["namespaceSelector"]["matchLabels"] == {
        "kubernetes.io/metadata.name": "raftkv-system"
    }
    assert by_port[7401]["from"][0]["podSelector"]["matchLabels"]["app.kubernetes.io/instance"]
    assert "from" not in by_port[7400]
