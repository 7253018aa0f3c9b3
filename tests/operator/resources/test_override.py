"""`spec.override`, `tls.clientCAFrom`, and the members' anti-affinity."""

import re

import pytest
import yaml

from raftkv_operator.model import names
from raftkv_operator.resources import Targets, client_service, desired_objects, override
from raftkv_operator.resources.stateful_set import pod_template, template_hash
from tests.operator.examples import cluster, encrypted
from tests.operator.scenarios import formed
from tests.operator.test_docs import PAGE
from tests.operator.world import World


def test_documented_patches_are_merged() -> None:
    (example,) = re.findall(r"```yaml\n(spec:\n  service:.*?)```", PAGE, re.DOTALL)
    patched = cluster(status=encrypted(), **yaml.safe_load(example)["spec"])
    assert override.errors(patched) == {}
    plain, pod = pod_template(cluster(status=encrypted()))["spec"], pod_template(patched)["spec"]
    (before,), (node, sidecar) = plain["containers"], pod["containers"]
    assert node == {**before, "env": [*before["env"], {"name": "TZ", "value": "Europe/Paris"}]}
    assert sidecar["name"] == "exporter"
    assert pod["volumes"] == [*plain["volumes"], {"name": "scratch", "emptyDir": {}}]
    (port,) = client_service.build(patched)["spec"]["ports"]
    assert (port["port"], port["nodePort"]) == (7400, 30740)
    targets = Targets(replicas=3, voters=3, operator_namespace=None, has_pod_monitors=True)
    (monitor,) = (
        item for item in desired_objects(patched, targets) if item["kind"] == "PodMonitor"
    )
    assert monitor["metadata"]["labels"] == {"release": "prometheus", **names.labels("demo")}


def test_null_deletes_a_field_and_only_the_pod_patch_restarts_pods() -> None:
    patched = cluster(override={"podTemplate": {"spec": {"securityContext": {"fsGroup": None}}}})
    assert "fsGroup" not in pod_template(patched)["spec"]["securityContext"]
    service = cluster(override={"service": {"spec": {"sessionAffinity": "ClientIP"}}})
    assert template_hash(service) == template_hash(cluster()) != template_hash(patched)


def pod(**spec):
    return {"podTemplate": {"spec": spec}}


def node(**fields):
    return pod(containers=[{"name": "raftkv", **fields}])


def sidecar(**fields):
    return pod(containers=[{"name": "mine", **fields}])


def scrape(**fields):
    return {"podMonitor": {"spec": {"podMetricsEndpoints": [{"port": "metrics", **fields}]}}}


@pytest.mark.parametrize(
    ("patch", "named"),
    [
        (pod(hostNetwork=True), "hostNetwork"),
        (pod(serviceAccountName="admin"), "serviceAccountName"),
        (pod(hostname="other"), "hostname"),
        (pod(containers=None), "containers must be a list"),
        (pod(containers=[{"image": "x"}]), "needs a name"),
        (pod(securityContext=None), "securityContext must be an object"),
        (pod(securityContext={"runAsUser": 0}), "runAsUser"),
        (pod(volumes=[{"name": "root", "hostPath": {"path": "/"}}]), "hostPath"),
        (pod(volumes=[{"name": "data", "emptyDir": {}}]), "volumes[0].name"),
        (
            pod(initContainers=[{"name": "a", "securityContext": {"privileged": True}}]),
            "privileged",
        ),
        (node(image="other"), "image"),
        (node(args=["--peers=x"]), "args"),
        (node(envFrom=[{"configMapRef": {"name": "x"}}]), "envFrom"),
        (node(env=[{"name": "RAFTKV_ID", "value": "x"}]), "env[0].name"),
        (node(readinessProbe={"periodSeconds": 60}), "readinessProbe"),
        (node(volumeMounts=[{"name": "x", "mountPath": "//data/wal"}]), "mountPath"),
        (node(volumeMounts=[{"name": "x", "mountPath": "/etc"}]), "mountPath"),
        (sidecar(volumeMounts=[{"name": "data", "mountPath": "/d"}]), "readOnly"),
        (sidecar(volumeMounts=[{"name": "authority", "mountPath": "/d"}]), "CA"),
        (sidecar(ports=[{"containerPort": 80, "hostPort": 80}]), "hostPort"),
        (sidecar(ports=[{"containerPort": 7401}]), "containerPort"),
        (sidecar(securityContext={"capabilities": {"add": ["SYS_ADMIN"]}}), "capabilities.add"),
        ({"podTemplate": {"metadata": {"labels": {"app.kubernetes.io/name": "x"}}}}, "io/name"),
        ({"service": {"spec": {"externalIPs": ["192.0.2.1"]}}}, "externalIPs"),
        ({"service": {"spec": {"selector": {}}}}, "selector"),
        ({"podMonitor": {"spec": {"namespaceSelector": {"any": True}}}}, "namespaceSelector"),
        (scrape(relabelings=[{"targetLabel": "__address__"}]), "scrape target"),
    ],
)
def test_protected_field_is_refused_by_name(patch, named: str) -> None:
    (error,) = override.errors(cluster(override=patch)).values()
    assert error.startswith("spec.override.")
    assert named in error


async def test_service_with_an_invalid_patch_is_not_opened_without_it(world: World) -> None:
    operator = await formed(world, replicas=1)
    patch = {"service": {"spec": {"loadBalancerSourceRange": ["10.0.0.0/8"]}}}
    world.apply_cluster(service={"type": "LoadBalancer"}, override=patch)
    await world.settle(operator)
    assert world.kubernetes.objects["services", "default", "demo"]["spec"]["type"] == "ClusterIP"
    assert world.condition("Ready") == ("False", "InvalidSpec")


@pytest.mark.parametrize("kind", ["secret", "configMap"])
def test_only_the_client_cas_certificate_is_mounted(kind: str) -> None:
    tls = {"mode": "Optional", "clientCAFrom": {f"{kind}Name": "clients"}}
    access = pod_template(cluster(status=encrypted(), tls=tls))["spec"]["volumes"][-1]
    items = [{"key": "ca.crt", "path": "access.client-ca.crt"}]
    assert access["projected"]["sources"][1] == {kind: {"name": "clients", "items": items}}


def test_required_anti_affinity_does_not_repel_backup_pods() -> None:
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    term = {"labelSelector": {"matchLabels": {"app.kubernetes.io/instance": "demo"}}}
    subject = cluster(podTemplate={"affinity": {"podAntiAffinity": {required: [term]}}})
    (built,) = pod_template(subject)["spec"]["affinity"]["podAntiAffinity"][required]
    (exemption,) = built["labelSelector"]["matchExpressions"]
    assert (exemption["operator"], exemption["values"]) == (
        "NotIn",
        ["backup", "archive", "restore"],
    )
