"""What the chart installs, with its default values and with others."""

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from raftkv_operator.resources import OWNED_KINDS, WATCHED_KINDS
from tests.releases import Release, each_live_release, extract
from tools import manifests

NEEDS_HELM = pytest.mark.skipif(not manifests.has_helm(), reason="helm is not installed")


# ---- the chart, as it stands in install.yaml ------------------------------------------------

INSTALLED = [
    item for item in yaml.load_all(manifests.INSTALL.read_text(), yaml.CSafeLoader) if item
]
ROLES = [item for item in INSTALLED if item["kind"] in ("ClusterRole", "Role")]


def one(kind: str, name: str | None = None) -> dict[str, Any]:
    found = [
        item
        for item in INSTALLED
        if item["kind"] == kind and name in (None, item["metadata"]["name"])
    ]
    (item,) = found
    return dict(item)


def test_rbac_has_no_wildcards_and_cannot_read_secrets() -> None:
    """`patch`, `delete` and `update` return the object, so they count as reads."""
    for role in ROLES:
        for rule in role["rules"]:
            granted = [*rule["apiGroups"], *rule["resources"], *rule["verbs"]]
            assert "*" not in granted
            assert "pods/exec" not in rule["resources"]
            if {"nodes", "persistentvolumes"} & set(rule["resources"]):
                assert set(rule["verbs"]) <= {"get", "list"}
            if "secrets" in rule["resources"]:
                assert (rule["resources"], rule["verbs"]) == (["secrets"], ["create"])


def test_operator_may_request_tokens_only_for_its_own_account() -> None:
    account = one("Deployment")["spec"]["template"]["spec"]["serviceAccountName"]
    rules = [
        rule
        for role in ROLES
        for rule in role["rules"]
        if "serviceaccounts/token" in rule["resources"]
    ]
    assert [(rule["resourceNames"], rule["verbs"]) for rule in rules] == [([account], ["create"])]


def test_built_in_roles_gain_the_resource_but_not_its_status() -> None:
    verbs = {}
    for role in ROLES:
        for label in role["metadata"]["labels"]:
            if label.startswith("rbac.authorization.k8s.io/aggregate-to-"):
                (rule,) = role["rules"]
                assert rule["apiGroups"] == ["raftkv.io"]
                assert rule["resources"] == ["raftkvclusters", "raftkvclusters/scale"]
                verbs[label.rpartition("-")[2]] = set(rule["verbs"])
    assert verbs["view"] == {"get", "list", "watch"}
    assert verbs["edit"] == verbs["admin"] > {*verbs["view"], "create", "patch", "delete"}


def test_rights_cover_every_kind_that_is_applied() -> None:
    rules = one("ClusterRole", "raftkv-operator")["rules"]
    for kind in OWNED_KINDS:
        group = kind.api_version.rpartition("/")[0]
        verbs = {
            verb
            for rule in rules
            if group in rule["apiGroups"] and kind.plural in rule["resources"]
            for verb in rule["verbs"]
        }
        assert verbs >= {"get", "list", "watch", "create", "patch"}, kind


def test_rights_cover_every_kind_that_is_watched() -> None:
    rules = one("ClusterRole", "raftkv-operator")["rules"]
    for kind in WATCHED_KINDS:
        group = kind.api_version.rpartition("/")[0] if "/" in kind.api_version else ""
        verbs = {
            verb
            for rule in rules
            if group in rule["apiGroups"] and kind.plural in rule["resources"]
            for verb in rule["verbs"]
        }
        assert verbs >= {"get", "list", "watch"}, kind


def test_operator_pod_leaves_a_lost_node_within_a_minute() -> None:
    spec = one("Deployment")["spec"]
    assert spec["replicas"] == 1
    assert spec["strategy"] == {"type": "Recreate"}
    pod = spec["template"]["spec"]
    assert [item["tolerationSeconds"] for item in pod["tolerations"]] == [30, 30]
    (container,) = pod["containers"]
    assert container["securityContext"]["readOnlyRootFilesystem"] is True


@NEEDS_HELM
def test_namespaced_install_has_a_role_in_each_namespace_and_no_cluster_rights() -> None:
    text = manifests.render_chart("--set", "watchNamespaces={team-a,team-b},crds.install=false")
    items = [item for item in yaml.safe_load_all(text) if item]
    assert not [item for item in items if item["kind"].startswith("ClusterRole")]
    roles = [item["metadata"]["namespace"] for item in items if item["kind"] == "Role"]
    assert sorted(roles) == ["raftkv-system", "team-a", "team-b"]
    (deployment,) = [item for item in items if item["kind"] == "Deployment"]
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    (setting,) = [item for item in container["env"] if item["name"] == "RAFTKV_OPERATOR_NAMESPACES"]
    assert setting["value"] == "team-a,team-b"


@NEEDS_HELM
@pytest.mark.parametrize(
    ("option", "present"), [("crds.install=false", False), ("crds.install=true", True)]
)
def test_crd_has_a_switch(option: str, present: bool) -> None:
    text = manifests.render_chart("--set", option)
    assert ("kind: CustomResourceDefinition" in text) is present


@NEEDS_HELM
@pytest.mark.parametrize(
    ("options", "may_read"),
    [
        ("readNodes=auto", True),
        ("readNodes=false", False),
        ("watchNamespaces={a}", False),
        ("watchNamespaces={a},readNodes=true", True),
    ],
)
def test_namespaced_install_reads_nodes_only_on_request(options: str, may_read: bool) -> None:
    assert ("resources: [nodes]" in manifests.render_chart("--set", options)) is may_read


@NEEDS_HELM
def test_chart_passes_helms_own_checks() -> None:
    everything = "serviceMonitor.enabled=true,prometheusRule.enabled=true,dashboards.enabled=true"
    for options in ("crds.install=true", everything, "watchNamespaces={a,b}"):
        command = ["helm", "lint", "--strict", str(manifests.CHART), "--set", options]
        linted = subprocess.run(command, capture_output=True, text=True, check=False)
        assert linted.returncode == 0, linted.stdout + linted.stderr


@NEEDS_HELM
def test_scraped_metrics_keep_the_namespace_of_their_cluster() -> None:
    """Otherwise Prometheus overwrites the label with the operator's namespace."""
    text = manifests.render_chart("--set", "serviceMonitor.enabled=true")
    (monitor,) = [
        item
        for item in yaml.safe_load_all(text)
        if item is not None and item["kind"] == "ServiceMonitor"
    ]
    (endpoint,) = monitor["spec"]["endpoints"]
    assert endpoint["honorLabels"] is True
    assert "interval" not in endpoint


@NEEDS_HELM
@pytest.mark.parametrize("text", ["1d", "1h30m"])
def test_chart_accepts_the_durations_of_the_resource(text: str) -> None:
    chart = manifests.render_chart(
        f"--set=serviceMonitor.enabled=true,serviceMonitor.interval={text}",
        f"--set=prometheusRule.enabled=true,prometheusRule.for.RaftKVNoLeader={text}",
    )
    items = {item["kind"]: item for item in yaml.load_all(chart, yaml.CSafeLoader) if item}
    assert items["ServiceMonitor"]["spec"]["endpoints"][0]["interval"] == text
    assert items["PrometheusRule"]["spec"]["groups"][0]["rules"][0]["for"] == text


@NEEDS_HELM
@pytest.mark.parametrize(
    "option",
    [
        "imagee.tag=1",
        "image.pullPolicy=Sometimes",
        "log.level=loud",
        "watchNamespaces=a",
        "serviceMonitor.interval=often",
        "prometheusRule.for.RaftKVNodeDown=30m1h",
        "prometheusRule.runbookUrl=docs/alerts.md",
        "dashboards.namespace=Grafana",
    ],
)
def test_invalid_value_is_rejected(option: str) -> None:
    with pytest.raises(subprocess.CalledProcessError) as refused:
        manifests.render_chart("--set", option)
    assert "values don't meet the specifications of the schema" in refused.value.stderr


def deployment(*options: str) -> dict[str, Any]:
    items = yaml.safe_load_all(manifests.render_chart(*options))
    (found,) = [item for item in items if item and item["kind"] == "Deployment"]
    return dict(found)


@NEEDS_HELM
def test_chart_can_be_a_dependency() -> None:
    """With `condition: raftkv-operator.enabled`, Helm passes that value to the chart."""
    assert deployment("--set", "enabled=true")


@NEEDS_HELM
def test_user_labels_do_not_override_ours() -> None:
    """Network policies and the Service select by our labels, and duplicate keys are invalid."""
    result = deployment(
        "--set", "commonLabels.team=a,commonLabels.tier=x,podLabels.team=b",
        "--set", r"podLabels.app\.kubernetes\.io/name=mine",
    )  # fmt: skip
    pod = result["spec"]["template"]["metadata"]["labels"]
    assert result["metadata"]["labels"]["team"] == "a"
    assert (pod["team"], pod["tier"]) == ("b", "x")
    assert pod["app.kubernetes.io/name"] == "raftkv-operator"


@NEEDS_HELM
def test_platform_settings_reach_the_operator_pod() -> None:
    values = {
        "image": {"repository": "registry.example/raftkv", "tag": "1", "digest": f"sha256:{0:064}"},
        "imagePullSecrets": [{"name": "pull"}],
        "nodeSelector": {"disk": "ssd"},
        "tolerations": [{"key": "dedicated", "operator": "Exists"}],
        "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone"}],
        "priorityClassName": "system-cluster-critical",
        "serviceAccount": {"create": False, "name": "mine"},
        "resources": {"limits": {"memory": "256Mi"}},
    }
    more = {"env": [{"name": "HTTPS_PROXY", "value": "http://proxy.example"}]}
    options = [f"--set-json={name}={json.dumps(value)}" for name, value in (values | more).items()]
    pod = deployment(*options)["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert container["image"] == f"registry.example/raftkv:1@sha256:{0:064}"
    assert more["env"][0] in container["env"]
    assert container["resources"]["limits"] == {"memory": "256Mi"}
    assert pod["serviceAccountName"] == "mine"
    for name in ("imagePullSecrets", "nodeSelector", "tolerations", "topologySpreadConstraints"):
        assert pod[name] == values[name]
    assert pod["priorityClassName"] == values["priorityClassName"]


@NEEDS_HELM
def test_security_contexts_keep_the_defaults_that_are_not_replaced() -> None:
    values = "podSecurityContext.runAsUser=1000,securityContext.readOnlyRootFilesystem=false"
    pod = deployment("--set", values)["spec"]["template"]["spec"]
    default = one("Deployment")["spec"]["template"]["spec"]
    assert pod["securityContext"] == default["securityContext"] | {"runAsUser": 1000}
    changed, before = (each["containers"][0]["securityContext"] for each in (pod, default))
    assert changed == before | {"readOnlyRootFilesystem": False}


@NEEDS_HELM
def test_longest_name_of_a_release_fits() -> None:
    text = manifests.render_chart(release="r" * 53)
    for item in yaml.safe_load_all(text):
        if item and item["kind"] == "Service":
            assert len(item["metadata"]["name"]) <= 63


def test_operator_pod_meets_the_restricted_standard_and_is_probed() -> None:
    pod = one("Deployment")["spec"]["template"]["spec"]
    assert pod["securityContext"]["runAsNonRoot"] is True
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    assert "volumes" not in pod  # with an emptyDir `kubectl drain` would refuse it
    (container,) = pod["containers"]
    security = container["securityContext"]
    assert security["allowPrivilegeEscalation"] is False
    assert security["capabilities"] == {"drop": ["ALL"]}
    assert {"livenessProbe", "readinessProbe"} <= set(container)
    # Startup can take minutes on a busy machine.
    startup = container["startupProbe"]
    assert startup["periodSeconds"] * startup["failureThreshold"] >= 300
    assert set(container["resources"]) == {"requests"}  # a CPU limit would only slow it


def test_the_notes_can_be_pasted() -> None:
    """A here-document's terminator must start its line."""
    notes = (manifests.CHART / "templates" / "NOTES.txt").read_text().splitlines()
    assert any(line.endswith("<<'YAML'") for line in notes)
    assert "YAML" in notes


def test_the_notes_request_the_resources_of_the_example() -> None:
    notes = (manifests.CHART / "templates" / "NOTES.txt").read_text()
    manifest = re.sub(r"{{.*?}}", "", notes.partition("<<'YAML'")[2].partition("\nYAML")[0])
    example = yaml.safe_load((manifests.ROOT / "manifests" / "example-cluster.yaml").read_text())
    assert yaml.safe_load(manifest)["spec"]["resources"] == example["spec"]["resources"]


@NEEDS_HELM
@pytest.mark.parametrize(
    "key", ["serviceAccount", "serviceAccount.create", "openshift", "readNodes"]
)
def test_a_value_that_is_left_empty_has_its_default(key: str) -> None:
    assert manifests.render_chart("--set", f"{key}=null") == manifests.render_chart()


@NEEDS_HELM
@each_live_release
def test_chart_renders_with_only_the_values_of_a_release(release: Release, tmp_path: Path) -> None:
    """`helm upgrade --reuse-values` replaces the chart's defaults with the release's values."""
    values = "charts/raftkv-operator/values.yaml"
    chart = shutil.copytree(manifests.CHART, tmp_path / "chart")
    shutil.copy(extract(release, tmp_path / "release", values) / values, chart)
    everything = "serviceMonitor.enabled=true,prometheusRule.enabled=true,dashboards.enabled=true"
    command = ["helm", "template", "raftkv", str(chart), "--set", everything]
    text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    items = {item["kind"]: item for item in yaml.safe_load_all(text) if item}
    pod = items["Deployment"]["spec"]["template"]["spec"]
    assert pod["serviceAccountName"] == items["ServiceAccount"]["metadata"]["name"]
    assert pod["securityContext"]["runAsNonRoot"] is True
    assert pod["containers"][0]["securityContext"]["readOnlyRootFilesystem"] is True
    assert {"name": "RAFTKV_OPERATOR_OPENSHIFT", "value": "auto"} in pod["containers"][0]["env"]
