"""Holding and finalizing upgrades, and resources that a later version has written."""

from msgspec import structs

from tests.operator.scenarios import PENDING, formed, message, uids
from tests.operator.world import World


async def test_upgrade_is_held_released_and_finalized_without_a_restart(world: World) -> None:
    world.nodes.upgrade = PENDING
    operator = await formed(world)
    pods = uids(world)
    assert world.condition("RollbackPossible") == ("True", "Pending")
    assert "until 2026-11-22T10:00:00Z" in message(world, "RollbackPossible")
    for upgrade, reason in (
        ({"hold": True}, "Held"),
        (None, "Pending"),
        ({"hold": True, "finalizeLevel": 2}, "Held"),  # left over from the previous upgrade
        ({"hold": True, "finalizeLevel": 3}, "Finalized"),
    ):
        world.apply_cluster(upgrade=upgrade)
        await world.settle(operator)
        assert world.condition("RollbackPossible")[1] == reason
    assert world.nodes.calls == ["hold", "resume", "hold", "finalize"]
    assert world.status()["upgrade"]["rollbackPossible"] is False
    assert uids(world) == pods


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
