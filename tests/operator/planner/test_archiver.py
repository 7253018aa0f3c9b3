"""The archiver of the production manifest: when it counts as interrupted, and where it runs."""

import json
from datetime import timedelta

import pytest

from raftkv_operator.model.objects import seconds_of, time_text
from tests.operator.planner.backup_pods import backup_pod
from tests.operator.production import PRODUCTION, edited
from tests.operator.scenarios import formed, message, reasons

LOST_MACHINE = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"]


class Archiver:
    """Acts as the kubelet and the Deployment controller."""

    def __init__(self, world, operator):
        self.world, self.operator = world, operator

    @property
    def now(self):
        return time_text(self.world.now.timestamp())

    def start(self, name="first", *, is_deployment_current=True):
        template = self.world.kubernetes.get("deployments", "demo-archive")["spec"]["template"]
        self.pod = backup_pod(name, "") | {"spec": template["spec"] | {"nodeName": "node1"}}
        self.pod["metadata"]["creationTimestamp"] = self.now
        self.pod["metadata"]["labels"]["app.kubernetes.io/component"] = "archive"
        self.container = self.pod["status"]["containerStatuses"][0]
        self.container["state"] = {"running": {"startedAt": self.now}}
        self.set_ready(False, is_deployment_current=is_deployment_current)

    def set_ready(self, is_ready, *, is_deployment_current=True):
        changed = {"status": str(is_ready), "lastTransitionTime": self.now}
        self.pod["status"]["conditions"] = [{"type": "Ready", **changed}]
        self.world.kubernetes.put("pods", self.pod)
        if is_deployment_current:
            deployment = self.world.kubernetes.get("deployments", "demo-archive")
            status = {"conditions": [{"type": "Available", **changed}]}
            self.world.kubernetes.put("deployments", deployment | {"status": status})

    def exit(self, code, **report):
        ended = {"exitCode": code, "finishedAt": self.now, "message": json.dumps(report)}
        self.container["lastState"] = {"terminated": ended}
        self.container["state"] = {"running": {"startedAt": self.now}}
        self.set_ready(False)

    async def backed_up_after(self, **time):
        self.world.now += timedelta(**time)
        await self.world.settle(self.operator)
        return self.world.condition("BackedUp")


@pytest.fixture
async def archiver(world):
    """An archiver that has been ready for an hour."""
    archiver = Archiver(world, await formed(world, **PRODUCTION))
    archiver.start()
    assert await archiver.backed_up_after(minutes=9) == ("False", "NoneYet")
    archiver.set_ready(True)
    assert await archiver.backed_up_after(hours=1) == ("True", "Verified")
    return archiver


@pytest.mark.parametrize("has_crashed_before", [False, True])
async def test_archiver_that_stops_being_ready_is_a_gap(world, archiver, has_crashed_before):
    if has_crashed_before:
        archiver.exit(1, archived_until=archiver.now, error="an old error")
        await archiver.backed_up_after(seconds=20)
        archiver.set_ready(True)
        assert await archiver.backed_up_after(hours=1) == ("True", "Verified")
    last_upload = world.now.timestamp()
    world.now += timedelta(seconds=150)  # until its probe has failed three times
    archiver.set_ready(False)
    assert await archiver.backed_up_after(seconds=30) == ("False", "ArchiveGap")
    assert "kubectl logs deployment/demo-archive" in message(world, "BackedUp")
    since = seconds_of(world.status()["backup"]["archiveGap"]["since"])
    assert last_upload - 60 <= since <= last_upload


async def test_gap_lasts_until_an_archiver_is_ready(world, archiver):
    archiver.set_ready(False)
    await archiver.backed_up_after(minutes=1)
    gap = world.status()["backup"]["archiveGap"]
    world.kubernetes.remove("pods", "first")
    archiver.start("second")
    await archiver.backed_up_after(seconds=10)
    assert world.status()["backup"]["archiveGap"] == gap
    archiver.set_ready(True)
    assert await archiver.backed_up_after(seconds=10) == ("True", "Verified")


@pytest.mark.parametrize("restarted", ["pod", "container", "kubelet"])
async def test_ordinary_restart_is_quiet(world, archiver, restarted):
    if restarted == "pod":
        archiver.pod["metadata"]["deletionTimestamp"] = archiver.now
        archiver.set_ready(False, is_deployment_current=False)
        await archiver.backed_up_after(seconds=40)
        archiver.start("second")
    elif restarted == "container":
        archiver.exit(0, archived_until=archiver.now)
    else:
        archiver.set_ready(False)
    seconds = 20 if restarted == "kubelet" else 300
    assert await archiver.backed_up_after(seconds=seconds) == ("True", "Verified")
    assert "archiving is running" not in message(world, "BackedUp")
    assert "ArchiveGap" not in reasons(world)
    assert await archiver.backed_up_after(minutes=6) == ("False", "ArchiveGap"), "it has not ended"


def tolerated_seconds(item):
    tolerations = item["spec"]["template"]["spec"].get("tolerations", ())
    return [(each.get("key"), each.get("tolerationSeconds")) for each in tolerations]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, [(key, 30) for key in LOST_MACHINE]),
        ({"backup": {"to": "pvc://nas"}}, []),
        ({"podTemplate": {"tolerations": [{"operator": "Exists"}]}}, [(None, None)]),
        (
            {"podTemplate": {"tolerations": [{"operator": "Exists", "effect": "NoSchedule"}]}},
            [(None, None), *((key, 30) for key in LOST_MACHINE)],
        ),
        (
            {"backup": {"podTemplate": {"tolerations": [{"key": LOST_MACHINE[1]}]}}},
            [(LOST_MACHINE[1], None), (LOST_MACHINE[0], 30)],
        ),
    ],
)
async def test_archiver_alone_leaves_a_lost_machine_early(world, change, expected):
    await formed(world, **edited(PRODUCTION, change))
    (archiver,), (cron_job,), (members,) = map(
        world.kubernetes.of, ("deployments", "cronjobs", "statefulsets")
    )
    assert tolerated_seconds(archiver) == expected
    for other in (members, cron_job["spec"]["jobTemplate"]):
        assert all(seconds is None for _, seconds in tolerated_seconds(other))


# ---- A new archiver that encrypts -----------------------------------------------------------

USAGE = "Usage: raftkv backup follow [OPTIONS]\n\nError: No such option '--encryption-keys'."


async def successor(previous, secret="backup-keys", name="second"):
    """Set the Secret of the keys, and create the new template's pod beside the previous one."""
    world = previous.world
    world.apply_cluster(**edited(PRODUCTION, {"backup": {"encryptionSecretName": secret}}))
    await world.settle(previous.operator)
    new = Archiver(world, previous.operator)
    new.start(name, is_deployment_current=False)
    return new


async def take_over(new, previous):
    new.set_ready(True)
    assert await new.backed_up_after(seconds=10) == ("True", "Verified")
    new.world.kubernetes.remove("pods", previous.pod["metadata"]["name"])
    assert await new.backed_up_after(minutes=1) == ("True", "Verified")


def missing_secret(new):
    new.container["state"] = {"waiting": {"reason": "ContainerCreating"}}
    new.set_ready(False, is_deployment_current=False)
    pod = new.world.kubernetes.get("pods", new.pod["metadata"]["name"])
    new.world.kubernetes.warn(pod, "FailedMount", 'secret "backup-keys" not found')
    return 'secret "backup-keys" not found'


def old_image(new):
    new.container["lastState"] = {"terminated": {"exitCode": 2, "message": USAGE}}
    new.container["state"] = {"waiting": {"reason": "CrashLoopBackOff"}}
    new.set_ready(False, is_deployment_current=False)
    return "spec.image is too old"


def malformed_keys(new):
    ended = {"exitCode": 1, "message": json.dumps({"error": "line 1 is not a key"})}
    new.container["lastState"] = {"terminated": ended}
    new.set_ready(False, is_deployment_current=False)
    return "line 1 is not a key"


def report_on_deployment(world, **condition):
    deployment = world.kubernetes.get("deployments", "demo-archive")
    status = {"conditions": [*deployment["status"]["conditions"], condition]}
    world.kubernetes.put("deployments", deployment | {"status": status})
    return condition["message"]


def refused_pod(new):
    new.world.kubernetes.remove("pods", new.pod["metadata"]["name"])
    return report_on_deployment(new.world, type="ReplicaFailure", status="True", message="quota")


def never_ready(new):
    return report_on_deployment(new.world, type="Progressing", status="False", message="timed out")


@pytest.mark.parametrize(
    "fault", [missing_secret, old_image, malformed_keys, refused_pod, never_ready]
)
async def test_archiver_that_cannot_start_encrypting_is_reported(world, archiver, fault):
    new = await successor(archiver)
    cause = fault(new)
    assert await new.backed_up_after(seconds=20) == ("False", "Stalled")
    assert cause in message(world, "BackedUp")
    assert "still archived unencrypted" in message(world, "BackedUp")
    assert "BackupStalled" in reasons(world)
    assert "archiveGap" not in world.status()["backup"]
    new.container["state"] = {"running": {"startedAt": new.now}}
    await take_over(new, archiver)


async def test_stalled_job_does_not_hide_that_changes_are_unencrypted(world, archiver):
    new = await successor(archiver)
    missing_secret(new)
    world.kubernetes.start_backup()
    world.kubernetes.remove("pods", "now-x7k2p")
    world.kubernetes.refused_pods["now"] = "exceeded quota"
    assert await new.backed_up_after(seconds=20) == ("False", "Stalled")
    assert "still archived unencrypted" in message(world, "BackedUp")


async def test_failing_archiver_stays_reported_while_it_is_briefly_ready(archiver):
    new = await successor(archiver)
    malformed_keys(new)
    new.set_ready(True)  # its probe has found the report of the error
    assert await new.backed_up_after(seconds=2) == ("False", "Stalled")


@pytest.mark.parametrize(("secret", "fault"), [("typo", missing_secret), ("first", old_image)])
async def test_previous_archiver_that_encrypts_is_reported_as_such(world, archiver, secret, fault):
    encrypting = await successor(archiver, "first")
    await take_over(encrypting, archiver)
    fault(await successor(encrypting, secret, "third"))
    assert await archiver.backed_up_after(seconds=20) == ("False", "Stalled")
    assert "encrypted with the keys of Secret first" in message(world, "BackedUp")
    assert "unencrypted" not in message(world, "BackedUp")


async def test_missing_keys_are_a_gap_without_a_previous_archiver(world, archiver):
    new = await successor(archiver)
    world.kubernetes.remove("pods", "first")
    cause = missing_secret(new)
    assert await new.backed_up_after(seconds=20) == ("False", "ArchiveGap")
    assert cause in message(world, "BackedUp")


async def test_ordinary_rollout_of_an_encrypting_archiver_is_quiet(world, archiver):
    for name in ("second", "third"):
        archiver.exit(1, error="an old error")
        archiver.set_ready(True)
        await archiver.backed_up_after(minutes=1)
        new = await successor(archiver, name=name)
        assert await new.backed_up_after(minutes=5) == ("True", "Verified")
        await take_over(new, archiver)
        archiver = new
    assert "BackupStalled" not in reasons(world)


async def test_archiver_of_an_earlier_destination_does_not_count(world, archiver):
    world.apply_cluster(**edited(PRODUCTION, {"backup": {"to": "s3://typo"}}))
    assert await archiver.backed_up_after(seconds=1) == ("False", "NoneYet")
    new = Archiver(world, archiver.operator)
    new.start("second", is_deployment_current=False)
    new.exit(1, error="no such bucket")
    assert await new.backed_up_after(seconds=10) == ("False", "Stalled")
    assert "in s3://backups/raftkv/default/demo, because" in message(world, "BackedUp")
    await take_over(new, archiver)
