"""No upgrade, rollback or edit opens a cluster or locks its clients out, unless the spec asks."""

from datetime import timedelta

import pytest

from raftkv_operator.controller.policy_sweeper import PolicySweeper
from tests.operator.fake_kubernetes import RefusedError
from tests.operator.fake_tls import LEGACY_IMAGE as OLD
from tests.operator.kubelets import Kubelets
from tests.operator.scenarios import (
    ANONYMOUS,
    DISABLED,
    assert_settled,
    formed,
    images,
    message,
    reasons,
    uids,
)

NEW = "raftkv:two"
TLS = {"tls": {"mode": "Optional"}}
NAMED = {**TLS, "access": [{"serviceAccount": "checkout", "role": "write"}]}
WILDCARD = {**TLS, "access": [{"serviceAccount": "*", "role": "write"}]}
CLOSED = {"allowAnonymous": None, "access": None, "networkPolicy": {}}


async def change(world, operator, **spec):
    """Apply a change, and return the anonymous callers that any member served during it."""
    served = set()
    world.on_pods = lambda: served.update(world.tls.served())
    world.idle = timedelta(minutes=2)
    world.apply_cluster(**spec)
    await world.settle(operator)
    return served


def forget_openness(world, item):
    """Store the cluster with the status that an operator of release 1 would have written."""
    del item["status"]["legacyImages"]
    item["status"]["conditions"] = [c for c in item["status"]["conditions"] if c["type"] != "Open"]
    world.kubernetes.put("raftkvclusters", item, is_spec_changed=False)


def policy(world, name="demo"):
    return world.kubernetes.get("networkpolicies", name)


def limits_clients(world):
    return policy(world) is not None and "from" in policy(world)["spec"]["ingress"][0]


@pytest.mark.parametrize(
    ("spec", "expected", "advice"),
    [
        ({}, ("False", "LocalOnly"), "spec.access, which needs TLS in tls.mode, or set"),
        (DISABLED, ("False", "LocalOnly"), "needs TLS in tls.mode, or set spec.allowAnonymous"),
        (TLS, ("False", "LocalOnly"), "spec.access, or set spec.allowAnonymous"),
        (NAMED, ("False", "CredentialsRequired"), "needs credentials"),
        (NAMED | ANONYMOUS, ("False", "CredentialsRequired"), "needs credentials"),
        (ANONYMOUS, ("True", "AnonymousAllowed"), "full access"),
        ({"image": OLD}, ("True", "OpenByDefault"), "spec.allowAnonymous"),
    ],
)
async def test_status_says_who_is_served(world, spec, expected, advice):
    await formed(world, **spec)
    assert world.condition("Open") == expected
    assert advice in message(world, "Open")
    assert world.condition("Ready") == ("True", "AsSpecified")
    assert ("OpenByDefault" in reasons(world)) is ("image" in spec)


async def test_without_signing_keys_the_status_says_what_to_set(world):
    world.kubernetes.rejections["GET jwks"] = RefusedError(403, "Forbidden", "no keys")
    operator = world.operator()
    await change(world, operator)
    assert world.condition("Degraded") == ("True", "TokensUnavailable")
    assert "set spec.allowAnonymous" in message(world, "Degraded")
    await change(world, operator, **ANONYMOUS)
    assert_settled(world, 3)


# ---- upgrades -------------------------------------------------------------------------------


async def test_image_of_an_open_cluster_is_held_while_all_else_continues(world):
    operator = await formed(world, image=OLD)
    before = uids(world)
    await change(world, operator, image=NEW)
    assert uids(world) == before
    assert world.condition("Ready") == ("False", "UpdateStalled")
    assert "spec.allowAnonymous" in message(world, "Ready")
    world.nodes.lose_volume("demo-1")
    assert await change(world, operator, replicas=4, audit="Writes") == {"all"}
    assert (len(world.nodes.voters()), images(world)) == (4, {OLD})
    assert not before.items() & uids(world).items()


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("tls", [{}, DISABLED], ids=["tls", "plain"])
async def test_allow_anonymous_serves_everyone_through_an_upgrade_and_back(world, replicas, tls):
    operator = await formed(world, image=OLD, replicas=replicas, **tls)
    world.tls.is_lazy = True
    for image in (NEW, OLD):
        assert await change(world, operator, image=image, **ANONYMOUS) == {"all"}
        assert images(world) == {image}
        assert_settled(world, replicas)


@pytest.mark.parametrize("tls", [{}, DISABLED], ids=["tls", "plain"])
async def test_no_member_is_upgraded_before_it_would_get_the_grants(world, tls):
    operator = await formed(world, image=OLD, **tls)
    assert await change(world, operator, image=NEW, **NAMED) == {"all", "none"}
    assert images(world) == {NEW}
    assert_settled(world, 3)


@pytest.mark.parametrize("replicas", [1, 3])
async def test_cluster_with_users_is_not_held(world, replicas):
    operator = await formed(world, image=OLD, replicas=replicas)
    world.tls.has_users = True
    for image in (NEW, OLD):
        assert await change(world, operator, image=image) == {"none"}
        assert images(world) == {image}


async def test_cluster_that_only_the_old_operator_has_seen_wakes_with_its_old_image(world):
    operator = await formed(world, image=OLD)
    await change(world, operator, replicas=0)
    forget_openness(world, world.kubernetes.get("raftkvclusters", "demo"))
    assert await change(world, world.operator(), replicas=3, image=NEW) == {"all"}
    assert (images(world), world.condition("Ready")) == ({OLD}, ("False", "UpdateStalled"))


async def test_wildcard_is_reported_until_all_members_know_it(world):
    operator = await formed(world, image=OLD, **WILDCARD)
    assert world.condition("Ready") == ("False", "WildcardUnsupported")
    await change(world, operator, image=NEW)
    assert_settled(world, 3)


async def test_old_members_stay_closed_when_the_last_grant_is_removed(world):
    operator = await formed(world, image=OLD, **NAMED)
    assert await change(world, operator, access=None) == {"none"}
    assert await change(world, operator, image=NEW) == {"none", "local"}
    assert world.condition("Open") == ("False", "LocalOnly")


# ---- rollbacks ------------------------------------------------------------------------------


@pytest.mark.parametrize(("spec", "why"), [(WILDCARD, "lock out"), (CLOSED, "serve everyone")])
async def test_rollback_that_changes_who_is_served_is_held(world, spec, why):
    operator = await formed(world, image=OLD, **NAMED)
    await change(world, operator, image=NEW)
    await change(world, operator, **spec)
    before = uids(world)
    await change(world, world.operator(), image=OLD)
    assert (uids(world), world.condition("Ready")) == (before, ("False", "UpdateStalled"))
    assert why in message(world, "Ready")
    assert "all" not in await change(world, operator, **NAMED)
    assert images(world) == {OLD}


@pytest.mark.parametrize(("before", "after"), [(WILDCARD, {}), (ANONYMOUS, CLOSED)])
async def test_rollback_is_held_even_right_after_the_upgrade(world, before, after):
    operator = await formed(world, image=OLD, **before)
    Kubelets(world)  # they date the pods' readiness, and the wall clock stands still
    for spec in ({"image": NEW}, after, {"image": OLD}):
        world.apply_cluster(**spec)
        await world.settle(operator)
        assert images(world) == {NEW}


@pytest.mark.parametrize("replicas", [1, 3])
async def test_the_manifest_from_before_the_upgrade_locks_no_client_out(world, replicas):
    operator = await formed(world, image=OLD, replicas=replicas)
    await change(world, operator, image=NEW, **ANONYMOUS)
    assert await change(world, operator, image=OLD, **CLOSED) == {"all"}
    assert (images(world), world.condition("Open")) == ({OLD}, ("True", "OpenByDefault"))
    assert await change(world, operator, image=NEW) == {"all"}
    assert (images(world), world.condition("Ready")) == ({OLD}, ("False", "UpdateStalled"))


async def test_upgrade_that_also_removes_allow_anonymous_is_held(world):
    operator = await formed(world, image=OLD, **ANONYMOUS)
    before = uids(world)
    assert await change(world, operator, image=NEW, **CLOSED) == {"all"}
    assert uids(world) == before


async def test_rollback_that_the_old_operator_has_just_completed_stays(world):
    operator = await formed(world, image=OLD)
    before = uids(world)
    item = world.kubernetes.get("raftkvclusters", "demo")
    template = item["status"]["template"]
    template["working"] = template["working"].replace(OLD, NEW)
    forget_openness(world, item)
    await change(world, operator)
    assert uids(world) == before
    assert world.condition("Ready") == ("True", "AsSpecified")
    assert await change(world, operator, image=NEW) == {"all"}
    assert uids(world) == before


async def test_unknown_old_image_gets_no_further_than_one_pod(world):
    operator = await formed(world, image=NEW, **WILDCARD)
    before = uids(world)
    await change(world, operator, image=OLD)
    assert (images(world), len(before.items() & uids(world).items())) == ({NEW}, 2)
    assert world.condition("Ready") == ("False", "UpdateStalled")


# ---- the NetworkPolicy ----------------------------------------------------------------------


@pytest.mark.parametrize("tls", [{}, DISABLED], ids=["tls", "plain"])
@pytest.mark.parametrize("then", [{}, {"enabled": False}], ids=["widened", "disabled"])
async def test_members_are_open_only_behind_the_policy(world, tls, then):
    operator = await formed(world, **tls)
    before = uids(world)
    world.kubernetes.rejections["PATCH networkpolicies/demo"] = RefusedError(422, "Invalid", "no")
    world.apply_cluster(**ANONYMOUS)
    for _ in range(5):
        await world.step(operator)
    assert world.tls.served() == {"local"}
    world.kubernetes.rejections.clear()
    await world.settle(operator)
    assert (world.tls.served(), limits_clients(world)) == ({"all"}, True)

    world.tls.deaf.add("demo-1")
    await change(world, operator, allowAnonymous=None, networkPolicy=then)
    assert (limits_clients(world), world.condition("Ready")[0]) == (True, "False")
    assert policy(world, "demo.isolation") is not None
    world.tls.deaf.clear()
    await world.settle(operator)
    assert (world.tls.served(), limits_clients(world)) == ({"local"}, False)
    assert policy(world, "demo.isolation") is None
    assert uids(world) == before


async def test_isolation_policy_outlives_the_cluster_and_its_last_pod_only(world):
    operator = await formed(world, **ANONYMOUS)
    sweeper = PolicySweeper(
        kube=world.kube, caches=operator.caches, clusters=operator.clusters, gate=operator.gate
    )

    async def is_left():
        await operator.see()
        await sweeper.sweep()
        return policy(world, "demo.isolation") is not None

    assert "ownerReferences" not in policy(world, "demo.isolation")["metadata"]
    assert policy(world, "demo.isolation")["spec"] == policy(world)["spec"]
    pod = world.kubernetes.get("pods", "demo-0")
    world.api_requests.clear()
    assert await is_left()
    world.kubernetes.remove("raftkvclusters", "demo")
    world.kubernetes.put("pods", pod)  # it drains
    assert await is_left()
    assert (policy(world), world.api_requests) == (None, [])
    world.kubernetes.remove("pods", "demo-0")
    assert not await is_left()
