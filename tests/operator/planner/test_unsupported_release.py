"""A cluster that has skipped a release is repaired, and nothing else happens to it."""

from datetime import timedelta
from unittest.mock import patch

import pytest

from tests.operator.fake_tls import UNSUPPORTED_IMAGE as OLD
from tests.operator.scenarios import ANONYMOUS, assert_settled, formed, images, message, pods, uids

NEW = "raftkv:supported"
GRANTED = {"tls": {"mode": "Optional"}, "access": [{"serviceAccount": "shop", "role": "write"}]}
REFUSED = ("False", "UnsupportedRelease")


def earlier_operator():
    return patch("raftkv_operator.planner.refusals.is_unsupported", return_value=False)


async def inherited(world, **spec):
    with earlier_operator():
        await formed(world, image=OLD, **spec)
    return world.operator()


async def change(world, operator, **spec):
    """Apply a change, and return the kinds of objects that the operator then writes."""
    world.idle = timedelta(minutes=2)
    world.apply_cluster(**spec)
    world.kubernetes.requests.clear()
    await world.settle(operator)
    written = {request.split()[1].partition("/")[0] for request in world.kubernetes.requests}
    return written - {"raftkvclusters", "events"}


@pytest.mark.parametrize(
    ("before", "edit"),
    [
        ({}, {}),
        ({}, {"image": NEW}),
        ({}, {"replicas": 5, "audit": "Writes"}),
        ({}, {"replicas": 0}),
        (GRANTED, {"access": None}),
        (ANONYMOUS, {"allowAnonymous": None, "networkPolicy": {"enabled": False}}),
    ],
)
async def test_no_edit_is_applied_and_the_status_names_the_step(world, before, edit):
    operator = await inherited(world, **before)
    kept, served = uids(world), world.tls.served()
    assert await change(world, operator, **edit) == set()
    assert (uids(world), world.tls.served(), world.nodes.calls) == (kept, served, [])
    assert world.condition("Ready") == REFUSED
    assert "demo-0 (1.0.0)" in message(world, "Ready")
    assert "First upgrade to 2.0.0" in message(world, "Ready")
    assert world.condition("Available") == ("True", "Serving")
    assert world.condition("Open") == ("Unknown", "UnsupportedRelease")


@pytest.mark.parametrize("replicas", [1, 3])
async def test_it_wakes_as_it_was_although_no_member_could_report_its_version(world, replicas):
    operator = await inherited(world, replicas=replicas, **GRANTED)
    with earlier_operator():
        await change(world, operator, replicas=0)
        await change(world, operator, image=NEW)
    assert await change(world, operator, access=None) == set()
    assert await change(world, operator, replicas=5) == {"statefulsets"}
    assert (images(world), world.tls.served(), len(pods(world))) == ({OLD}, {"none"}, replicas)
    assert world.condition("Available") == ("True", "Serving")
    assert world.condition("Ready") == REFUSED


async def test_lost_members_and_objects_are_replaced_with_the_image_that_it_runs(world):
    operator = await inherited(world)
    await change(world, operator, image=NEW)
    voters = set(world.nodes.formed[world.status()["clusterID"]].voters)
    world.nodes.lose_volume("demo-1")
    for kind in ("services", "statefulsets"):
        world.kubernetes.remove(kind, "demo")
    await change(world, operator)
    assert world.kubernetes.get("services", "demo") is not None
    assert len(voters - set(world.nodes.formed[world.status()["clusterID"]].voters)) == 1
    assert (len(world.nodes.voters()), images(world)) == (3, {OLD})
    assert world.condition("Ready") == REFUSED


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("image", [NEW, "raftkv:next"])
async def test_return_to_that_release_ends_at_one_pod_and_can_be_corrected(world, replicas, image):
    operator = await formed(world, image=NEW, replicas=replicas)
    before = uids(world)
    await change(world, operator, image=OLD)
    assert len(before.items() - uids(world).items()) == 1
    assert world.condition("Ready") == REFUSED
    await change(world, operator, image=image)
    assert (images(world), world.tls.served()) == ({image}, {"local"})
    assert_settled(world, replicas)


async def test_new_cluster_forms_once_its_image_is_corrected(world):
    operator = world.operator()
    await change(world, operator, image=OLD)
    assert (world.condition("Ready"), len(world.nodes.formed)) == (REFUSED, 0)
    await change(world, operator, image=NEW)
    assert_settled(world, 3)
