"""Enforcement of access rules, etcd users, and certificate expiry."""

import json
from datetime import timedelta

import pytest
from msgspec import structs

from raftkv_operator.model.observed import NodeCertificate
from raftkv_operator.model.spec import BackupSpec, RestoreSpec
from raftkv_operator.resources import backup_job
from raftkv_operator.status.report import build_status, events_between
from tests.operator.examples import (
    NOW,
    cluster,
    make_plan,
    observed,
    record,
    recorded,
    running_pods,
)
from tests.operator.fake_kubernetes import RefusedError
from tests.operator.scenarios import ANONYMOUS, DISABLED, assert_settled, formed, message, uids

GRANTS = [{"serviceAccount": "checkout", "role": "write"}]
CHANGES = [
    {"tls": {"mode": "Required"}},
    {"tls": {"mode": "Optional"}, "access": GRANTS},
]


@pytest.mark.parametrize("change", CHANGES)
async def test_never_ready_before_every_member_enforces_a_change(world, change):
    operator = await formed(world)
    world.tls.deaf.add("demo-1")
    world.apply_cluster(**change)
    for _ in range(8):
        await world.step(operator)
        world.now += timedelta(minutes=1)
        if world.status()["observedGeneration"] == 2:
            assert world.condition("Ready")[0] == "False"
            assert world.condition("Progressing")[0] == "True"
            assert world.condition("Encrypted") != ("True", "Required")
    assert "demo-1 to load" in message(world, "Progressing")
    world.tls.deaf.clear()
    await world.settle(operator)
    assert world.condition("Ready") == ("True", "AsSpecified")
    assert world.condition("Encrypted") == ("True", change["tls"]["mode"])


async def test_kubelets_are_prompted_once_and_no_pod_restarts(world):
    operator = await formed(world)
    before = uids(world)
    world.tls.is_lazy = True
    world.apply_cluster(**CHANGES[1])
    await world.settle(operator)
    assert_settled(world, 3)
    assert uids(world) == before
    assert world.kubernetes.requests.count("PATCH pods/demo-0") == 1


@pytest.mark.parametrize(("spec", "config_map"), [({}, "demo-access"), (DISABLED, "demo-auth")])
async def test_operator_and_backups_authenticate_once_users_are_enabled(world, spec, config_map):
    operator = await formed(world, replicas=1, backup={"to": "s3://backups"}, **spec)
    world.tls.has_users = True
    world.apply_cluster(replicas=2)
    await world.settle(operator)
    assert_settled(world, 2)
    access = json.loads(world.kubernetes.get("configmaps", config_map)["data"]["access.json"])
    assert access["backups"] == "system:serviceaccount:default:demo-node"
    assert access["grants"] is None
    assert access["tokens"]["audience"] in json.dumps(world.kubernetes.of("cronjobs"))


async def test_member_that_rejects_the_operator_is_reported_and_kept(world):
    world.kubernetes.rejections["GET jwks"] = RefusedError(403, "Forbidden", "no keys")
    operator = await formed(world, nodeFailure={"replaceAfter": "10s"}, **DISABLED, **ANONYMOUS)
    before = uids(world)
    world.tls.has_users = True
    world.idle = timedelta(hours=1)
    await world.settle(operator)
    assert world.condition("Degraded") == ("True", "NodeRefused")
    assert world.condition("Available") == ("True", "Serving")
    assert uids(world) == before


@pytest.mark.parametrize(("now", "reason"), [(0, "ExpiresSoon"), (2e9, "Expired")])
def test_expiring_certificate_is_a_warning(now, reason):
    subject = cluster(status=recorded())
    first, *others = running_pods()
    healthy = observed(subject, (first, *others), is_serving=True)
    certificate = NodeCertificate(use="tls", subject="CN=kv", not_after=NOW, expiring=True)
    first = structs.replace(first, node=structs.replace(first.node, certificates=(certificate,)))
    expiring = structs.replace(healthy, pods=(first, *others), now_seconds=now)
    before, after = (
        build_status(subject, seen, make_plan(subject, seen), (), NOW)
        for seen in (healthy, expiring)
    )
    assert before.condition("CertificateExpiring").status == "False"
    assert after.condition("CertificateExpiring").reason == reason
    assert after.condition("Ready").status == "True"
    (event,) = events_between("uid", before, after)
    assert event.type == "Warning"
    assert "CN=kv" in event.message
    assert NOW in event.message


@pytest.mark.parametrize(
    ("to", "source", "checked"),
    [
        ("pvc://a/kv", "pvc://a/old", "/backups/kv/default/demo"),
        ("pvc://b/kv", "pvc://a/old", None),
        ("s3://b/kv", "s3://a/old", "s3://b/kv/default/demo"),
        ("gs://b/kv", "s3://a/old", None),
    ],
)
def test_restore_checks_the_backup_destination_if_it_can_read_it(to, source, checked):
    subject = cluster()
    subject = structs.replace(subject, spec=structs.replace(subject.spec, backup=BackupSpec(to=to)))
    restore = RestoreSpec(source=source, discard_newer="0a" * 16)
    job = backup_job.build_restore(subject, restore, record(1), assigns_users=False)
    (container,) = job["spec"]["template"]["spec"]["containers"]
    env = {item["name"]: item["value"] for item in container["env"]}
    assert env.get("RAFTKV_BACKUPS_TO") == checked
    assert f"--discard-newer={'0a' * 16}" in container["args"]


def test_paths_in_a_report_become_urls_that_the_spec_accepts():
    text = "/backups/kv holds: /backups/kv/backups/a (3 keys), /backups; not /backups2"
    assert backup_job.public_urls("pvc://nas/kv", text) == (
        "pvc://nas/kv holds: pvc://nas/kv/backups/a (3 keys), pvc://nas; not /backups2"
    )
