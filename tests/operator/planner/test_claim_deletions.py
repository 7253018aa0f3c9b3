"""`replaceAfter` deletes the claim of any pod whose machine is lost, and of no other."""

from datetime import timedelta

import pytest

from tests.operator.fake_kubernetes import HOSTNAME, RefusedError
from tests.operator.machines import BUSY, OFF, ZONE, apart, forbid_reading_machines, on_machines
from tests.operator.production import PRODUCTION, spread
from tests.operator.scenarios import assert_settled, message

REPLACE = {"replaceAfter": "10m", "maxPerHour": 2}


class Rig:
    """A cluster with local volumes."""

    def __init__(self, world):
        self.world = world

    async def start(self, count=5, **spec):
        spec = {"nodeFailure": REPLACE, **spec}
        self.operator, self.machines = await on_machines(
            self.world, count, default_class="local", **spec
        )
        return self.machines

    async def wait(self, minutes=0):
        """Let so many minutes pass, and two more."""
        await self.machines.run(self.operator, 3)
        self.world.now += timedelta(minutes=minutes)
        await self.machines.run(self.operator, 9)

    def power_off(self, pod):
        self.machines.states[self.machines.placement()[pod]] = OFF

    @property
    def deleted(self):
        prefix, requests = "DELETE persistentvolumeclaims/data-", self.world.kubernetes.requests
        return [text.removeprefix(prefix) for text in requests if text.startswith(prefix)]


@pytest.fixture
def rig(world):
    return Rig(world)


@pytest.fixture(params=[True, False], ids=["readNodes", "no readNodes"])
def reads_nodes(request, world):
    if not request.param:
        forbid_reading_machines(world)
    return request.param


either_way = pytest.mark.usefixtures("reads_nodes")


@either_way
@pytest.mark.parametrize("case", ["crash loop", "the image arrives", "slow deletion"])
async def test_pod_on_a_ready_machine_keeps_its_claim(rig, case):
    machines = await rig.start()
    (machines.crashing if case == "crash loop" else machines.without_image).add("demo-2")
    await rig.wait(15)
    assert "demo-2 is not replaced for now" in message(rig.world, "Degraded")
    machines.without_image.clear()
    if case == "slow deletion":
        machines.delete_slowly("demo-2")
    await rig.wait(15)
    assert (rig.deleted, rig.world.status().get("replacements")) == ([], None)


@either_way
@pytest.mark.parametrize("was_unready", [False, True])
async def test_machine_must_be_lost_for_the_whole_time(rig, was_unready):
    machines = await rig.start()
    machines.crashing = {"demo-2"} if was_unready else set()
    await rig.wait(60)
    rig.power_off("demo-2")
    machines.crashing.clear()
    await rig.wait(7)
    assert rig.deleted == []
    rig.operator = rig.world.operator()  # Kubernetes has recorded the time
    await rig.wait(7)
    assert rig.deleted == ["demo-2"]
    assert_settled(rig.world, 3)


@either_way
async def test_wait_for_a_full_machine_does_not_count_after_a_restart(rig):
    machines = await rig.start()
    machine = machines.placement()["demo-2"]
    machines.states[machine] = BUSY
    machines.evict(machine)
    await rig.wait(60)
    machines.delete(machine)
    rig.operator = rig.world.operator()
    await rig.wait(7)
    assert rig.deleted == []
    await rig.wait(1)
    assert rig.deleted == ["demo-2"]


async def test_machine_that_returns_briefly_starts_anew(rig):
    machines = await rig.start()
    machines.crashing.add("demo-2")
    for _ in range(4):
        rig.power_off("demo-2")
        await rig.wait(2)
        machines.states = dict.fromkeys(machines.states)
        await rig.world.step()  # no operator sees this
    assert rig.deleted == []


async def test_scheduled_pod_keeps_its_claim_while_its_node_cannot_be_read(rig):
    await rig.start()
    rig.world.kubernetes.rejections["GET nodes"] = RefusedError(500, "", "try later")
    rig.power_off("demo-2")
    await rig.wait(60)
    assert (rig.deleted, "try later" in message(rig.world, "Degraded")) == ([], True)


@either_way
async def test_pod_that_was_scheduled_onto_a_dead_machine_is_replaced(rig):
    machines = await rig.start()
    machine = machines.placement()["demo-2"]
    machines.unnoticed.add(machine)
    machines.evict(machine)
    await machines.run(rig.operator, 2)
    rig.power_off("demo-2")
    await rig.wait(11)
    assert rig.deleted == ["demo-2"]
    assert_settled(rig.world, 3)


async def test_status_says_that_a_claim_without_our_labels_is_kept(rig):
    await rig.start()
    kubernetes, plural = rig.world.kubernetes, "persistentvolumeclaims"
    claim = kubernetes.get(plural, "data-demo-2")
    kubernetes.put(plural, {**claim, "metadata": {**claim["metadata"], "labels": {}}})
    rig.operator = rig.world.operator()
    rig.power_off("demo-2")
    await rig.wait(15)
    assert rig.deleted == []
    assert "no claim data-demo-2 has the labels" in message(rig.world, "Degraded")
    kubernetes.put(plural, claim)
    await rig.wait(1)
    assert rig.deleted == ["demo-2"]


async def test_machine_that_fails_under_a_starting_pod_is_reported(rig):
    machines = await rig.start()
    rig.world.apply_cluster(image="slow")
    await machines.run(rig.operator, 5)
    assert rig.world.condition("Degraded") == ("False", "Healthy")
    rig.power_off("demo-2")
    await machines.run(rig.operator, 6)
    assert "demo-2 is replaced after 10m: its machine" in message(rig.world, "Degraded")


async def test_lack_of_room_does_not_save_the_claim_on_a_machine_that_is_down(rig):
    machines = await rig.start()
    machines.states = dict.fromkeys(machines.states, BUSY)
    rig.power_off("demo-2")
    await rig.wait(10)
    assert rig.deleted == ["demo-2"]
    assert "waiting for demo-2 on another machine" in rig.world.status()["blockedBy"]


@pytest.mark.parametrize(
    ("template", "count", "deleted"),
    [
        (apart(HOSTNAME), 3, []),
        (apart(HOSTNAME), 4, ["demo-2"]),
        (apart(ZONE), 4, []),
        (apart(HOSTNAME, "another"), 3, ["demo-2"]),
    ],
)
async def test_drained_member_needs_a_place_that_its_anti_affinity_allows(
    rig, template, count, deleted
):
    machines = await rig.start(3, podTemplate=template)
    if count == 4:
        machines.add("spare")
        machines.zones["spare"] = machines.placement()["demo-0"]
    await machines.drain(rig.operator, machines.placement()["demo-2"])
    await rig.wait(15)
    assert rig.deleted == deleted
    assert ("no other machine" in message(rig.world, "Degraded")) == (not deleted)


@pytest.mark.parametrize(
    ("constraint", "zone_of_the_spare", "deleted"),
    [
        ({}, None, []),
        ({}, "demo-0", []),
        ({}, "demo-2", ["demo-2"]),
        ({}, "a fourth", ["demo-2"]),
        ({"minDomains": 1}, None, []),  # the drained zone still counts, with no member
        ({"maxSkew": 2}, None, ["demo-2"]),
        ({"whenUnsatisfiable": "ScheduleAnyway"}, None, ["demo-2"]),
    ],
)
async def test_drained_member_needs_a_place_that_its_spread_constraint_allows(
    rig, constraint, zone_of_the_spare, deleted
):
    machines = await rig.start(3, **PRODUCTION | {"podTemplate": spread(**constraint)})
    if zone_of_the_spare is not None:
        machines.add("spare")
        machines.zones["spare"] = machines.placement().get(zone_of_the_spare, "spare")
    await machines.drain(rig.operator, machines.placement()["demo-2"])
    await rig.wait(15)
    assert rig.deleted == deleted
    if not deleted:
        assert "no other machine" in message(rig.world, "Degraded")
        machines.states = dict.fromkeys(machines.states)
        await rig.wait()
        assert rig.deleted == []
    assert_settled(rig.world, 3)


async def test_claim_is_kept_while_the_pods_that_a_constraint_counts_cannot_be_read(rig):
    machines = await rig.start(4, **PRODUCTION)
    rig.world.kubernetes.rejections["GET pods"] = RefusedError(500, "", "try later")
    await machines.drain(rig.operator, machines.placement()["demo-2"])
    await rig.wait(15)
    assert (rig.deleted, "try later" in message(rig.world, "Degraded")) == ([], True)


@pytest.mark.parametrize(
    ("template", "is_kept"),
    [(spread(), True), (apart(), True), (apart(HOSTNAME, "another"), False), ({}, False)],
)
async def test_without_reading_nodes_a_drained_member_that_may_have_no_place_keeps_its_claim(
    rig, template, is_kept
):
    forbid_reading_machines(rig.world)
    machines = await rig.start(3, podTemplate=template)
    machine = machines.placement()["demo-2"]
    await machines.drain(rig.operator, machine)
    await rig.wait(15)
    if is_kept:
        assert rig.deleted == []
        assert "cannot tell whether" in message(rig.world, "Degraded")
        machines.delete(machine)
        machines.add("successor")
        await rig.wait(15)
    assert rig.deleted == ["demo-2"]
    assert_settled(rig.world, 3)


# ---- pods that do not vote ------------------------------------------------------------------


async def replacement(rig):
    rig.world.nodes.lose_volume("demo-2")
    return await _lose_learner(rig, "demo-2"), 3


async def scale_up(rig):
    rig.world.apply_cluster(replicas=4)
    return await _lose_learner(rig, "demo-3"), 4


async def _lose_learner(rig, pod):
    rig.world.nodes.lagging.add(pod)
    await rig.wait()
    assert rig.world.nodes.calls == [f"add {pod}"]
    rig.power_off(pod)
    rig.world.nodes.lagging.clear()
    return pod


async def retained_claim(rig):
    rig.world.apply_cluster(replicas=4)
    await rig.wait()
    machine = rig.machines.placement()["demo-3"]
    rig.world.apply_cluster(replicas=3)
    await rig.wait()
    rig.machines.delete(machine)
    await rig.wait(60)
    assert rig.deleted == [], "no pod needs it"
    rig.world.apply_cluster(replicas=4)
    return "demo-3", 4


@either_way
@pytest.mark.parametrize("lose", [replacement, scale_up, retained_claim])
async def test_pod_that_does_not_vote_is_replaced_too(rig, lose):
    await rig.start(nodeFailure={})
    pod, size = await lose(rig)
    await rig.wait(15)
    assert f"delete the claim data-{pod}" in message(rig.world, "Degraded")
    rig.world.apply_cluster(nodeFailure=REPLACE)
    rig.world.nodes.impaired["demo-1"] = "Lagging"
    await rig.wait()
    assert f"{pod} is not replaced while another voter" in message(rig.world, "Degraded")
    assert rig.deleted == []
    rig.world.nodes.impaired.clear()
    await rig.wait()
    assert rig.deleted == [pod]
    assert_settled(rig.world, size)


async def test_retained_claim_gets_the_whole_time_once_a_pod_needs_it(rig):
    await rig.start()
    await retained_claim(rig)
    await rig.wait(7)
    assert rig.deleted == []
    assert "demo-3 is replaced after 10m" in rig.world.status()["blockedBy"]


async def test_canceled_scale_up_keeps_the_claim_of_its_lost_learner(rig):
    await rig.start(nodeFailure={})
    await scale_up(rig)
    await rig.wait(15)
    rig.world.apply_cluster(replicas=3, nodeFailure=REPLACE)
    await rig.wait()
    assert rig.deleted == []
    assert_settled(rig.world, 3)


async def test_lost_replacements_count_toward_the_hourly_limit(rig):
    await rig.start(6)
    rig.world.nodes.lagging.add("demo-2")
    for _ in range(3):
        rig.power_off("demo-2")
        await rig.wait(10)
    assert rig.deleted == ["demo-2"] * 2
    assert "maxPerHour" in rig.world.status()["blockedBy"]
