"""`spec.override`, `tls.clientCAFrom`, and the members' anti-affinity."""

import re

import pytest
import yaml

from raftkv_operator.model import names
from raftkv_operator.nodes.ca import generate_ca
from raftkv_operator.resources import Targets, client_service, desired_objects, override
from raftkv_operator.resources.pod_disruption_budget import Budget
from raftkv_operator.resources.stateful_set import pod_template, template_hash
from tests.operator.examples import cluster, encrypted
from tests.operator.pages import PAGE
from tests.operator.scenarios import formed, uids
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
    assert sidecar["securityContext"].items() <= node["securityContext"].items(), "restricted"
    assert "fsGroupChangePolicy" not in pod["securityContext"]
    port, added = client_service.build(patched)["spec"]["ports"]
    assert (added["port"], added["targetPort"]) == (443, "client")
    assert (port["port"], port["nodePort"]) == (7400, 30740)
    targets = Targets(
        replicas=3,
        budget=Budget(pods=("demo-0", "demo-1"), min_available=1),
        operator_namespace=None,
        has_pod_monitors=True,
    )
    built = {item["kind"]: item for item in desired_objects(patched, targets)}
    monitor = built["PodMonitor"]
    assert [item["port"] for item in monitor["spec"]["podMetricsEndpoints"]][1:] == ["exporter"]
    assert {"ports": [{"port": 9100, "protocol": "TCP"}]} in built["NetworkPolicy"]["spec"][
        "ingress"
    ]
    assert monitor["metadata"]["labels"] == {"release": "prometheus", **names.labels("demo")}


@pytest.mark.parametrize("value", [None, "$delete"])
def test_field_is_deleted_and_only_the_pod_patch_restarts_pods(value) -> None:
    patched = cluster(override=pod(securityContext={"fsGroup": value}))
    assert "fsGroup" not in pod_template(patched)["spec"]["securityContext"]
    sticky = cluster(override=service(sessionAffinity="ClientIP"))
    assert template_hash(sticky) == template_hash(cluster()) != template_hash(patched)


def pod(**spec):
    return {"podTemplate": {"spec": spec}}


def node(**fields):
    return pod(containers=[{"name": "raftkv", **fields}])


def sidecar(**fields):
    return pod(containers=[{"name": "mine", **fields}])


def claim_mounted(claim: str, *, source=None, **mount):
    volume = {"name": "v", "persistentVolumeClaim": {"claimName": claim, **(source or {})}}
    container = {"name": "mine", "volumeMounts": [{"name": "v", "mountPath": "/v", **mount}]}
    return pod(volumes=[volume], initContainers=[container])


def service(**spec):
    return {"service": {"spec": spec}}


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
        (scrape(path="/v1/kv"), "path"),
        (scrape(port="admin"), "port"),
        (claim_mounted("data-demo-1"), "a member's claim"),
        (node(envFrom=[{"prefix": "RAFT", "secretRef": {"name": "x"}}]), "prefix"),
        (pod(securityContext={"runAsNonRoot": "$delete"}), "runAsNonRoot"),
        (service(ports=[{"name": "mine", "port": 443, "targetPort": 7403}]), "targetPort"),
        (service(ports=[{"name": "mine"}]), "needs a port"),
    ],
)
def test_protected_field_is_refused_by_name(patch, named: str) -> None:
    (error,) = override.errors(cluster(override=patch)).values()
    assert error.startswith("spec.override.")
    assert named in error


@pytest.mark.parametrize(
    "patch",
    [
        claim_mounted("data-demo-1", readOnly=True),
        claim_mounted("data-demo-1", source={"readOnly": True}),
        claim_mounted("logs"),
        node(envFrom=[{"prefix": "OTEL_", "configMapRef": {"name": "x"}}]),
        pod(dnsPolicy="None"),
        service(internalTrafficPolicy="Local", ports=[{"name": "client", "port": 443}]),
    ],
)
def test_documented_field_is_allowed(patch) -> None:
    assert override.errors(cluster(override=patch)) == {}


ALIASES = [{"ip": "192.0.2.1", "hostnames": ["store"]}]
ARCHIVED = {"backup": {"to": "s3://backups", "continuous": True}}


async def test_backups_run_where_the_members_do(world: World) -> None:
    user = {"runAsUser": 1234, "fsGroup": "$delete"}
    patch = pod(hostAliases=ALIASES, securityContext=user, containers=[{"name": "a", "image": "a"}])
    patch |= service(ports=[{"name": "client", "port": 443}])
    await formed(world, replicas=1, override=patch, **ARCHIVED)
    (cron_job,), (archiver,) = map(world.kubernetes.of, ("cronjobs", "deployments"))
    for item in (cron_job["spec"]["jobTemplate"], archiver):
        spec = item["spec"]["template"]["spec"]
        assert (spec["hostAliases"], spec["securityContext"]["runAsUser"]) == (ALIASES, 1234)
        assert "fsGroup" not in spec["securityContext"]
        (container,) = spec["containers"]
        assert container["env"][0]["value"] == "https://demo.default.svc:443"


async def test_what_old_pods_use_stays_until_the_last_is_replaced(world: World) -> None:
    ca = generate_ca("clients", "default", cluster_domain="local", now=world.now).certificate
    exporter = sidecar(image="a", ports=[{"containerPort": 9100}])
    operator = await formed(world, tls={"mode": "Optional", "clientCA": ca}, override=exporter)
    old = set(uids(world).values())

    def kept() -> tuple[bool, bool]:
        access = world.kubernetes.get("configmaps", "demo-access")
        return "client_authorities" in str(access), "9100" in str(
            world.kubernetes.of("networkpolicies")
        )

    world.apply_cluster(
        tls={"mode": "Optional", "clientCAFrom": {"configMapName": "clients"}}, override=None
    )
    for _ in range(60):
        await world.step(operator)
        assert kept() == (True, True) or not old & set(uids(world).values())
    assert kept() == (False, False)


async def test_additions_to_the_pod_template_are_taken_over_and_removed(world: World) -> None:
    operator = await formed(world, replicas=1)
    (live,) = world.kubernetes.of("statefulsets")

    def manager(name: str, operation: str, **fields):
        template = {f"f:{key}": value for key, value in fields.items()}
        tree = {"f:spec": {"f:template": template}}
        return {"manager": name, "operation": operation, "fieldsV1": tree}

    restart = {"f:annotations": {f"f:{names.ANNOTATION_RESTARTED_AT}": {}}}
    rollout = manager("kubectl-rollout", "Update", metadata=restart)
    live["spec"]["template"]["spec"]["nodeSelector"] = {"a": "b"}
    live["metadata"]["managedFields"] = [
        manager(names.FIELD_MANAGER, "Apply", spec={"f:containers": {}}),
        rollout,
        manager("kubectl-edit", "Update", spec={"f:nodeSelector": {}}),
    ]
    world.kubernetes.put("statefulsets", live)
    await world.settle(operator)
    (live,) = world.kubernetes.of("statefulsets")
    ours = manager(names.FIELD_MANAGER, "Apply", spec={"f:containers": {}, "f:nodeSelector": {}})
    assert live["metadata"]["managedFields"] == [ours, rollout]
    assert "nodeSelector" not in live["spec"]["template"]["spec"]
    assert world.condition("Ready")[0] == "True"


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
