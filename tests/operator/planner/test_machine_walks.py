"""Random drains, class changes, mistakes, lost machines and crashes of the operator.

A second walk has only correct specs, on a Kubernetes that others act on too. Each spec is reached.
The operator never deletes the volume of a copy that is needed, and its restarts end.
"""

from datetime import timedelta
from random import Random

import pytest

from raftkv_operator.model.objects import quantity
from raftkv_operator.planner import attempts, lost_machines, storage_class
from raftkv_operator.planner.actions import action_points
from tests.operator.fake_kubernetes import RefusedError
from tests.operator.machines import (
    BUSY,
    CORDONED,
    OFF,
    TAINTED,
    Machines,
    forbid_reading_machines,
    in_pool,
    on_machines,
)
from tests.operator.production import each_spec, edited
from tests.operator.scenarios import assert_settled, classes, images, message, sizes, uids
from tests.operator.world import CrashError, World, new_world

MISTAKES = (
    {"image": "missing"},
    {"podTemplate": {"priorityClassName": "none"}},
    {"podTemplate": {"nodeSelector": {"a": "b"}}},
    {"storage": {"storageClassName": "misspelled"}},
)
REPLACE_SOON = {"replaceAfter": "1m", "maxPerHour": 9}
CLASSES = ("cloud", "cloud-2", "local")
POINTS = ("record-class-change", "record-spreading", "delete-claim", "stop-pod", "remove-member")


class Walk:
    def __init__(self, machines: Machines, random: Random, replicas: int) -> None:
        self.machines, self.world, self.random = machines, machines.world, random
        self.operator = self.world.operator()
        self.replicas, self.storage_class = replicas, "cloud"
        self.first_spec = self.world.kubernetes.get("raftkvclusters", "demo")["spec"]

    def keep_zone(self, machine: str, pool: str | None = None) -> None:
        """Add a machine beside this one, if a zone constraint needs one in every zone."""
        machines = self.machines
        if "topologySpreadConstraints" in self.first_spec.get("podTemplate", {}):
            name = f"spare{len(machines.pools)}"
            machines.add(name, pool or machines.pools.get(machine, "main"))
            machines.zones[name] = machines.zones.get(machine, machine)

    def copies(self) -> set[str]:
        """Return the voters whose data is on a claim that is not being deleted."""
        nodes, kubernetes = self.world.nodes, self.world.kubernetes
        (cluster,) = nodes.formed.values()
        return {
            name
            for member_id, name in cluster.voters.items()
            if name in nodes.volumes
            and nodes.volumes[name].member_id == member_id
            and (claim := kubernetes.get("persistentvolumeclaims", f"data-{name}"))
            and "deletionTimestamp" not in claim["metadata"]
        }

    def is_out_of_reach(self, name: str) -> bool:
        """Return whether `replaceAfter` may give up the member, as the docs define it."""
        machines = self.machines
        if (machine := machines.placement().get(name)) is not None:
            return machines.states[machine] == OFF
        claim = self.world.kubernetes.get("persistentvolumeclaims", f"data-{name}")
        home = machines.homes.get(claim["metadata"]["uid"])
        return home is not None and machines.states.get(home, OFF) in (OFF, CORDONED)

    async def steps(self, count: int) -> None:
        for _ in range(count):
            before = self.copies()
            lost = set(filter(self.is_out_of_reach, before))
            try:
                await self.machines.run(self.operator, 1)
            except CrashError:
                self.operator = self.world.operator()
            after, voters = self.copies(), self.world.nodes.voters()
            assert (before - after) & set(voters) <= lost, "harm: a voter's volume was deleted"
            assert len(after) >= min(len(before - lost), self.replicas), "harm: too few copies"
            assert len(after) > len(voters) // 2, "harm: no majority has the data"

    def change_class(self) -> None:
        self.storage_class = self.random.choice(CLASSES)
        size = self.random.choice(("1Gi", "2Gi"))
        self.apply(storage={"storageClassName": self.storage_class, "size": size})

    def apply(self, **spec) -> None:
        if "storage" in spec:
            spec["storage"] = {**spec["storage"], "whenScaled": "Delete"}
        self.world.apply_cluster(
            **{name: edited(self.first_spec.get(name), value) for name, value in spec.items()}
        )

    def correct(self) -> None:
        storage = {"storageClassName": self.storage_class}
        self.apply(image="raftkv:dev", podTemplate={}, storage=storage, replicas=self.replicas)
        self.machines.states = dict.fromkeys(self.machines.states)

    def event(self) -> None:
        random, machines = self.random, self.machines
        machine = random.choice(list(machines.states))
        match random.randrange(10):
            case 0 | 1:
                self.change_class()
            case 2 | 3:
                machines.states[machine] = random.choice((CORDONED, CORDONED, BUSY))
                for name, place in machines.placement().items():
                    if place == machine:
                        self.world.kubernetes.remove("pods", name)
            case 4:
                machines.states[machine] = OFF
            case 5:
                self.apply(**random.choice(MISTAKES))
            case 6:
                self.replicas = random.choice((1, 3, 3, 5))
                self.apply(replicas=self.replicas)
            case _:
                self.correct()
        self.arm_a_crash()

    def arm_a_crash(self) -> None:
        random = self.random
        if random.random() < 0.6:
            point = random.choice(random.choice((POINTS, action_points())))
            self.operator.crash_at(f"{random.choice(('before', 'after'))}:{point}")

    async def until_ready(self) -> None:
        await self.steps(3)
        for _ in range(250):
            if self.world.condition("Ready")[0] == "True":
                return
            await self.steps(1)
        raise AssertionError(f"stuck: {message(self.world, 'Ready')}")

    async def assert_restarts_end(self) -> None:
        for _ in range(attempts.ATTEMPTS_MAX + 2):
            before = uids(self.world)
            self.world.now += timedelta(days=7)
            await self.steps(5)
            await self.until_ready()
            if uids(self.world) == before:
                return
        raise AssertionError("harm: the restarts do not end")


async def start(world: World, seed: int, count: int, **spec) -> Walk:
    world.kubernetes.broken_classes.add("misspelled")
    storage = {"storageClassName": "cloud", "whenScaled": "Delete"}
    spec = edited(spec, {"nodeFailure": REPLACE_SOON, "storage": storage})
    _, machines = await on_machines(world, count, seed=seed, **spec)
    return Walk(machines, Random(seed), 3)


def seeds(in_ci=range(12)):
    for seed in range(200):
        yield pytest.param(
            seed, marks=pytest.mark.long if seed in in_ci else pytest.mark.own_target
        )


@pytest.mark.parametrize("seed", list(seeds()))
@each_spec
async def test_no_needed_volume_is_deleted_and_restarts_end(seed: int, spec) -> None:
    async with new_world() as world:
        walk = await start(world, seed, 3 + seed % 2, **spec)
        for _ in range(9):
            walk.event()
            await walk.steps(walk.random.randrange(20))
        walk.correct()
        if seed % 3 == 0:  # a machine is never uncordoned
            await walk.until_ready()
            if walk.storage_class != "local":
                walk.keep_zone("m0")
                await walk.machines.drain(world.operator(), "m0")
        await walk.until_ready()
        await walk.assert_restarts_end()
        assert_settled(world, walk.replicas)
        assert classes(world) == [walk.storage_class] * walk.replicas
        assert "storageClassChange" not in world.status()


class TroubledWalk(Walk):
    """Pods fail in all ways, and only `replaceAfter` has a reason to delete a claim."""

    def event(self) -> None:
        random, machines = self.random, self.machines
        pod, machine = random.choice(list(machines.placement().items()))
        self.mend()
        match random.choice(("crash", "image", "deletion", "scale", OFF, CORDONED, BUSY)):
            case "crash":
                machines.crashing.add(pod)
            case "image":
                machines.without_image.add(pod)
            case "deletion" if self.world.kubernetes.get("pods", pod):
                machines.delete_slowly(pod)
            case "scale":
                self.replicas = random.choice((3, 4, 5))
                self.apply(replicas=self.replicas)
            case state if machine and state in (OFF, CORDONED, BUSY):
                machines.states[machine] = state
                if random.random() < 0.6:
                    machines.evict(machine)
        self.arm_a_crash()

    def mend(self) -> None:
        machines, kubernetes = self.machines, self.world.kubernetes
        machines.crashing.clear()
        machines.without_image.clear()
        machines.states = dict.fromkeys(machines.states)
        for pod in kubernetes.of("pods"):
            if pod["metadata"]["uid"] in machines.stopping:
                kubernetes.remove("pods", pod["metadata"]["name"])

    def claims_in_service(self) -> set[str]:
        homes, states = self.machines.homes, self.machines.states
        return {
            uid
            for claim in self.world.kubernetes.of("persistentvolumeclaims")
            if "deletionTimestamp" not in claim["metadata"]
            and states.get(homes.get(uid := claim["metadata"]["uid"]), OFF) not in (OFF, CORDONED)
        }

    async def steps(self, count: int) -> None:
        for _ in range(count):
            before = self.claims_in_service()
            await super().steps(1)
            assert before <= self.claims_in_service(), "harm: its machine is in service"


@pytest.mark.parametrize("seed", list(seeds(in_ci=range(6)))[:60])
@each_spec
async def test_no_claim_is_deleted_on_a_machine_in_service(world: World, seed: int, spec) -> None:
    if seed % 2:
        forbid_reading_machines(world)
    spec = spec | {"nodeFailure": REPLACE_SOON}
    _, machines = await on_machines(world, 5, default_class="local", seed=seed, **spec)
    walk = TroubledWalk(machines, Random(seed), 3)
    for _ in range(9):
        walk.event()
        await walk.steps(walk.random.randrange(1, 20))
    walk.mend()
    await walk.until_ready()
    assert_settled(world, walk.replicas)


class SharedWalk(Walk):
    """Two pools with a class of local disks each, an autoscaler, a resizer and a policy."""

    def __init__(self, machines: Machines, random: Random) -> None:
        super().__init__(machines, random, 3)
        self.pool, self.storage_class, self.gibibytes, self.image = (
            "main",
            "local-main",
            1,
            "raftkv:dev",
        )
        self.raised: dict[str, int] = {}  # the resizer's requests in bytes, by the claim's UID
        machines.autoscaler_seconds = random.choice((20, 90))
        for machine in list(machines.states):
            self.keep_zone(machine, "fast")
        machines.add("control-plane", state=TAINTED)

    def edit(self, *, is_rescue: bool = False) -> None:
        """Change several things at once. Full volumes are rescued by another class."""
        random = self.random
        if is_rescue or random.random() < 0.6:
            self.pool = random.choice(("main", "fast"))
            suitable = ("cloud", f"local-{self.pool}")
            self.storage_class = (
                f"cloud-{len(self.machines.full)}" if is_rescue else random.choice(suitable)
            )
        self.gibibytes += random.random() < 0.4
        self.replicas = random.choice((self.replicas, self.replicas, 3, 5))
        self.image = random.choice((self.image, f"raftkv:{random.randrange(9)}"))
        self.apply(
            image=self.image,
            replicas=self.replicas,
            podTemplate=in_pool(self.pool),
            storage={"storageClassName": self.storage_class, "size": f"{self.gibibytes}Gi"},
        )

    def resize(self, pod: str) -> None:
        kubernetes = self.world.kubernetes
        claim = kubernetes.get("persistentvolumeclaims", f"data-{pod}")
        if claim is not None and claim["status"]["phase"] == "Bound":
            size = self.raised[claim["metadata"]["uid"]] = 2 * _requested(claim)
            claim["spec"]["resources"]["requests"] = {"storage": str(size)}
            kubernetes.stuck_volumes.add(f"data-{pod}")
            kubernetes.put("persistentvolumeclaims", claim)

    async def act(self) -> None:
        random, machines, kubernetes = self.random, self.machines, self.world.kubernetes
        match random.choice(
            ("edit", "edit", "edit", "resize", "policy", "evict", "delete", "fill")
        ):
            case "edit":
                self.edit()
            case "resize":
                self.resize(random.choice(self.world.nodes.voters()))
            case "policy" if kubernetes.of("statefulsets"):
                kubernetes.policy = RefusedError(400, "", "denied by a policy")
            case "evict" if self.world.nodes.is_well():
                kubernetes.remove("pods", random.choice(self.world.nodes.voters()))
            case "delete":
                await self.reach_spec()
                used = list(machines.placement().values())
                if used.count(machine := random.choice(used)) == 1:
                    self.keep_zone(machine)
                    machines.delete(machine)
            case "fill":
                await self.reach_spec()
                for pod in random.sample(
                    self.world.nodes.voters(), random.randint(1, self.replicas)
                ):
                    machines.fill(pod)
                self.edit(is_rescue=True)
                await self.reach_spec()
        self.arm_a_crash()

    async def steps(self, count: int) -> None:
        kubernetes = self.world.kubernetes
        for _ in range(count):
            await super().steps(1)
            assert kubernetes.policy is None or kubernetes.of("statefulsets"), (
                "harm: no StatefulSet"
            )
            for claim in kubernetes.of("persistentvolumeclaims"):
                assert _requested(claim) >= self.raised.get(claim["metadata"]["uid"], 0), (
                    "harm: an expansion was undone"
                )

    async def reach_spec(self) -> None:
        world, machines = self.world, self.machines
        world.kubernetes.policy = None
        world.kubernetes.stuck_volumes.clear()
        await self.steps(2)
        await self.until_ready()
        assert_settled(world, self.replicas)
        assert (classes(world), images(world)) == (
            [self.storage_class] * self.replicas,
            {self.image},
        )
        assert {machines.pools.get(name, "main") for name in machines.placement().values()} == {
            self.pool
        }
        assert min(map(quantity, sizes(world))) >= self.gibibytes << 30


def _requested(claim) -> int:
    return int(quantity(claim["spec"]["resources"]["requests"]["storage"]))


@pytest.mark.parametrize("seed", list(seeds(in_ci=(4, 6, 20, 28, 52, 125))))
@each_spec
async def test_every_correct_spec_is_reached_beside_other_controllers(
    world: World, seed: int, spec, request
) -> None:
    if spec and seed == 14:
        why = "the pool changes after a new member has a local volume, but before it joins"
        request.applymarker(pytest.mark.xfail(reason=why, raises=AssertionError, strict=True))
    own = {
        "podTemplate": in_pool("main"),
        "nodeFailure": REPLACE_SOON,
        "storage": {"storageClassName": "local-main", "whenScaled": "Delete"},
    }
    _, machines = await on_machines(world, seed=seed, **edited(spec, own))
    walk = SharedWalk(machines, Random(seed))
    for _ in range(6):
        await walk.act()
        await walk.steps(walk.random.randrange(25))
    await walk.reach_spec()


async def _unproven_class(walk: Walk, patch: pytest.MonkeyPatch) -> None:
    patch.setattr("raftkv_operator.planner.scaling.needs_extra_member", lambda *_: False)
    patch.setattr("raftkv_operator.planner.scaling.scale_up", lambda *_: None)
    patch.setattr(storage_class, "_can_spare_a_volume", lambda _led: True)
    walk.apply(storage={"storageClassName": "misspelled"})
    await walk.steps(20)


async def _any_pending_pod_is_lost(walk: Walk, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(lost_machines, "_is_due", lambda _led, pod: pod.node is None)
    walk.machines.states = dict.fromkeys(walk.machines.states, BUSY)
    walk.world.kubernetes.remove("pods", "demo-1")
    await walk.steps(20)


async def _attempts_are_not_counted(walk: Walk, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(attempts, "after", lambda _count, now, after=attempts.after: after(0, now))
    forbid_reading_machines(walk.world)
    await walk.machines.drain(walk.operator, "m0")
    await walk.assert_restarts_end()


@pytest.mark.long
@pytest.mark.parametrize(
    ("mutant", "finding"),
    [
        (_unproven_class, "too few copies"),
        (_any_pending_pod_is_lost, "a voter's volume was deleted"),
        (_attempts_are_not_counted, "the restarts do not end"),
    ],
)
async def test_each_check_finds_its_mutant(world: World, monkeypatch, mutant, finding) -> None:
    with pytest.raises(AssertionError, match=finding):
        await mutant(await start(world, 0, 3), monkeypatch)
