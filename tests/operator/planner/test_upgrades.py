"""Holding and finalizing upgrades, and resources that a later version has written."""

from collections.abc import Sequence

import pytest
from msgspec import structs

from raftkv.levels import LEVELS
from raftkv_operator.model.observed import NodeStatus, NodeUpgrade
from raftkv_operator.planner.upgrades import FIRST_RELEASES
from tests.operator.scenarios import PENDING, formed, message, uids
from tests.operator.world import World


def run_releases(
    world: World, monkeypatch: pytest.MonkeyPatch, level: int, versions: Sequence[str]
) -> None:
    """Make the members report these versions, by ordinal, and nothing to finalize."""
    world.nodes.upgrade = NodeUpgrade(
        state="finalized", level=level, supported_level=level, rollback_possible=False
    )
    status = world.nodes.status

    async def with_version(ip: str) -> NodeStatus:
        found = await status(ip)
        return structs.replace(found, version=versions[int(found.name.rpartition("-")[2])])

    monkeypatch.setattr(world.nodes, "status", with_version)


async def test_upgrade_is_held_released_and_finalized_without_a_restart(world: World) -> None:
    world.nodes.upgrade = PENDING
    operator = await formed(world)
    pods = uids(world)
    assert world.condition("RollbackPossible") == ("True", "Pending")
    assert "until 2026-11-22T10:00:00Z" in message(world, "RollbackPossible")
    for upgrade, reason in (
        ({"hold": True}, "Held"),
        (None, "Pending"),
        ({"hold": True, "finalizeLevel": 4}, "Held"),  # left over from the previous upgrade
        ({"hold": True, "finalizeLevel": 5}, "Finalized"),
    ):
        world.apply_cluster(upgrade=upgrade)
        await world.settle(operator)
        assert world.condition("RollbackPossible")[1] == reason
    assert world.nodes.calls == ["hold", "resume", "hold", "finalize"]
    assert world.condition("RollbackPossible")[0] == "False"
    assert world.status()["upgrade"]["rollbackPossible"] is False
    assert uids(world) == pods


@pytest.mark.parametrize(
    ("level", "versions", "rollback_to"),
    [
        (4, ("2.0.0", "2.0.0", "2.0.0"), None),
        (4, ("2.0.0rc1", "2.0.0", ""), None),
        (4, ("2.0.0", "2.0.0", "2.1.0"), "2.0"),
        (4, ("2.1.0", "2.0.0", "2.0.0"), "2.0"),
        (4, ("2.0.1", "2.0.1", "2.0.1"), "2.0"),
        (5, ("3.0.0", "3.0.0", "3.0.0"), None),
        (5, ("10.0.0", "10.0.0", "10.0.0"), "3.0"),
        (99, ("9.0.0", "9.0.0", "9.0.0"), None),  # a level that this operator does not know
    ],
)
async def test_earlier_release_of_the_same_level_can_return_at_any_time(
    world: World,
    monkeypatch: pytest.MonkeyPatch,
    level: int,
    versions: Sequence[str],
    rollback_to: str | None,
) -> None:
    monkeypatch.setitem(FIRST_RELEASES, 5, "3.0")
    run_releases(world, monkeypatch, level, versions)
    operator = await formed(world)
    world.apply_cluster(upgrade={"hold": True, "finalizeLevel": level})
    await world.settle(operator)
    assert world.condition("RollbackPossible") == (str(rollback_to is not None), "Finalized")
    assert world.status()["upgrade"].get("rollbackTo") == rollback_to
    assert world.status()["upgrade"]["rollbackPossible"] is (rollback_to is not None)
    if rollback_to is not None:
        assert f"{rollback_to} or later at any time" in message(world, "RollbackPossible")
    assert world.nodes.calls == []


def test_the_operator_knows_the_first_release_of_each_level() -> None:
    served = (level for level in LEVELS.values() if not level.is_below_floor)
    assert {level.number: level.first_release for level in served} == FIRST_RELEASES


async def test_hold_from_the_command_line_is_left_alone(world: World) -> None:
    world.nodes.upgrade = structs.replace(PENDING, state="held", held=True)
    await formed(world)
    assert world.nodes.calls == []


async def test_deadline_that_varies_causes_no_status_write(world: World) -> None:
    world.nodes.upgrade = PENDING
    operator = await formed(world)
    before = world.status()
    world.nodes.upgrade = structs.replace(PENDING, finalizes_at="2026-11-22T10:00:02Z")
    await world.settle(operator)
    assert world.status() == before


async def test_fields_of_a_later_version_are_kept_and_stop_all_changes(world: World) -> None:
    operator = await formed(world)
    status = world.status()
    status["shards"], status["tls"]["suite"], status["tls"]["authorities"][0]["kind"] = 2, "a", "b"
    world.apply_cluster(image="raftkv:2", replicas=5, raft={"preVote": False})
    world.kubernetes.requests.clear()
    await world.settle(operator)
    assert world.condition("Ready") == ("False", "UnknownFields")
    assert "spec.raft.preVote" in message(world, "Ready")
    written = {request.split()[1].partition("/")[0] for request in world.kubernetes.requests}
    assert written == {"raftkvclusters", "events"}
    tls = world.status()["tls"]
    assert (world.status()["shards"], tls["suite"], tls["authorities"][0]["kind"]) == (2, "a", "b")
