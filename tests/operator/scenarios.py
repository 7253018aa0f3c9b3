"""Operations on a formed cluster, each with its expected result.

The fakes fail the test if the operator removes a needed voter or breaks the quorum.
"""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import msgspec
import pytest

from raftkv_operator.model.objects import JsonObject
from raftkv_operator.model.observed import NodeUpgrade
from raftkv_operator.model.status import CaRecord
from raftkv_operator.planner.encryption import fingerprint
from tests.operator.fake_kubernetes import HOSTNAME
from tests.operator.planner.backup_pods import backup_pod
from tests.operator.production import PRODUCTION, edited
from tests.operator.world import CrashError, Operator, World

ANONYMOUS = {"allowAnonymous": True, "networkPolicy": {"clientFrom": [{"podSelector": {}}]}}


async def formed(world: World, **spec: Any) -> Operator:
    """An operator and a settled cluster. Its restore, if it has one, finds no backup."""
    if spec.get("monitoring", {}).get("podMonitor"):
        world.kubernetes.absent.clear()
    world.apply_cluster(**spec)
    operator = world.operator()
    await world.settle(operator)
    if pod := world.kubernetes.get("pods", "demo-restore-x7k2p"):
        ended = backup_pod("", "2026-11-21T10:00:00Z", message='{"restored": false}')
        world.kubernetes.put("pods", {**pod, "status": ended["status"]})
        await world.settle(operator)
        world.kubernetes.remove("jobs", "demo-restore")  # as its TTL does
        await world.settle(operator)
    assert world.condition("Available") == ("True", "Serving")
    operator.failpoints.reached.clear()
    return operator


def pods(world: World) -> list[str]:
    """Return the names of all pods, except that of a first backup."""
    found = (pod["metadata"]["name"] for pod in world.kubernetes.of("pods"))
    return [name for name in found if not name.startswith("demo-backup-")]


def claims(world: World) -> list[str]:
    return [item["metadata"]["name"] for item in world.kubernetes.of("persistentvolumeclaims")]


def uids(world: World) -> dict[str, str]:
    return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in world.kubernetes.of("pods")}


def images(world: World) -> set[str]:
    found = (pod for pod in world.kubernetes.of("pods") if pod["metadata"]["name"] in pods(world))
    return {pod["spec"]["containers"][0]["image"] for pod in found}


def reasons(world: World) -> list[str]:
    return [item["reason"] for item in world.kubernetes.of("events")]


def assert_settled(world: World, voters: int) -> None:
    """Assert a healthy, settled cluster of ``voters`` members."""
    expected = [f"demo-{ordinal}" for ordinal in range(voters)]
    status = world.status()
    assert world.nodes.voters() == pods(world) == expected
    assert [member["name"] for member in status["members"]] == expected
    assert status["readyReplicas"] == voters
    assert world.condition("Available") == ("True", "Serving")
    assert world.condition("Degraded") == ("False", "Healthy")
    assert world.condition("Progressing") == ("False", "Settled")
    assert "operation" not in status
    assert len(world.nodes.formed) == 1


def message(world: World, kind: str) -> str:
    (found,) = [item for item in world.status()["conditions"] if item["type"] == kind]
    return str(found["message"])


# ---- scenarios ------------------------------------------------------------------------------


class Scenario:
    """An initial spec, a change, and the expected result."""

    def __init__(
        self,
        before: dict[str, Any],
        change: Callable[[World], None],
        expect: Callable[[World], None],
        *,
        then: dict[str, Any] | None = None,
        idle: timedelta = timedelta(),
    ) -> None:
        self.before = before
        self.idle = idle
        self.then = then  # applied and settled before the change
        self.change = change
        self.expect = expect


def apply(**spec: Any) -> Callable[[World], None]:
    return lambda world: world.apply_cluster(**spec)


def lose_volume(*lost: str) -> Callable[[World], None]:
    def change(world: World) -> None:
        for pod in lost:
            world.nodes.lose_volume(pod)

    return change


def settled(voters: int, **more: Callable[[World], bool]) -> Callable[[World], None]:
    def expect(world: World) -> None:
        assert_settled(world, voters)
        for name, check in more.items():
            assert check(world), name

    return expect


def asleep(world: World) -> None:
    assert pods(world) == []
    assert claims(world) == ["data-demo-0", "data-demo-1", "data-demo-2"]
    assert world.condition("Available") == ("False", "Hibernated")
    assert world.condition("Ready") == ("True", "Hibernated")
    assert world.condition("Degraded") == ("False", "Healthy")
    hibernated = [member["pod"] for member in world.status()["hibernated"]]
    assert sorted(hibernated) == ["demo-0", "demo-1", "demo-2"]


def delete_claims(world: World, *ordinals: int) -> None:
    """`kubectl delete pvc`: while a pod uses a claim, it is only marked."""
    for ordinal in ordinals:
        claim = world.kubernetes.get("persistentvolumeclaims", f"data-demo-{ordinal}")
        assert claim is not None
        claim["metadata"]["deletionTimestamp"] = "2026-11-21T10:00:00Z"
        world.kubernetes.put("persistentvolumeclaims", claim, is_spec_changed=False)


def machine_lost(world: World) -> None:
    """Power off demo-2's machine, which Kubernetes has reported as unready for an hour."""
    for ordinal in range(3):
        world.kubernetes.put_machine(
            f"m{ordinal}", is_up=ordinal != 2, since="2026-11-21T09:00:00Z"
        )
        world.kubernetes.put_volume(f"demo-{ordinal}", {HOSTNAME: f"m{ordinal}"})
    world.nodes.silent.add("demo-2")
    pod = world.kubernetes.get("pods", "demo-2")
    assert pod is not None
    condition = {"type": "Ready", "status": "False", "lastTransitionTime": "2026-11-21T09:00:00Z"}
    pod["status"]["conditions"] = [condition]
    pod["spec"]["nodeName"] = "m2"
    world.kubernetes.put("pods", pod, is_spec_changed=False)
    remove = world.kubernetes.on_claim_gone

    def revive(name: str) -> None:
        remove(name)
        world.nodes.silent.discard(name)

    world.kubernetes.on_claim_gone = revive


def broken_pod(world: World) -> None:
    """demo-2 runs an image that never starts, and the spec is corrected."""
    pod = world.kubernetes.get("pods", "demo-2")
    assert pod is not None
    world.nodes.broken.add(pod["metadata"]["uid"])
    world.apply_cluster(image="raftkv:2")


def owned(world: World) -> bool:
    """Return whether all claims are owned by the cluster."""
    claims = world.kubernetes.of("persistentvolumeclaims")
    return all(claim["metadata"].get("ownerReferences") for claim in claims)


def switched(world: World) -> list[JsonObject]:
    """The objects that a setting can switch off."""
    plurals = ("networkpolicies", "poddisruptionbudgets", "podmonitors", "cronjobs", "deployments")
    return [item for plural in plurals for item in world.kubernetes.of(plural)]


def sizes(world: World) -> set[str]:
    return {
        item["spec"]["resources"]["requests"]["storage"]
        for item in world.kubernetes.of("persistentvolumeclaims")
    }


def template_size(world: World) -> str:
    item = world.kubernetes.get("statefulsets", "demo")
    assert item is not None
    template = item["spec"]["volumeClaimTemplates"][0]
    return str(template["spec"]["resources"]["requests"]["storage"])


def grown(world: World) -> bool:
    return sizes(world) == {"2Gi"} and template_size(world) == "2Gi"


def classes(world: World) -> list[str | None]:
    return [
        item["spec"].get("storageClassName")
        for item in world.kubernetes.of("persistentvolumeclaims")
    ]


def share_a_machine(world: World) -> None:
    """demo-2 has moved to the machine of demo-1, and its next pod gets another one."""
    moved = uids(world)["demo-2"]

    def schedule() -> None:
        for pod in world.kubernetes.of("pods"):
            is_moved = pod["metadata"]["uid"] == moved and "placement" in world.status()
            pod["spec"]["nodeName"] = "demo-1" if is_moved else pod["metadata"]["name"]

    world.on_pods = schedule


def encrypted(world: World, *, step: int = 3) -> bool:
    """Return whether the status, all nodes and all connections are at this TLS step."""
    states = [world.tls.status_of(pod) for pod in pods(world)]
    if step == 0:
        return world.status()["tls"]["step"] == 0 and states == [None, None, None]
    (ca,) = world.status()["tls"]["authorities"]
    trusted = (fingerprint(msgspec.convert(ca, CaRecord)),)
    return world.status()["tls"]["step"] == step and all(
        item is not None
        and (item.step, item.plain_links) == (step, 0)
        and (item.issued_by, item.authorities) == (*trusted, trusted)
        for item in states
    )


def lose_secret(world: World) -> None:
    """Delete the CA's Secret and restart a pod, which then cannot start."""
    (secret,) = world.kubernetes.of("secrets")
    world.kubernetes.remove("secrets", secret["metadata"]["name"])
    world.kubernetes.remove("pods", "demo-1")


def require_tokens(world: World) -> None:
    world.tls.is_lazy = True
    world.apply_cluster(tls={"mode": "Required"}, access=[{"serviceAccount": "a", "role": "read"}])


def stall_backup(world: World) -> None:
    """A quota refuses a backup's pod, and the spec is then changed."""
    world.kubernetes.refused_pods["now"] = "exceeded quota"
    world.kubernetes.start_backup()
    world.now += timedelta(minutes=1)
    world.apply_cluster(backup={"to": "s3://other"})


PENDING = NodeUpgrade(
    state="pending",
    level=4,
    supported_level=5,
    rollback_possible=True,
    rollback_to="2.0",
    finalizes_at="2026-11-22T10:00:00Z",
)


def hold_upgrade(world: World) -> None:
    world.nodes.upgrade = PENDING
    world.apply_cluster(upgrade={"hold": True})


OPTIONAL = {"tls": {"mode": "Optional"}}
DISABLED = {"tls": {"mode": "Disabled"}}
# Longer than any wait in a TLS change.
TEN_MINUTES = timedelta(minutes=11)

SCENARIOS = {
    "up": Scenario({}, apply(replicas=5), settled(5)),
    "down": Scenario(
        {"replicas": 5},
        apply(replicas=3),
        settled(3, kept=lambda world: len(claims(world)) == 5),
    ),
    "to-one": Scenario({}, apply(replicas=1), settled(1)),
    "up-onto-a-kept-claim": Scenario(
        {},
        apply(replicas=3),
        settled(3, kept=lambda world: len(world.nodes.volumes) == 3),
        then={"replicas": 2},
    ),
    "scaled-claims-deleted": Scenario(
        {"replicas": 5, "storage": {"whenScaled": "Delete"}},
        apply(replicas=3),
        settled(3, deleted=lambda world: claims(world) == [f"data-demo-{i}" for i in range(3)]),
    ),
    "image": Scenario(
        {}, apply(image="raftkv:2"), settled(3, image=lambda world: images(world) == {"raftkv:2"})
    ),
    "restart": Scenario({}, apply(restartAt="2026-11-21T10:00:00Z"), settled(3)),
    "image-of-one": Scenario(
        {"replicas": 1},
        apply(image="raftkv:2"),
        settled(1, image=lambda world: images(world) == {"raftkv:2"}),
    ),
    "image-and-up": Scenario(
        {},
        apply(image="raftkv:2", replicas=5),
        settled(5, image=lambda world: images(world) == {"raftkv:2"}),
    ),
    "volume-lost": Scenario(
        {},
        lose_volume("demo-1"),
        settled(3, reported=lambda world: "MemberReplaced" in reasons(world)),
    ),
    "two-of-five-volumes-lost": Scenario(
        {"replicas": 5}, lose_volume("demo-1", "demo-4"), settled(5)
    ),
    "machine-lost": Scenario({"nodeFailure": {"replaceAfter": "10m"}}, machine_lost, settled(3)),
    "broken-pod-cured": Scenario({}, broken_pod, settled(3)),
    "owned-claims": Scenario(
        {}, apply(storage={"whenDeleted": "Delete"}, replicas=4), settled(4, owned=owned)
    ),
    "switched-off": Scenario(
        {
            "monitoring": {"podMonitor": True},
            "backup": {"to": "s3://backups", "continuous": True},
        },
        apply(
            backup=None,
            monitoring={"podMonitor": False},
            networkPolicy={"enabled": False},
            podDisruptionBudget={"enabled": False},
        ),
        settled(3, gone=lambda world: switched(world) == []),
    ),
    "hibernate": Scenario({}, apply(replicas=0), asleep),
    "encrypt": Scenario(
        DISABLED, apply(**OPTIONAL), settled(3, encrypted=encrypted), idle=TEN_MINUTES
    ),
    "decrypt": Scenario(
        OPTIONAL,
        apply(**DISABLED),
        settled(3, plain=lambda world: encrypted(world, step=0)),
        idle=TEN_MINUTES,
    ),
    "another-authority": Scenario(
        OPTIONAL,
        apply(tls={"mode": "Optional", "rotateAt": "2026-11-21T10:00:00Z"}),
        settled(3, result=lambda world: len(world.kubernetes.of("secrets")) > 1),
        idle=TEN_MINUTES,
    ),
    "authority-lost": Scenario(OPTIONAL, lose_secret, settled(3), idle=TEN_MINUTES),
    "access": Scenario({}, require_tokens, settled(3)),
    "stalled-backup": Scenario(
        {"backup": {"to": "s3://backups"}},
        stall_backup,
        settled(3, deleted=lambda world: world.kubernetes.get("jobs", "now") is None),
    ),
    "upgrade-held": Scenario(
        {}, hold_upgrade, settled(3, held=lambda world: world.nodes.calls == ["hold"])
    ),
    "growth": Scenario({}, apply(storage={"size": "2Gi"}), settled(3, grown=grown)),
    "storage-class": Scenario(
        {"storage": {"storageClassName": "old"}},
        apply(storage={"storageClassName": "new"}),
        settled(3, moved=lambda world: classes(world) == ["new"] * 3),
    ),
    "spreading": Scenario(
        {},
        share_a_machine,
        settled(3, spread=lambda world: world.condition("SharedMachine")[1] == "Spread"),
        idle=TEN_MINUTES,
    ),
}
SCENARIOS |= {
    f"{name}-in-production": Scenario(
        edited(PRODUCTION, SCENARIOS[name].before), SCENARIOS[name].change, SCENARIOS[name].expect
    )
    for name in ("up", "image", "volume-lost", "machine-lost", "hibernate")
}


async def play(
    world: World,
    scenario: Scenario,
    crash_at: str | None = None,
    *,
    new_spec: dict[str, Any] | None = None,
) -> Operator:
    """Run a scenario. After a crash at ``crash_at``, a new operator finishes it."""
    world.idle = scenario.idle
    operator = await formed(world, **scenario.before)
    if scenario.then is not None:
        world.apply_cluster(**scenario.then)
        await world.settle(operator)
        operator.failpoints.reached.clear()
    scenario.change(world)
    if crash_at is not None:
        operator.crash_at(crash_at)
        with pytest.raises(CrashError):
            await world.settle(operator)
        operator = world.operator()
    if new_spec is not None:
        world.apply_cluster(**new_spec)
    await world.settle(operator)
    if new_spec is None:
        scenario.expect(world)
    return operator
