"""The CRD is current, and agrees with the types, the node and the example."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from raftkv.server.config.flags import parse_flags
from raftkv.server.config.settings import resolve
from raftkv_operator.model.cluster import parse_cluster
from raftkv_operator.model.spec import Spec
from raftkv_operator.model.status import OWN_STATE, ClusterStatus
from raftkv_operator.resources import node_settings
from tests.operator.examples import cluster
from tools import manifests
from tools.crd import build_crd, field_validations


def test_crd_is_generated_from_the_types() -> None:
    assert manifests.CRD_IN_CHART.read_text() == manifests.crd_yaml()
    assert manifests.CRD.read_text() == manifests.crd_yaml()


def test_both_versions_are_served_alike_and_the_released_one_is_stored() -> None:
    alpha, stable = build_crd()["spec"]["versions"]
    assert (alpha["name"], alpha["served"], alpha["storage"]) == ("v1alpha1", True, True)
    assert stable == {**alpha, "name": "v1", "storage": False}


def test_crd_leaves_room_in_the_annotation_of_a_client_side_apply() -> None:
    """`kubectl apply` stores a copy in an annotation, and an object's annotations hold 256 KiB."""
    text = json.dumps(build_crd(), separators=(",", ":"))
    escaped = re.sub("[<>&]", r"\\u0000", text)  # as Go encodes them
    assert len(escaped) < 0.9 * 256 * 1024


def test_uninstalling_the_chart_keeps_the_crd() -> None:
    annotations = build_crd()["metadata"]["annotations"]
    assert annotations["helm.sh/resource-policy"] == "keep"


def schemas(schema: dict[str, Any], path: str = "") -> Iterator[tuple[str, dict[str, Any]]]:
    """Every schema within ``schema``, with its path."""
    yield path, schema
    for name, inner in (schema.get("properties") or {}).items():
        yield from schemas(inner, f"{path}.{name}")
    if isinstance(schema.get("items"), dict):
        yield from schemas(schema["items"], f"{path}[]")


ROOT = build_crd()["spec"]["versions"][0]["schema"]["openAPIV3Schema"]


@pytest.mark.parametrize("bound", ["minimum", "maximum"])
def test_node_accepts_every_timing_that_the_crd_allows(bound: str) -> None:
    raft = ROOT["properties"]["spec"]["properties"]["raft"]["properties"]
    timing = {name: raft[name][bound] for name in ("heartbeatIntervalMs", "electionTimeoutMs")}
    settings = node_settings.settings(cluster(raft=timing))
    flags = parse_flags(
        data=Path("data"),
        heartbeat_ms=int(settings["RAFTKV_HEARTBEAT_MS"]),
        election_ms=int(settings["RAFTKV_ELECTION_MS"]),
    )
    assert resolve(flags, "demo-0").flags.election_ms == timing["electionTimeoutMs"]


def test_nested_defaults_are_repeated_in_the_outer_default() -> None:
    for path, schema in schemas(ROOT["properties"]["spec"]):
        inner = {
            name: part["default"]
            for name, part in (schema.get("properties") or {}).items()
            if "default" in part
        }
        is_absent_by_default = schema.get("required") or path == ".restore"
        if path and inner and not is_absent_by_default:
            assert schema.get("default") == inner, path


def test_api_server_adds_nothing_to_a_status() -> None:
    """Status defaults would cause endless writes.

    The only default is for a missing status, so that a new object is not considered ready.
    """
    status = ROOT["properties"]["status"]
    assert status["default"] == {"observedGeneration": -1}
    assert [path for path, schema in schemas(status) if path and "default" in schema] == []


def test_schema_keeps_the_fields_of_later_versions() -> None:
    """Otherwise `helm rollback` would prune them from every resource."""
    closed = [
        path
        for path, schema in schemas(ROOT)
        if "properties" in schema and "x-kubernetes-preserve-unknown-fields" not in schema
    ]
    assert closed == [""]


def test_policy_rejects_unknown_fields_in_every_object_of_the_spec() -> None:
    assert manifests.KNOWN_FIELDS.read_text() == manifests.known_fields_yaml()
    checked = {item["messageExpression"].split("'")[1] for item in field_validations()}
    spec = schemas(ROOT["properties"]["spec"], "spec")
    paths = [path.removesuffix("[]") for path, schema in spec if "properties" in schema]
    assert checked == {f"unknown field {path}." for path in paths}


def test_every_field_of_the_types_is_in_the_schema() -> None:
    spec, status = ROOT["properties"]["spec"], ROOT["properties"]["status"]
    assert set(spec["properties"]) == set(Spec.__struct_encode_fields__)
    assert set(status["properties"]) == set(ClusterStatus.__struct_encode_fields__)
    assert spec["required"] == ["image"]


def test_kubectl_explain_describes_every_field_of_the_spec() -> None:
    fields = [each for each in schemas(ROOT["properties"]["spec"]) if not each[0].endswith("[]")]
    assert len(fields) > 100
    assert [path for path, schema in fields if not schema.get("description")] == []


def test_kubectl_explain_tells_reports_from_the_operators_own_state() -> None:
    """A new field of the status must be marked as state, or be listed here as one for users."""
    fields = ROOT["properties"]["status"]["properties"]
    reports = {name for name, schema in fields.items() if OWN_STATE not in schema["description"]}
    assert reports == {
        *("observedGeneration", "clusterID", "leader", "term", "replicas", "readyReplicas"),
        *("selector", "faultTolerance", "members", "backup", "restore", "recovery", "upgrade"),
        *("operation", "plan", "blockedBy", "conditions"),
    }


def test_example_cluster_is_valid() -> None:
    example = yaml.safe_load((manifests.ROOT / "manifests" / "example-cluster.yaml").read_text())
    example["metadata"] |= {"namespace": "default", "uid": "u"}
    parsed = parse_cluster(example)
    assert (parsed.name, parsed.spec.replicas, parsed.spec.image) == ("demo", 3, "raftkv:dev")
    known = set(ROOT["properties"]["spec"]["properties"])
    assert set(example["spec"]) <= known
