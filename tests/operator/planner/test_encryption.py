"""Enabling and disabling TLS, and CA rotation.

The fake nodes fail the test whenever two of them could not communicate.
"""

from datetime import timedelta
from typing import Any

import pytest

from tests.operator.fake_kubernetes import RefusedError
from tests.operator.scenarios import (
    ANONYMOUS,
    DISABLED,
    OPTIONAL,
    TEN_MINUTES,
    asleep,
    assert_settled,
    encrypted,
    formed,
    lose_secret,
    message,
    pods,
    uids,
)
from tests.operator.world import Operator, World

pytestmark = pytest.mark.long

FORBIDDEN = RefusedError(403, "Forbidden", "not for you")
REQUIRED = {"tls": {"mode": "Required"}}


@pytest.fixture(autouse=True)
def _time_passes(world: World) -> None:
    world.idle = TEN_MINUTES


def step(world: World) -> int:
    return int(world.status()["tls"]["step"])


# ---- new clusters ---------------------------------------------------------------------------


@pytest.mark.parametrize("spec", [{}, OPTIONAL])
async def test_new_cluster_uses_tls_from_the_start(world: World, spec: dict[str, Any]) -> None:
    operator = await formed(world, **spec)
    before = uids(world)
    await world.settle(operator)
    assert encrypted(world)
    assert world.nodes.calls == []  # no restart was needed
    assert uids(world) == before
    assert world.condition("Encrypted") == ("True", "Optional")
    assert_settled(world, 3)


async def test_plain_cluster_is_unchanged_without_a_mode(world: World) -> None:
    operator = await formed(world, **DISABLED)
    before = uids(world)
    world.apply_cluster(tls={})
    await world.settle(operator)
    assert uids(world) == before
    assert "tls" not in world.status()
    assert world.kubernetes.of("secrets") == []
    assert world.condition("Encrypted") == ("False", "PlainText")
    patch = """patch rkv demo --type merge -p '{"spec":{"tls":{"mode":"Optional"}}}'"""
    assert message(world, "Encrypted").endswith(patch)


async def test_forbidden_secret_is_reported_and_tls_can_be_disabled(
    world: World,
) -> None:
    world.kubernetes.rejections["POST secrets"] = FORBIDDEN
    world.apply_cluster()
    operator = world.operator()
    await world.step(operator)
    assert world.condition("Degraded") == ("True", "Forbidden")
    blocked = world.status()["blockedBy"]
    assert blocked.startswith("not allowed to create a Secret with a new CA: not for you")
    assert "tls.mode Disabled" in blocked
    world.apply_cluster(**DISABLED)
    await world.settle(operator)
    assert_settled(world, 3)


@pytest.mark.parametrize("spec", [{}, OPTIONAL])
async def test_running_cluster_whose_record_was_lost_is_adopted_before_anything_changes(
    world: World, spec: dict[str, Any]
) -> None:
    operator = await formed(world, **DISABLED)
    before = uids(world)
    live = world.kubernetes.get("raftkvclusters", "demo")
    assert live is not None
    world.kubernetes.put(
        "raftkvclusters", {**live, "spec": {**live["spec"], "tls": {}, **spec}, "status": {}}
    )
    while "bootstrap" not in world.status():
        await world.step(operator)
        assert uids(world) == before
    await world.settle(operator)
    assert_settled(world, 3)
    assert encrypted(world) if spec else uids(world) == before


# ---- a running cluster ----------------------------------------------------------------------


async def test_tls_step_waits_for_every_member_and_names_it(world: World) -> None:
    operator = await formed(world, **DISABLED)
    world.apply_cluster(**OPTIONAL)
    while not world.status().get("tls") or step(world) < 2:
        await world.step(operator)
        world.wait(operator)
    world.tls.deaf = {"demo-1"}
    world.nodes.silent = {"demo-2"}
    await world.settle(operator)
    assert step(world) == 2
    blocked = world.status()["blockedBy"]
    assert "demo-2" in blocked
    world.nodes.silent = set()
    await world.settle(operator)
    assert step(world) == 2
    assert world.status()["blockedBy"] == "waiting for demo-1 to reach TLS step 2"
    world.tls.deaf = set()
    await world.settle(operator)
    assert encrypted(world)
    assert_settled(world, 3)


@pytest.mark.parametrize("turns_back_at", [1, 2, 3])
async def test_tls_change_is_reverted_midway(world: World, turns_back_at: int) -> None:
    operator = await formed(world, **DISABLED)
    world.apply_cluster(**OPTIONAL)
    while not world.status().get("tls") or step(world) < turns_back_at:
        await world.step(operator)
        world.wait(operator)
    world.apply_cluster(**DISABLED)
    await world.settle(operator)
    assert encrypted(world, step=0)
    assert_settled(world, 3)
    world.apply_cluster(**REQUIRED)
    await world.settle(operator)
    assert encrypted(world)


async def test_tls_is_enabled_again_while_pods_restart_without_their_ca(world: World) -> None:
    operator = await formed(world, **OPTIONAL)
    before = uids(world)
    world.apply_cluster(**DISABLED)
    while len(uids(world).items() & before.items()) != 2:
        await world.step(operator)
        world.now += timedelta(minutes=1)
    world.apply_cluster(**OPTIONAL)
    await world.settle(operator)
    assert encrypted(world)
    assert_settled(world, 3)


async def test_scaling_during_a_tls_change(world: World) -> None:
    operator = await formed(world, **DISABLED)
    world.apply_cluster(replicas=5, **OPTIONAL)
    await world.settle(operator)
    assert_settled(world, 5)
    assert encrypted(world)
    world.apply_cluster(replicas=3, **DISABLED)
    await world.settle(operator)
    assert_settled(world, 3)


async def test_hibernated_cluster_changes_after_waking(world: World) -> None:
    operator = await formed(world, **DISABLED)
    world.apply_cluster(replicas=0)
    await world.settle(operator)
    world.apply_cluster(**OPTIONAL)
    await world.settle(operator)
    asleep(world)
    world.apply_cluster(replicas=3)
    await world.settle(operator)
    assert encrypted(world)


async def test_paused_cluster_reports_pending_steps(world: World) -> None:
    operator = await formed(world, **DISABLED)
    world.apply_cluster(paused=True, **OPTIONAL)
    await world.settle(operator)
    assert "tls" not in world.status()
    assert world.kubernetes.of("secrets") == []
    assert "Secret" in message(world, "Ready")


@pytest.mark.parametrize("spec", [OPTIONAL, REQUIRED])
async def test_removed_field_leaves_the_cluster_as_it_is(
    world: World, spec: dict[str, Any]
) -> None:
    operator = await formed(world, **spec)
    calls = list(world.nodes.calls)
    world.apply_cluster(tls={})
    await world.settle(operator)
    assert world.nodes.calls == calls
    assert encrypted(world)
    assert world.condition("Encrypted") == ("True", spec["tls"]["mode"])


# ---- the operator's own identity ------------------------------------------------------------


async def test_signing_keys_that_change_reach_the_nodes(world: World) -> None:
    operator = await formed(world, **OPTIONAL)
    world.kubernetes.published_keys.append("k2")
    await world.settle(operator)
    world.kubernetes.signing_key = "k2"
    world.now += timedelta(hours=1)
    await world.settle(operator)
    world.kubernetes.published_keys.remove("k1")
    await world.settle(operator)
    assert world.condition("Available") == ("True", "Serving")
    assert_settled(world, 3)


async def test_without_signing_keys_members_use_tls_and_the_operator_has_access(
    world: World,
) -> None:
    world.kubernetes.rejections["GET jwks"] = FORBIDDEN
    operator = await formed(world, **OPTIONAL, **ANONYMOUS)
    assert encrypted(world, step=2)
    assert world.condition("Encrypted") == ("True", "TokensUnavailable")
    assert "not for you" in message(world, "Encrypted")
    del world.kubernetes.rejections["GET jwks"]
    await world.settle(operator)
    assert encrypted(world)
    world.kubernetes.rejections["GET jwks"] = FORBIDDEN
    await world.settle(operator)
    assert encrypted(world, step=2)
    world.apply_cluster(replicas=4)
    await world.settle(operator)
    assert_settled(world, 4)


async def test_unverifiable_service_account_grants_are_reported(
    world: World,
) -> None:
    world.kubernetes.rejections["GET jwks"] = FORBIDDEN
    access = [{"serviceAccount": "checkout", "role": "write"}]
    operator = world.operator()
    world.apply_cluster(access=access, **OPTIONAL)
    await world.settle(operator)
    assert world.condition("Degraded") == ("True", "TokensUnavailable")


async def test_idle_cluster_only_refreshes_signing_keys(world: World) -> None:
    operator = await formed(world, **OPTIONAL)
    world.api_requests.clear()
    for _ in range(10):
        world.now += timedelta(minutes=1)
        await operator.reconcile()
    # Keys are fetched every minute, and the Secret is checked every ten.
    assert sorted(world.api_requests) == [*["create"] * 1, *["get"] * 10]


# ---- the CA ---------------------------------------------------------------------------------


async def test_old_ca_is_dropped_by_members_first_and_by_clients_a_day_later(
    world: World,
) -> None:
    operator = await formed(world, **OPTIONAL)
    world.apply_cluster(tls={"mode": "Optional", "rotateAt": "2026-11-21T10:00:00Z"})
    await world.settle(operator)
    old, new = world.status()["tls"]["authorities"]
    assert world.status()["tls"]["secret"] == new["secret"]
    assert "retiredAt" in old
    trust = world.kubernetes.get("configmaps", "demo-ca")
    assert trust is not None
    assert trust["data"]["ca.crt"] == old["certificate"] + new["certificate"]
    assert_settled(world, 3)
    world.now += timedelta(days=1)
    await world.settle(operator)
    assert encrypted(world)


async def test_ca_is_rotated_long_before_it_expires(world: World) -> None:
    operator = await formed(world, **OPTIONAL)
    (first,) = world.status()["tls"]["authorities"]
    world.now += timedelta(days=7 * 365 + 2)
    await world.settle(operator)
    await world.settle(operator)
    assert world.status()["tls"]["secret"] != first["secret"]
    assert_settled(world, 3)


async def test_lost_secret_with_no_running_pod(world: World) -> None:
    operator = await formed(world, **OPTIONAL)
    lose_secret(world)
    for pod in pods(world):
        world.kubernetes.remove("pods", pod)
    world.may_lose_quorum = True
    await world.settle(operator)
    assert_settled(world, 3)


async def test_lost_secret_before_the_cluster_formed(world: World) -> None:
    world.apply_cluster(**OPTIONAL)
    operator = world.operator()
    while not world.kubernetes.of("secrets"):
        await world.step(operator)
    (secret,) = world.kubernetes.of("secrets")
    world.kubernetes.remove("secrets", secret["metadata"]["name"])
    await world.settle(operator)
    assert_settled(world, 3)
    assert encrypted(world)


async def test_lost_secret_during_the_first_restart(world: World) -> None:
    operator = await formed(world, **DISABLED)
    world.apply_cluster(**OPTIONAL)
    while not world.status().get("tls"):
        await world.step(operator)
    (secret,) = world.kubernetes.of("secrets")
    world.kubernetes.remove("secrets", secret["metadata"]["name"])
    await world.settle(operator)
    assert_settled(world, 3)
    assert step(world) == 3


async def test_two_operators_create_one_ca(world: World) -> None:
    operators: list[Operator] = [world.operator(), world.operator()]
    world.apply_cluster(**OPTIONAL)
    await world.settle(*operators)
    assert_settled(world, 3)
    assert len(world.status()["tls"]["authorities"]) == 1
    assert encrypted(world)
