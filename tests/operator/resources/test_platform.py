"""The fields that platform teams need: metadata, node settings, certificates and Job pods."""

import json
import re

import pytest
import yaml
from msgspec import structs

from raftkv.server.auth.access_file import parse_access
from raftkv.server.config.flags import parse_flags
from raftkv.server.config.settings import resolve
from raftkv_operator.model.spec import NodeSettings
from raftkv_operator.resources import access_config_map, backup_job, client_service, node_settings
from raftkv_operator.resources.stateful_set import pod_template, template_hash
from tests.operator.examples import cluster, encrypted, record
from tests.operator.pages import PAGE
from tests.operator.scenarios import assert_settled, formed, message
from tests.support.certificates import Authority
from tools.crd import schema_of

TEAM = {"labels": {"team": "a", "app.kubernetes.io/name": "x"}, "annotations": {"mesh": "off"}}


def pods_of_backups(subject):
    backup, restore = subject.spec.backup, subject.spec.restore
    cron_job = backup_job.build(subject, backup, assigns_users=False)
    archive = backup_job.build_archive(subject, backup, replicas=1, assigns_users=False)
    job = backup_job.build_restore(subject, restore, record(1), assigns_users=False)
    return [item["spec"]["template"] for item in (cron_job["spec"]["jobTemplate"], archive, job)]


def environment(template):
    return {item["name"]: item.get("value") for item in template["spec"]["containers"][0]["env"]}


async def test_inherited_metadata_reaches_every_object_pod_and_claim(world):
    world.kubernetes.absent.clear()
    spec = {"backup": {"to": "s3://b", "continuous": True}, "monitoring": {"podMonitor": True}}
    operator = await formed(world, **spec)
    world.apply_cluster(inheritedMetadata=TEAM)
    await world.settle(operator)
    assert_settled(world, 3)
    world.kubernetes.start_backup()
    # Secrets cannot be changed, and EndpointSlices are Kubernetes' own.
    others = ("events", "raftkvclusters", "secrets", "endpointslices")
    items = [item for key, item in world.kubernetes.objects.items() if key[0] not in others]
    assert len(items) > 15
    for item in items:
        labels = item["metadata"]["labels"]
        assert (labels["team"], labels["app.kubernetes.io/name"]) == ("a", "raftkv")
        if item["metadata"]["name"] != "now-x7k2p":  # the fake copies only labels
            assert item["metadata"]["annotations"]["mesh"] == "off"


def test_documented_egress_policies_let_backup_pods_reach_members_and_buckets():
    (block,) = re.findall(r"```yaml\n([^`]*name: raftkv-buckets[^`]*)```", PAGE)
    members, buckets = (policy["spec"] for policy in yaml.safe_load_all(block))
    (components,) = buckets["podSelector"]["matchExpressions"]
    ports = {port["port"] for rule in members["egress"] for port in rule["ports"]}
    for template in pods_of_backups(cluster(backup={"to": "s3://b"}, restore={"from": "s3://b"})):
        labels = template["metadata"]["labels"]
        for policy in (members, buckets):
            assert policy["podSelector"]["matchLabels"].items() <= labels.items()
        assert labels[components["key"]] in components["values"]
        assert int(environment(template)["RAFTKV_ENDPOINTS"].rpartition(":")[2]) in ports


def test_backup_archive_and_restore_pods_are_configurable():
    own = {
        "resources": {"limits": {"memory": "1Gi"}},
        "podTemplate": {"labels": {"team": "b"}, "priorityClassName": "low"},
    }
    subject = cluster(
        podTemplate={**TEAM, "nodeSelector": {"disk": "ssd"}},
        backup={"to": "s3://b", "scratchSize": "5Gi", "keepFor": "30d", **own},
        restore={"from": "s3://b", **own},
    )
    templates = pods_of_backups(subject)
    for template in templates:
        assert template["metadata"]["labels"]["team"] == "b"
        assert template["metadata"]["labels"]["app.kubernetes.io/name"] == "raftkv"
        assert template["metadata"]["annotations"] == {"mesh": "off"}
        assert template["spec"]["priorityClassName"] == "low"
        assert template["spec"]["nodeSelector"] == {"disk": "ssd"}
        assert template["spec"]["containers"][0]["resources"]["limits"] == {"memory": "1Gi"}
        assert "RAFTKV_ACCESS_WAIT" in environment(template)
    assert '"5Gi"' in json.dumps(templates[0]["spec"]["volumes"][0])
    assert "--keep-for=30d" in templates[0]["spec"]["containers"][0]["args"]


@pytest.mark.parametrize("size", [4194304, "4Mi"])
def test_node_settings_become_flags_and_restart_the_pods(size):
    subject = cluster(settings={"maxValueBytes": size, "maxWatchers": 0, "logFormat": "json"})
    assert node_settings.choices(subject) == {
        "RAFTKV_MAX_VALUE_BYTES": "4194304",
        "RAFTKV_MAX_WATCHERS": "0",
        "RAFTKV_LOG_FORMAT": "json",
    }
    assert template_hash(subject) != template_hash(cluster())


@pytest.mark.parametrize("bound", ["minimum", "maximum"])
def test_node_accepts_every_limit_that_the_crd_allows(bound, tmp_path):
    schema = schema_of(NodeSettings)["properties"]
    ops, watchers = schema["maxTxnOps"][bound], schema["maxWatchers"][bound]
    value = {"minimum": 1, "maximum": 16 << 20}[bound]
    flags = parse_flags(
        data=tmp_path, max_txn_ops=ops, max_watchers=watchers, max_value_bytes=value
    )
    assert resolve(flags, "demo-0").flags.max_txn_ops == ops


@pytest.mark.parametrize(("mode", "protocol"), [("Disabled", None), ("Required", "https")])
def test_service_never_declares_http_1(mode, protocol):
    (port,) = client_service.build(cluster(tls={"mode": mode}))["spec"]["ports"]
    assert port.get("appProtocol") == protocol


def test_client_ca_and_common_names_reach_the_nodes(tmp_path):
    pem = Authority(tmp_path / "ca").cert.read_text()
    subject = cluster(
        status=encrypted(),
        tls={"mode": "Required", "clientCA": f"# Größe\n{pem}"},
        access=[{"commonName": "kube-apiserver", "role": "write", "prefix": "/registry/"}],
    )
    text = access_config_map.build(subject, subject.tls, None)["data"]["access.json"]
    assert json.loads(text)["client_authorities"] == pem
    assert parse_access(text.encode()).by_subject["cn:kube-apiserver"][0].prefix == b"/registry/"


async def test_invalid_client_ca_is_reported_and_kept_from_the_nodes(world):
    broken = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
    await formed(world, replicas=1, tls={"mode": "Optional", "clientCA": broken})
    assert "clientCA" in message(world, "Degraded")
    assert "client_authorities" not in json.dumps(world.kubernetes.of("configmaps"))


def test_own_certificate_can_cover_the_service_names():
    tls = {"mode": "Required", "secretName": "kv"}
    spec = {"status": encrypted(), "backup": {"to": "s3://b"}, "restore": {"from": "s3://b"}}
    before = cluster(tls=tls, **spec)
    after = cluster(tls={**tls, "secretForServices": True}, **spec)
    assert template_hash(before) != template_hash(after)
    assert "demo.default.svc" in environment(pod_template(before))["RAFTKV_TLS_NAMES"]
    assert "demo.default.svc" not in environment(pod_template(after))["RAFTKV_TLS_NAMES"]
    for template in pods_of_backups(after):
        assert environment(template)["RAFTKV_ENDPOINTS"].startswith("https://demo-0.demo-peers.")


@pytest.mark.parametrize("is_permitted", [True, False])
def test_short_pod_names_are_requested_only_from_a_ca_that_permits_them(is_permitted):
    status = encrypted()
    ca = structs.replace(status.tls.authorities[0], short_names=is_permitted)
    status = structs.replace(status, tls=structs.replace(status.tls, authorities=(ca,)))
    hosts = environment(pod_template(cluster(status=status)))["RAFTKV_TLS_NAMES"].split(",")
    assert ("$(RAFTKV_ID).demo-peers" in hosts) is is_permitted


@pytest.mark.parametrize("loss", [None, "secret", "owned"])
async def test_recreated_cluster_keeps_its_ca_if_the_secret_remains(world, loss):
    storage = {"whenDeleted": "Delete" if loss == "owned" else "Retain"}
    await formed(world, replicas=1, storage=storage)
    before = world.status()["tls"]["authorities"]
    world.kubernetes.remove("raftkvclusters", "demo")
    assert len(world.kubernetes.of("secrets")) == (loss != "owned")
    if loss == "secret":
        world.kubernetes.remove("secrets", before[0]["secret"])
    await formed(world, replicas=1)
    assert (world.status()["tls"]["authorities"] == before) is (loss is None)
    assert len(world.kubernetes.of("secrets")) == 1
