"""Recovery from a permanent loss of quorum."""

import json
import re
import shlex

import pytest

from raftkv_operator.model.observed import NodeProblem
from tests.operator.scenarios import claims, formed, message, pods, reasons, uids
from tests.operator.world import CrashError, Operator, World

pytestmark = pytest.mark.long


def lose(world: World, *lost: str) -> None:
    """Power machines off. Their pods respond again only on new claims."""
    world.may_lose_quorum = True
    world.nodes.silent |= set(lost)
    remove = world.kubernetes.on_claim_gone

    def revive(pod: str) -> None:
        remove(pod)
        world.nodes.silent.discard(pod)

    world.kubernetes.on_claim_gone = revive


async def lost(world: World, *names: str) -> Operator:
    operator = await formed(world)
    lose(world, *names)
    world.nodes.log_ends = {"demo-0": 41, "demo-1": 41, "demo-2": 42}
    await world.settle(operator)
    assert "recovery" not in world.status(), "it may be an election"
    world.nodes.leaderless_seconds = 61.0
    await world.settle(operator)
    return operator


def accept(world: World) -> None:
    """Run the command that the status prints."""
    message = world.status()["recovery"]["message"]
    (command,) = re.findall(r"kubectl .*? -p '.*?'", message)
    *settled, patch = shlex.split(command)
    assert settled == ["kubectl", "-n", "default", "patch", "rkv", "demo", "--type", "merge", "-p"]
    world.apply_cluster(**json.loads(patch)["spec"])


def recovered(world: World, before: set[str], survivor: str) -> None:
    """Assert a new cluster of three voters, based on the survivor's data."""
    assert world.condition("Ready") == ("True", "AsSpecified")
    assert pods(world) == ["demo-0", "demo-1", "demo-2"]
    (now,) = world.nodes.clusters()
    assert now not in before
    assert world.status()["clusterID"] == now
    assert sorted(world.nodes.formed[now].voters.values()) == pods(world)
    assert [call for call in world.nodes.calls if "recover" in call] == [f"recover {survivor}"]
    assert "recovery" not in world.status()


async def test_no_recovery_without_consent(world: World) -> None:
    operator = await lost(world, "demo-0", "demo-1")
    recovery = world.status()["recovery"]
    assert (recovery["from"], recovery["lost"]) == ("demo-2", ["demo-0", "demo-1"])
    assert recovery["accept"] == f"{world.status()['clusterID'][:8]}-42"
    assert "shut their machines down" in recovery["message"]
    assert reasons(world).count("MajorityLost") == 1
    assert "status.recovery" in message(world, "Available")
    before = uids(world)
    for words in ("yes", "id1-1-41", ""):
        world.apply_cluster(acceptLoss=words)
        await world.settle(operator)
    assert (uids(world), world.nodes.calls) == (before, [])
    world.nodes.silent.clear()
    await world.settle(operator)
    assert world.condition("Ready") == ("True", "AsSpecified")
    assert "recovery" not in world.status()


async def test_one_patch_recovers_the_cluster(world: World) -> None:
    operator = await lost(world, "demo-0", "demo-1")
    before, old = world.nodes.clusters(), uids(world)
    accept(world)
    await world.settle(operator)
    recovered(world, before, "demo-2")
    assert uids(world)["demo-2"] == old["demo-2"]
    # The same value left in a manifest has no effect on the new cluster.
    calls = list(world.nodes.calls)
    lose(world, "demo-0", "demo-1")
    await world.settle(operator)
    assert world.nodes.calls == calls


async def test_survivor_with_the_newest_log_is_chosen(world: World) -> None:
    """Two of five survive. The one with the shorter log rejoins without its data."""
    operator = await formed(world, replicas=5)
    lose(world, "demo-0", "demo-1", "demo-4")
    world.nodes.leaderless_seconds, world.nodes.log_ends = 61.0, {"demo-2": 7, "demo-3": 9}
    await world.settle(operator)
    before = world.nodes.clusters()
    accept(world)
    await world.settle(operator)
    (now,) = world.nodes.clusters()
    assert now not in before
    assert len(world.nodes.formed[now].voters) == 5
    assert "recover demo-3" in world.nodes.calls


async def test_a_majority_that_comes_back_in_time_stays(world: World) -> None:
    """The new cluster is recorded, but has not been started yet."""
    dying = await lost(world, "demo-1", "demo-2")
    before = world.status()["clusterID"]
    dying.crash_at("before:recover")
    accept(world)
    with pytest.raises(CrashError):
        await world.settle(dying)
    assert world.status()["clusterID"] != before
    world.nodes.silent.clear()
    await world.settle(world.operator())
    assert (world.status()["clusterID"], world.nodes.clusters()) == (before, {before})
    assert world.condition("Ready") == ("True", "AsSpecified")
    assert world.nodes.calls == []


async def test_empty_volumes_are_kept(world: World) -> None:
    operator = await formed(world)
    world.may_lose_quorum = True
    for pod in ("demo-1", "demo-2"):
        world.nodes.lose_volume(pod)
    world.nodes.leaderless_seconds = 61.0
    await world.settle(operator)
    before, old = world.nodes.clusters(), uids(world)
    accept(world)
    await world.settle(operator)
    recovered(world, before, "demo-0")
    assert "before:delete-claim" not in operator.failpoints.ever
    assert uids(world)["demo-1"] == old["demo-1"]


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("what", ["record-recovery", "recover", "delete-claim", "discard-pod"])
async def test_crash_around_a_recovery(world: World, when: str, what: str) -> None:
    dying = await lost(world, "demo-1", "demo-2")
    before = world.nodes.clusters()
    dying.crash_at(f"{when}:{what}")
    accept(world)
    with pytest.raises(CrashError):
        await world.settle(dying)
    await world.settle(world.operator())
    recovered(world, before, "demo-0")
    assert len(claims(world)) == 3


def quarantine(world, name, code):
    """Keep the member in quarantine for as long as it has a volume of its present cluster."""
    nodes = world.nodes
    cluster_id = nodes.volumes[name].cluster_id
    problem = NodeProblem(code=code, severity="error", message=f"it is {code}")

    def is_quarantined(pod):
        return pod == name and pod in nodes.volumes and nodes.volumes[pod].cluster_id == cluster_id

    nodes.are_isolated = is_quarantined
    nodes.problems = lambda pod: (problem,) if is_quarantined(pod) else ()
    nodes.leaderless_seconds = 61.0


@pytest.mark.parametrize("code", ["DataReverted", "DataConflict", "DataDeleted"])
async def test_quarantine_is_reported_once_and_changes_nothing(world, code):
    operator = await formed(world)
    before = uids(world)
    quarantine(world, "demo-2", code)
    await world.settle(operator)
    assert world.condition("Available")[0] == "True"
    assert world.condition("Degraded") == ("True", code)
    assert message(world, "Degraded") == f"demo-2: it is {code}"
    assert uids(world) == before


async def test_member_in_quarantine_can_be_the_survivor(world):
    operator = await formed(world)
    before = world.nodes.clusters()
    lose(world, "demo-0")
    quarantine(world, "demo-2", "DataReverted")
    world.nodes.log_ends = {"demo-1": 41, "demo-2": 42}
    await world.settle(operator)
    assert world.condition("Available") == ("False", "QuorumLost")
    assert world.status()["recovery"]["lost"] == ["demo-0", "demo-2"]
    accept(world)
    await world.settle(operator)
    recovered(world, before, "demo-2")


async def test_member_without_its_files_is_neither_the_survivor_nor_restarted(world):
    operator = await formed(world)
    lose(world, "demo-0")
    quarantine(world, "demo-2", "DataDeleted")
    world.nodes.log_ends = {"demo-1": 41, "demo-2": 42}
    await world.settle(operator)
    assert world.status()["recovery"]["from"] == "demo-1"
    uid = world.kubernetes.of("pods")[2]["metadata"]["uid"]
    world.apply_cluster(restartAt="2027-01-01T00:00:00Z")
    await world.settle(operator)
    assert uid in {pod["metadata"]["uid"] for pod in world.kubernetes.of("pods")}
