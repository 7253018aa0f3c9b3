"""No edit opens a cluster, unless the spec asks."""

from datetime import timedelta

import pytest

from raftkv_operator.controller.policy_sweeper import PolicySweeper
from tests.operator.fake_kubernetes import RefusedError
from tests.operator.scenarios import (
    ANONYMOUS,
    DISABLED,
    assert_settled,
    formed,
    message,
    uids,
)

TLS = {"tls": {"mode": "Optional"}}
NAMED = {**TLS, "access": [{"serviceAccount": "checkout", "role": "write"}]}


async def change(world, operator, **spec):
    world.idle = timedelta(minutes=2)
    world.apply_cluster(**spec)
    await world.settle(operator)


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
    ],
)
async def test_status_says_who_is_served(world, spec, expected, advice):
    await formed(world, **spec)
    assert world.condition("Open") == expected
    assert advice in message(world, "Open")
    assert world.condition("Ready") == ("True", "AsSpecified")


async def test_without_signing_keys_the_status_says_what_to_set(world):
    world.kubernetes.rejections["GET jwks"] = RefusedError(403, "Forbidden", "no keys")
    operator = world.operator()
    await change(world, operator)
    assert world.condition("Degraded") == ("True", "TokensUnavailable")
    assert "set spec.allowAnonymous" in message(world, "Degraded")
    await change(world, operator, **ANONYMOUS)
    assert_settled(world, 3)


async def test_cluster_with_users_does_not_count_as_open_while_it_hibernates(world):
    operator = await formed(world)
    world.tls.has_users = True
    for replicas in (3, 0):
        await change(world, operator, replicas=replicas)
        assert world.condition("Open") == ("False", "CredentialsRequired")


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
