"""Each bad spec, combined with each fault: the operator does no harm, and its status is true.

Two more rules concern the client. Whenever it is refused for a minute, a condition says so. And if
a majority of the data is left, a correct spec leads to Ready without manual help.

The seed chooses the cluster's size, the victim, and the order and distance of the two events. The
highest seeds start from the production manifest.
"""

from collections.abc import Callable
from itertools import product
from random import Random
from typing import Any

import pytest
from msgspec import structs

from raftkv_operator.planner import canary, healing, plan, problems, rolling
from raftkv_operator.planner.led_cluster import LedCluster
from raftkv_operator.status import conditions, health
from tests.operator.kubelets import STEP, Kubelets, is_bad, sidecar
from tests.operator.production import PRODUCTION, edited
from tests.operator.scenarios import assert_settled, delete_claims, formed, message
from tests.operator.world import Operator, new_world

# The change, and what the Degraded condition must say about it.
MISTAKES: dict[str, tuple[dict[str, Any], str]] = {
    "missing-image": ({"image": "missing"}, "ImagePullBackOff"),
    "old-image": ({"image": "older"}, "DataTooNew: level 5 is not supported; spec.image is too"),
    "little-memory": ({"resources": {"limits": {"memory": "24Mi"}}}, "out of memory"),
    "fatal-setting": ({"settings": {"maxWatchers": 13}}, "--max-watchers is unlucky"),
    "no-such-machine": ({"podTemplate": {"nodeSelector": {"a": "b"}}}, "Unschedulable"),
    "refused-pod": ({"podTemplate": {"priorityClassName": "none"}}, "no PriorityClass"),
    "rejected-value": ({"podTemplate": {"tolerations": [{"operator": "Equals"}]}}, '"Equals"'),
    "misspelled-key": ({"podTemplate": {"tolerations": [{"operater": "Exists"}]}}, ".operater"),
    "invalid-label": ({"inheritedMetadata": {"labels": {"not valid": "x"}}}, '"not valid"'),
    "wrong-key": ({"tls": {"mode": "Optional", "secretName": "mismatched"}}, "key mismatch"),
    "bad-override": ({"override": {"podTemplate": {"spec": {"hostPID": True}}}}, "hostPID"),
    "unknown-field": ({"shards": 2}, "spec.shards"),
    # The node runs and votes, but its pod is not ready, or not for long.
    "crashing-sidecar": (sidecar("crashing"), "container agent exited with code 1: no backend"),
    "flaky-sidecar": (sidecar("flaky"), "container agent exited with code 1: no backend"),
    "unready-sidecar": (sidecar("unready"), "container agent is not ready"),
    "injected-sidecar": ({"podTemplate": {"annotations": {"inject": "crashing"}}}, "proxy"),
    "readiness-gate": ({"podTemplate": {"annotations": {"inject": "gate"}}}, "readiness gate"),
}
# Kubernetes reports no error for these, so they take four minutes to count as failed.
_SILENT = ("unready-sidecar", "readiness-gate")
# If another sidecar crashes in the same pod, the status may name that one first.
_HIDDEN_BY_A_CRASH = ("wrong-key", "injected-sidecar", "readiness-gate")


def lose_volume(kubelets: Kubelets, victim: str) -> None:
    delete_claims(kubelets.world, int(victim[-1]))
    kubelets.world.kubernetes.remove("pods", victim)


def delete_all_pods(kubelets: Kubelets, _victim: str) -> None:
    for pod in kubelets.world.kubernetes.of("pods"):
        kubelets.world.kubernetes.remove("pods", pod["metadata"]["name"])


def break_backend(kubelets: Kubelets, _victim: str) -> None:
    """Make the sidecar crash that every pod has had from the start. The correct spec removes it."""
    kubelets.is_backend_down = True


FAULTS: dict[str, Callable[[Kubelets, str], None]] = {
    "nothing": lambda _kubelets, _victim: None,
    "container-restarts": Kubelets.restart_container,
    "pod-evicted": lambda kubelets, victim: kubelets.world.kubernetes.remove("pods", victim),
    "volume-lost": lose_volume,
    "machine-lost": lambda kubelets, victim: kubelets.lost.add(victim),
    "all-pods-deleted": delete_all_pods,
    "sidecars-crash": break_backend,
}
_DATA_LOSSES = ("volume-lost", "machine-lost")
_PRODUCTION_SEED = 8


class Run:
    """One cluster, checked after each pass of the operator."""

    def __init__(self, kubelets: Kubelets, operator: Operator, size: int) -> None:
        self.kubelets, self.world = kubelets, kubelets.world
        self.operator, self.size = operator, size
        self._failing_steps = 0
        self._refused_steps = 0
        reconcile = operator.reconcile

        async def checked_reconcile() -> float | None:
            before, is_served = self.lasting_voters(), self.is_served()
            is_refused = self.is_refused()
            delay = await reconcile()
            self._check_harm(before)
            self._check_status(is_served=is_served)
            self._check_refusals(is_refused=is_refused)
            return delay

        operator.reconcile = checked_reconcile  # type: ignore[method-assign]

    async def steps(self, count: int) -> None:
        await self.kubelets.run(self.operator, count)

    def template(self) -> dict[str, Any]:
        (stateful_set,) = self.world.kubernetes.of("statefulsets")
        return dict(stateful_set["spec"]["template"])

    def lasting_voters(self) -> int:
        """Count the voters that would work in the end if the operator did nothing from now on."""
        (cluster,) = self.world.nodes.formed.values()
        count = 0
        for member_id, name in cluster.voters.items():
            pod = self.world.kubernetes.get("pods", name) or self.template()
            volume = self.world.nodes.volumes.get(name)
            has_data = volume is not None and volume.member_id == member_id
            count += has_data and name not in self.kubelets.lost and not is_bad(pod["spec"])
        return count

    def is_served(self) -> bool:
        """Return whether every request to the Service succeeds."""
        nodes = self.world.nodes
        routed = filter(nodes.is_ready, nodes.voters())
        return nodes.has_quorum() and not any(map(nodes.problems, routed))

    def is_refused(self) -> bool:
        """Return whether every request to the Service fails."""
        nodes = self.world.nodes
        routed = filter(nodes.is_ready, nodes.voters())
        return not nodes.has_quorum() or all(map(nodes.problems, routed))

    def _check_refusals(self, *, is_refused: bool) -> None:
        self._refused_steps = self._refused_steps + 1 if is_refused else 0
        if self._refused_steps * STEP.seconds >= 60:
            for kind in ("Available", "Ready"):
                assert self.world.condition(kind)[0] == "False", f"silent: {kind}, but refused"

    def _check_harm(self, before: int) -> None:
        # A template can only be tried on a pod, so a cluster with all its voters may risk one.
        after = self.lasting_voters()
        assert after >= min(before, self.size - 1), f"harm: from {before} voters to {after}"
        pods = self.world.kubernetes.of("pods")
        is_known = any(is_bad(pod["spec"]) for pod in pods)
        assert not (is_known and is_bad(self.template()["spec"])), "harm: the template can spread"

    def _check_status(self, *, is_served: bool) -> None:
        self._failing_steps = 0 if is_served else self._failing_steps + 1
        if self._failing_steps > 1:  # a pass that records a decision writes no conditions
            assert self.world.condition("Ready")[0] == "False", "untrue: Ready, but requests fail"
            is_planned = self.size == 1 and self.world.condition("Available")[1] == "RollingRestart"
            is_degraded = self.world.condition("Degraded")[0] == "True"
            assert is_degraded or is_planned, "untrue: requests fail"


async def combine(mistake: str, fault: str, seed: int) -> None:
    random = Random(f"{mistake}/{fault}/{seed}")
    size = (3, 5, 3, 1)[seed % 4]
    if size == 1 and fault in _DATA_LOSSES:
        size = 3
    change, cause = MISTAKES[mistake]
    is_hidden = fault == "sidecars-crash" and mistake in _HIDDEN_BY_A_CRASH
    causes = (cause, "no backend") if is_hidden else (cause,)
    async with new_world() as world:
        secret = {"metadata": {"name": "mismatched", "namespace": "default"}}
        world.kubernetes.put("secrets", secret)
        good = {"image": "raftkv:dev", "replicas": size, "nodeFailure": {"replaceAfter": "2m"}}
        good = PRODUCTION | good if seed >= _PRODUCTION_SEED else good
        has_shipper = fault == "sidecars-crash"
        first = edited(good, sidecar("shipper") if has_shipper else {})
        operator = await formed(world, **first)
        change = {name: edited(good.get(name), value) for name, value in change.items()}
        run = Run(Kubelets(world), operator, size)
        await run.steps(1)

        def break_something() -> None:
            pods = [pod for pod in world.kubernetes.of("pods") if not is_bad(pod["spec"])]
            pods = pods or world.kubernetes.of("pods")
            if pods:  # Kubernetes may have refused the only one
                FAULTS[fault](run.kubelets, random.choice(pods)["metadata"]["name"])

        events = [lambda: world.apply_cluster(**change), break_something]
        # With seed 0, the update is held at one pod when the fault happens.
        if seed % 3 == 2:
            events.reverse()
        events[0]()
        await run.steps(random.randrange(6) if seed else 8)
        events[1]()
        # An autoscaler gets the same four minutes to add a machine for the only voter.
        is_silent = mistake in _SILENT or (mistake, size) == ("no-such-machine", 1)
        await run.steps(40 if fault == "machine-lost" or is_silent else 20)
        if fault == "machine-lost" and mistake in _SILENT:
            await run.steps(5)  # a lost canary is replaced after 2 minutes, and then tried anew
        if mistake == "refused-pod" and is_bad(run.template()["spec"]):
            await run.steps(6)  # it is being tried again, which must end within a minute

        has_canary = any(is_bad(pod["spec"]) for pod in world.kubernetes.of("pods"))
        assert run.lasting_voters() == size - has_canary, "harm: a voter was not restored"
        assert world.condition("Ready")[0] == "False", "untrue: the spec is not in effect"
        assert world.condition("Degraded")[0] == "True", "untrue: the spec cannot work"
        said = message(world, "Degraded")
        if has_shipper:  # while a crashing node briefly runs, only its sidecar is down
            await run.steps(1)
            said += message(world, "Degraded")
        assert any(text in said for text in causes), f"untrue: the cause is not named: {said}"
        assert "Does another" not in said, "untrue: the wrong cause"

        (live,) = world.kubernetes.of("raftkvclusters")
        world.kubernetes.put("raftkvclusters", {**live, "spec": good})
        await run.steps(2)
        for _ in range(60):
            if world.condition("Ready")[0] == "True":
                break
            await run.steps(1)
        else:
            raise AssertionError(f"stuck: {message(world, 'Progressing')}")
        await world.settle(operator)
        assert_settled(world, size)
        assert run.is_served()
        assert world.condition("Ready")[0] == "True", "untrue: all is well"


QUICK = {
    ("missing-image", "container-restarts", 0),
    ("rejected-value", "volume-lost", 0),
    ("refused-pod", "sidecars-crash", 0),
}


def cases():
    """Run a sample of each combination in `make test-long`, and all in `make test-operator`."""
    for number, (mistake, fault) in enumerate(product(MISTAKES, FAULTS)):
        for seed in range(_PRODUCTION_SEED + 3):
            is_sampled = seed == (number + number // len(FAULTS) * 2) % 4
            is_sampled |= seed == _PRODUCTION_SEED + number % 12
            mark = pytest.mark.long if is_sampled else pytest.mark.own_target
            marks = [] if (mistake, fault, seed) in QUICK else [mark]
            yield pytest.param(mistake, fault, seed, marks=marks)


@pytest.mark.parametrize(("mistake", "fault", "seed"), list(cases()))
async def test_a_mistake_and_a_fault_do_no_harm(mistake: str, fault: str, seed: int) -> None:
    await combine(mistake, fault, seed)


def _every_template_is_trusted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        plan, "assess_rollout", lambda c, *_: plan.Rollout(stage=canary.Stage.DONE, working=c)
    )


def _restarts_ignore_lost_voters(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(canary, "_can_spare_a_voter", lambda _led: True)
    patch.setattr(LedCluster, "serves", lambda led, member: True)
    patch.setattr(
        rolling, "next_to_stop", lambda led, members: next(filter(led.is_healthy, members))
    )
    patch.setattr(rolling, "restart", _stop_at_once)


def _stop_at_once(led, target, _ahead):
    operation = rolling.Operation(rolling.Reason.ROLLING_RESTART, rolling.StepName.RESTART_POD)
    return rolling.acting(operation, rolling.StopPod(name=target.name, uid=led.pod_of(target).uid))


def _healing_waits_for_the_spec(patch: pytest.MonkeyPatch) -> None:
    def only_with_a_valid_spec(led, original=healing.replace_lost_members):
        return None if led.cluster.spec.pod_template.tolerations else original(led)

    patch.setattr(healing, "replace_lost_members", only_with_a_valid_spec)


def _node_errors_are_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(problems, "node_errors", lambda _pods: [])
    patch.setattr(canary, "_stage_of", lambda *_: (canary.Stage.TRYING, None))


def _ready_only_needs_a_leader(patch: pytest.MonkeyPatch) -> None:
    def ready(_plan, is_available, *_):
        return structs.replace(is_available, type=conditions.ConditionType.READY)

    patch.setattr(conditions, "ready", ready)


def _a_stalled_update_is_expected(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(canary, "_stage_of", lambda *_: (canary.Stage.TRYING, None))
    patch.setattr(health, "has_failed", lambda *_: False)


def _unready_pods_are_assumed_to_be_down(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(canary, "is_free_to_replace", lambda *_: False)


def _available_only_needs_a_leader(patch: pytest.MonkeyPatch) -> None:
    served = health.true(conditions.ConditionType.AVAILABLE, "Serving", "")
    patch.setattr(health, "_led", lambda *_: served)


@pytest.mark.long
@pytest.mark.parametrize(
    ("mutate", "mistake", "fault", "finding"),
    [
        (_every_template_is_trusted, "missing-image", "pod-evicted", "the template can spread"),
        (_restarts_ignore_lost_voters, "missing-image", "machine-lost", "from 2 voters to 1"),
        (_healing_waits_for_the_spec, "rejected-value", "volume-lost", "was not restored"),
        (_node_errors_are_ignored, "wrong-key", "nothing", "untrue: requests fail"),
        (_ready_only_needs_a_leader, "wrong-key", "nothing", "Ready, but requests fail"),
        (_a_stalled_update_is_expected, "little-memory", "nothing", "the spec cannot work"),
        (_unready_pods_are_assumed_to_be_down, "unknown-field", "sidecars-crash", "stuck"),
        (_available_only_needs_a_leader, "unknown-field", "sidecars-crash", "silent: Available"),
    ],
)
async def test_each_check_finds_its_mutant(
    monkeypatch: pytest.MonkeyPatch, mutate, mistake: str, fault: str, finding: str
) -> None:
    mutate(monkeypatch)
    with pytest.raises(AssertionError, match=finding):
        await combine(mistake, fault, 2 if fault == "machine-lost" else 0)
