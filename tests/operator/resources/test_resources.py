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

from raftkv.server.config.flags import parse_flags
from raftkv.server.config.settings import resolve
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject, key_of
from raftkv_operator.model.observed import Observed, TokenKeys
from raftkv_operator.planner.budget import disruption_budget
from raftkv_operator.resources import (
    Targets,
    access_config_map,
    claimed_keys,
    desired_objects,
    node_settings,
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


def all_objects(desired: Cluster, *, operator_namespace: str | None) -> list[JsonObject]:
    return desired_objects(
        desired,
        Targets(
            replicas=desired.spec.replicas,
            budget=disruption_budget(desired, Observed(objects={}, pods=())),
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
    desired = cluster(**spec)
    built = all_objects(desired, operator_namespace=None)
    for item in built:
        (owner,) = item["metadata"]["ownerReferences"]
        assert owner["uid"] == desired.uid
        assert item["metadata"]["labels"]["app.kubernetes.io/managed-by"] == "raftkv-operator"
    claimed = {(kind.name, name) for kind, name in claimed_keys(desired)}
    assert {tuple(key_of(item)) for item in built} == claimed


def test_name_is_claimed_whenever_its_object_is_built() -> None:
    """Three members keep their budget when the spec asks for one replica."""
    desired = cluster(replicas=1)
    built = desired_objects(
        desired, Targets(replicas=3, operator_namespace=None, has_pod_monitors=True)
    )
    claimed = {(kind.name, name) for kind, name in claimed_keys(desired)}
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


def test_platform_may_assign_user_ids_for_new_clusters() -> None:
    """OpenShift gives each namespace its own ID range and rejects our fixed user."""
    ours = {"runAsUser", "runAsGroup", "fsGroup"}

    def context(desired: Cluster, live: JsonObject | None) -> set[str]:
        built = build(desired, replicas=3, live=live, assigns_users=True)
        return set(built["spec"]["template"]["spec"]["securityContext"])

    assert not ours & context(cluster(), None)
    # Created with our user: either all pods were admitted or none.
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


@pytest.mark.parametrize(
    ("resources", "requests", "released_hash"),
    [
        ({}, {"cpu": "100m", "memory": "128Mi"}, "4a67d4cf9f240973"),
        (
            {"requests": {"cpu": "100m", "memory": "128Mi"}},
            {"cpu": "100m", "memory": "128Mi"},
            "4a67d4cf9f240973",
        ),
        ({"requests": {"cpu": 2}}, {"cpu": 2, "memory": "128Mi"}, "f586a15404683977"),
        ({"requests": {}}, {"cpu": "100m", "memory": "128Mi"}, "248a5e0dec10ff59"),
        ({"requests": {"cpu": 2}, "limits": {"memory": "1Gi"}}, {"cpu": 2}, "a9fc0a319101c1c1"),
        ({"limits": {"memory": "64Mi"}}, {"cpu": "100m"}, "db8cd0ed5adc087e"),
    ],
)
def test_default_requests_fill_the_gaps_and_restart_no_pod(resources, requests, released_hash):
    subject = cluster(resources=resources)
    assert pod_template(subject)["spec"]["containers"][0]["resources"]["requests"] == requests
    assert template_hash(subject) == released_hash


def test_partial_affinity_keeps_the_spreading() -> None:
    def affinity_of(given):
        return pod_template(cluster(podTemplate={"affinity": given}))["spec"]["affinity"]

    default, term = affinity_of({}), {"topologyKey": "rack"}
    machines = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []}}
    assert affinity_of(machines) == machines | default
    required = {"requiredDuringSchedulingIgnoredDuringExecution": [term]}
    merged = affinity_of({"podAntiAffinity": required})["podAntiAffinity"]
    assert merged == required | default["podAntiAffinity"]
    preferred = [{"weight": 1, "podAffinityTerm": term}]
    own = {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}
    assert affinity_of(own) == own


def test_template_hash_is_stable_across_operator_versions() -> None:
    """A different value would restart every pod of every cluster on upgrade."""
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
def test_client_requirements_wait_until_every_member_supports_tls(step: int) -> None:
    """Otherwise one node would reject what another requires."""
    status = encrypted()
    assert status.tls is not None
    tls = structs.replace(status.tls, step=step)
    backup = {"to": "pvc://backups"}
    desired = cluster(**{**ENCRYPTED, "status": structs.replace(status, tls=tls), "backup": backup})
    tokens = TokenKeys(issuer="issuer", jwks={}, operator="operator")
    reported = json.loads(access_config_map.build(desired, tls, tokens)["data"]["access.json"])
    is_complete = step == 2
    assert (reported["tls"]["clients"] == "Required") is is_complete
    assert (reported["grants"] is not None) is is_complete
    assert reported["backups"] == "system:serviceaccount:default:demo-node"
    (job,) = [item for item in all_objects(desired, operator_namespace=None)
              if item["kind"] == "CronJob"]  # fmt: skip
    assert ("https://demo.default.svc:7400" in json.dumps(job)) is is_complete
    assert "serviceAccountToken" in json.dumps(job)
    assert ("demo-ca" in json.dumps(job)) is is_complete


@pytest.mark.parametrize(
    ("size", "number"),
    [("64Mi", "67108864"), ("1.5Gi", "1610612736"), ("0", "1"), ("1Ti", str(16 << 30))],
)
def test_snapshot_size_is_clamped_to_the_node_limits(size: str, number: str) -> None:
    desired = cluster(raft={"snapshotMinBytes": size}, storage={"size": "1Ti"})
    assert node_settings.settings(desired)["RAFTKV_SNAPSHOT_MIN_BYTES"] == number


def test_snapshot_size_is_bounded_by_the_volume() -> None:
    desired = cluster(raft={"snapshotMinBytes": "4Gi"}, storage={"size": "1Gi"})
    assert node_settings.settings(desired)["RAFTKV_SNAPSHOT_MIN_BYTES"] == str(128 << 20)


def test_quota_history_and_audit_settings_are_valid_for_nodes() -> None:
    storage = {"size": "10Gi", "quota": "1.5Gi", "historyRetention": "1h30m"}
    desired = cluster(storage=storage, audit="Writes")
    reported = node_settings.choices(desired)
    flags = parse_flags(
        data=Path("data"),
        quota_bytes=int(reported["RAFTKV_QUOTA_BYTES"]),
        history_retention=reported["RAFTKV_HISTORY_KEEP"],
        audit=reported["RAFTKV_AUDIT"],
    )
    settings = resolve(flags, "demo-0").node_settings("1")
    assert (settings.quota_bytes, settings.history_keep_ms) == (1_610_612_736, 5_400_000)
    assert flags.audit == "writes"
    # An equivalent spelling causes no restart.
    storage = {"size": "10Gi", "quota": "1536Mi", "historyRetention": "90m"}
    same = cluster(storage=storage, audit="Writes")
    assert template_hash(same) == template_hash(desired)


def test_user_labels_cannot_override_selector_labels() -> None:
    labels = pod_template(cluster(**EVERYTHING))["metadata"]["labels"]
    assert labels["app.kubernetes.io/name"] == "raftkv"
    assert labels["team"] == "storage"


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
