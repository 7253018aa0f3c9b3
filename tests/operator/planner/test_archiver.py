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

    def start(self, name="first"):
        self.pod = backup_pod(name, "")
        self.pod["metadata"]["labels"]["app.kubernetes.io/component"] = "archive"
        self.container = self.pod["status"]["containerStatuses"][0]
        self.container["state"] = {"running": {"startedAt": self.now}}
        self.set_ready(False)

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
