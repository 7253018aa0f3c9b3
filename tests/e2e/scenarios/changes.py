"""Spec changes under load: scaling, restarts, images, volume growth, hibernation and pausing."""

import json
from functools import cache, partial
from itertools import pairwise

from tests.e2e.kind_resizer import PROVISIONER
from tests.e2e.kubectl import E2EError, NotYetError, wait_until
from tests.e2e.raft_cluster import RaftCluster
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.steps import (
    CHANGE_SECONDS,
    WRITES_BETWEEN,
    QuorumWatch,
    baseline_rate,
    enough_writes,
    member_ids,
    no_failed_request,
    pod_uids,
    require_event,
    require_same_members,
    roll_to,
    scale_to,
    wait_changed,
    wait_claims,
    wait_value,
)
from tests.e2e.suite import Suite

_STEADY_WRITES = 500
_LONG_ROUNDS = 5
_DEFAULT_CLASS = "storageclass.kubernetes.io/is-default-class"


def scale(suite: Suite) -> None:
    """Scale from 3 to 5 and back with `kubectl scale`. Claims are kept by default."""
    demo = suite.need_demo()
    with no_failed_request(suite, demo):
        for replicas in (5, 3):
            with enough_writes(suite):
                scale_to(demo, replicas)
            suite.client.wait_for_writes(WRITES_BETWEEN)
    claims = suite.kubectl.items("pvc", "-n", demo.namespace, "-l", demo.selector)
    if len(claims) != 5:
        raise E2EError(f"{len(claims)} of 5 claims are left")


def scale_again(suite: Suite) -> None:
    """Scale from 3 to 4 onto a leftover claim, then back to 3 with `whenScaled: Delete`."""
    demo = suite.need_demo()
    with no_failed_request(suite, demo):
        demo.patch_spec(storage={"whenScaled": "Delete"})
        scale_to(demo, 4)
        scale_to(demo, 3)
        # Includes the unused claim that the earlier 5 -> 3 kept.
        wait_claims(demo, [f"data-demo-{ordinal}" for ordinal in range(3)])
    demo.patch_spec(storage={"whenScaled": "Retain"})


def down_to_one(suite: Suite) -> None:
    """Scale from 5 to 1 in one step, then to 3. Writes may stall below three voters."""
    demo = suite.need_demo()
    demo.patch_spec(storage={"whenScaled": "Delete"})
    scale_to(demo, 5)
    with no_failed_request(suite, demo):
        suite.client.wait_for_writes(WRITES_BETWEEN)
        demo.patch_spec(replicas=1)
        wait_until("three voters are left", lambda: _require_voters(demo, 3), seconds=120)
        suite.client.mark_load()
        wait_changed(demo)
        suite.client.wait_for_writes(WRITES_BETWEEN)
    pause = suite.row.loads[-1].longest_gap_before_mark_seconds
    suite.row.notes.append(f"longest pause with three voters or more {pause:.2f} s")
    wait_claims(demo, ["data-demo-0"])
    scale_to(demo, 3)
    demo.patch_spec(storage={"whenScaled": "Retain"})


def scale_for_long(suite: Suite) -> None:
    """Scale 1 -> 3 -> 7 -> 3 -> 1 five times under load, checking the quorum throughout.

    Where seven members share a few cores, the rate of the load measures the machine. Its bound is
    therefore relative to a baseline from the same round: the rate at rest of the larger of a step's
    two sizes. All other bounds are absolute.
    """
    suite.need_operator()
    cluster = suite.cluster("long")
    cluster.apply(
        replicas=1,
        storage={"size": "64Mi", "whenScaled": "Delete"},
        raft={"snapshotMinBytes": "6Mi"},
    )
    cluster.wait_settled()
    with QuorumWatch(cluster) as quorum:
        for _ in range(_LONG_ROUNDS):
            # Each is measured when the cluster has grown to that size, and reused when it shrinks.
            baselines = {size: cache(partial(baseline_rate, suite, cluster)) for size in (3, 7)}
            for before, after in pairwise((1, 3, 7, 3, 1)):
                baseline, number = baselines[max(before, after)], len(suite.row.loads)
                # With one or two voters, writes may be delayed but must not fail.
                is_gap_bound = min(before, after) >= 3
                with no_failed_request(
                    suite, cluster, is_gap_bound=is_gap_bound, baseline=baseline
                ):
                    scale_to(cluster, after)
                    suite.client.wait_for_writes(WRITES_BETWEEN)
                rate = suite.row.loads[number].rate
                suite.row.notes.append(f"{rate:.0f} requests a second, baseline {baseline():.0f}")
            _truncate_log(suite, cluster)
    suite.row.notes.append(f"the quorum was looked at {quorum.looks} times")
    cluster.discard()


def _truncate_log(suite: Suite, cluster: RaftCluster) -> None:
    """Write until the next learners need a snapshot, as they do in an older cluster.

    A leader keeps 24 MiB of its log in memory, even after a snapshot. That would hold all rounds,
    so every learner would replay them, and each round would take longer than the one before.
    """
    leader = cluster.leader()
    last_index = cluster.node_status(leader)["commit_index"]
    url, value = f"{cluster.pod_url(leader)}/v1/kv/absent", "x" * 900_000

    def require_truncated() -> None:
        for _ in range(5):  # a write whose condition fails enters the log, but not the store
            response = suite.client.request("PUT", url, value, headers={"If-Match": "*"})
        status = cluster.node_status(leader)
        if min(status["snapshot_index"], status["first_log_index"]) < last_index:
            raise NotYetError(f"the last write got {response.status}, and the status is {status}")

    wait_until("the log is truncated", require_truncated, seconds=CHANGE_SECONDS)


def roll(suite: Suite) -> None:
    """Change quota, history and snapshot settings.

    The pods restart in turn, all members keep their IDs, and there is one planned leader change.
    """
    demo = suite.need_demo()
    members = member_ids(demo)
    with no_failed_request(suite, demo):
        roll_to(
            demo,
            storage={"size": "1Gi", "quota": "96Mi", "historyRetention": "1h"},
            raft={"snapshotMinBytes": "32Mi"},
        )
    require_same_members(demo, members)
    names = ("QUOTA_BYTES", "HISTORY_KEEP", "SNAPSHOT_MIN_BYTES")
    script = ("sh", "-c", f"echo {' '.join(f'$RAFTKV_{name}' for name in names)}")
    for pod in members:
        found = suite.kubectl("exec", pod, "-n", demo.namespace, "--", *script).split()
        if found != [str(96 << 20), "3600s", str(32 << 20)]:
            raise E2EError(f"{pod} was started with {found}")


def roll_broken(suite: Suite) -> None:
    """A missing image blocks the rolling update at one pod until the spec is corrected."""
    demo = suite.need_demo()
    pods, members = pod_uids(demo), member_ids(demo)
    with no_failed_request(suite, demo):
        demo.patch_spec(image="raftkv:there-is-none", imagePullPolicy="Never")
        wait_value("one pod is held", lambda: len(pods & pod_uids(demo)), 2, CHANGE_SECONDS)
        suite.client.wait_for_writes(_STEADY_WRITES)
        if len(pods & pod_uids(demo)) != 2:
            raise E2EError("the roll went on over a broken pod")
        demo.patch_spec(image=suite.image, imagePullPolicy="IfNotPresent")
        wait_changed(demo)
    require_same_members(demo, members)


def grow_storage(suite: Suite) -> None:
    """Volumes are expanded without a restart."""
    demo = suite.need_demo()
    pods = pod_uids(demo)
    with no_failed_request(suite, demo):
        demo.patch_spec(storage={"size": "1100Mi"})
        demo.wait_condition("StorageResize", "True", seconds=60)
        suite.client.wait_for_writes(WRITES_BETWEEN)
    # A claim that was kept after a scale-down grows only when a member uses it again.
    where = ("-n", demo.namespace)
    claims = [suite.kubectl.get("pvc", f"data-{pod}", *where) for pod in member_ids(demo)]
    sizes = {item["spec"]["resources"]["requests"]["storage"] for item in claims}
    template = demo.stateful_set()["spec"]["volumeClaimTemplates"][0]["spec"]
    sizes.add(template["resources"]["requests"]["storage"])
    if sizes != {"1100Mi"}:
        raise E2EError(f"the sizes are {sizes}")
    if pod_uids(demo) != pods:
        raise E2EError("a pod was restarted")


def grow_refused(suite: Suite) -> None:
    """A storage class without expansion is reported and blocks nothing else."""
    if suite.kubectl.find("storageclass", "fixed") is None:
        suite.row.notes.append("skipped: there is no storage class 'fixed' that refuses growth")
        return
    suite.need_operator()
    cluster = suite.cluster("fixed")
    cluster.apply(replicas=1, storage={"size": "64Mi", "storageClassName": "fixed"})
    cluster.wait_settled()
    cluster.patch_spec(storage={"size": "128Mi"})
    output = cluster.wait_condition("StorageResize", "False", "Refused", seconds=60)["message"]
    if "resize" not in output:
        raise E2EError(f"the API server's sentence is missing: {output!r}")
    cluster.patch_spec(replicas=3)
    wait_value("three pods", lambda: len(cluster.pods()), 3, CHANGE_SECONDS)
    cluster.wait_settled(seconds=CHANGE_SECONDS)
    claims = [("pvc", f"data-fixed-{number}", "-n", cluster.namespace) for number in range(3)]
    sizes = [_request(suite, claim) for claim in claims]
    if sizes != ["64Mi", "128Mi", "128Mi"]:
        raise E2EError(f"the new members did not get the new size: {sizes}")
    cluster.discard()


def grow_stuck(suite: Suite) -> None:
    """A resize that never completes is reported and blocks nothing else."""
    if not _can_grow(suite):
        suite.row.notes.append("skipped: the default storage class refuses growth")
        return
    suite.need_operator()
    cluster = suite.cluster("behind")
    cluster.apply(replicas=1)
    cluster.wait_settled()
    claim = ("pvc", "data-behind-0", "-n", cluster.namespace)
    owner = suite.kubectl.get(*claim)["metadata"]["annotations"][PROVISIONER]
    suite.kubectl("annotate", *claim, "--overwrite", f"{PROVISIONER}=nobody")
    cluster.patch_spec(storage={"size": "128Mi"})
    output = cluster.wait_condition("StorageResize", "False", "Growing", seconds=30)["message"]
    if "data-behind-0 has 64Mi" not in output:
        raise E2EError(f"it is not said which volume is behind: {output!r}")
    cluster.wait_condition("Ready", "False", "Growing", seconds=10)
    # An unfinished resize can be reverted.
    cluster.patch_spec(storage={"size": "100Mi"})
    wait_value("the claim asks for less", lambda: _request(suite, claim), "100Mi")
    cluster.patch_spec(replicas=2, restartAt="2026-11-21T10:00:00Z")
    wait_changed(cluster)
    cluster.wait_condition("StorageResize", "False", "Growing", seconds=10)
    error = {"type": "ControllerResizeError", "status": "True", "message": "the pool is full"}
    _set_conditions(suite, claim, [error])
    output = cluster.wait_condition("StorageResize", "False", "Refused", seconds=30)["message"]
    if "the pool is full" not in output:
        raise E2EError(f"the driver's sentence is missing: {output!r}")
    _set_conditions(suite, claim, [])
    suite.kubectl("annotate", *claim, "--overwrite", f"{PROVISIONER}={owner}")
    cluster.wait_condition("StorageResize", "True", seconds=60)
    cluster.wait_condition("Ready", "True", seconds=30)
    cluster.discard()


def _can_grow(suite: Suite) -> bool:
    """Return whether the default storage class allows expansion."""
    return any(
        item.get("allowVolumeExpansion")
        for item in suite.kubectl.items("storageclass")
        if (item["metadata"].get("annotations") or {}).get(_DEFAULT_CLASS) == "true"
    )


def _request(suite: Suite, claim: tuple[str, ...]) -> object:
    return suite.kubectl.get(*claim)["spec"]["resources"]["requests"]["storage"]


def _set_conditions(suite: Suite, claim: tuple[str, ...], conditions: list[dict[str, str]]) -> None:
    """Set a claim's conditions, as a CSI driver does."""
    change = json.dumps({"status": {"conditions": conditions}})
    suite.kubectl("patch", *claim, "--subresource=status", "--type=merge", "-p", change)


def hibernate(suite: Suite) -> None:
    sleep_and_wake(suite.need_demo())


def sleep_and_wake(demo: RaftCluster) -> None:
    """Scaling to zero and back keeps the members and the data. Only pods need a budget."""
    before = member_ids(demo)
    demo.put("asleep", "kept")
    demo.patch_spec(replicas=0)
    demo.wait_condition("Available", "False", "Hibernated", seconds=60)
    wait_value("the pods are gone", lambda: len(demo.pods()), 0, 90)
    wait_value("the budget asks for no pod", lambda: demo.budget()["status"]["desiredHealthy"], 0)
    demo.patch_spec(replicas=3)
    wait_value("a pod resumes", lambda: bool(demo.pods()), True)
    if not demo.budget()["spec"]["minAvailable"]:
        raise E2EError("a pod resumed before the budget protected it")
    wait_changed(demo)
    wait_value("the budget keeps a majority", lambda: demo.budget()["status"]["desiredHealthy"], 2)
    require_same_members(demo, before)
    if demo.get("asleep") != "kept":
        raise E2EError(f"woke with {demo.get('asleep')!r}")


def paused(suite: Suite) -> None:
    """Drift and spec changes are ignored while paused, and reconciled afterwards."""
    demo = suite.need_demo()
    budget = ("poddisruptionbudget", demo.name, "-n", demo.namespace)
    demo.patch_spec(paused=True)
    demo.wait_condition("Paused", "True", seconds=30)
    suite.kubectl("delete", *budget)
    demo.patch_spec(replicas=4)
    demo.wait_condition("Paused", "True", seconds=30)  # for the new spec
    suite.start_load(demo, is_patient=True)
    suite.client.wait_for_writes(_STEADY_WRITES)
    suite.stop_load()
    if suite.kubectl.find(*budget) is not None or len(demo.pods()) != 3:
        raise E2EError("a paused cluster was changed")
    demo.patch_spec(replicas=3, paused=False)
    demo.wait_condition("Paused", "False", seconds=30)
    wait_value("the budget is back", lambda: suite.kubectl.find(*budget) is not None, True)
    wait_changed(demo)


def delete_with_claims(suite: Suite) -> None:
    """With `whenDeleted: Delete`, deleting a restarted single node also deletes its claim."""
    suite.need_operator()
    cluster = suite.cluster("gone")
    cluster.apply(replicas=1, storage={"size": "64Mi", "whenDeleted": "Delete"})
    cluster.wait_settled()
    cluster.patch_spec(restartAt="2026-11-21T10:00:00Z")
    wait_changed(cluster)
    require_event(cluster, "NotFree")
    cluster.delete()
    wait_claims(cluster, [])


def _require_voters(demo: RaftCluster, count: int) -> None:
    voters = sum(member["voter"] for member in demo.status()["members"])
    if voters > count:
        raise NotYetError(f"{voters} voters")


SCENARIOS = (
    Scenario("scale", "3 -> 5 -> 3 under load", scale),
    Scenario("roll", "another quota and history under load, leader last", roll),
    Scenario("grow-storage", "larger volumes, no restart", grow_storage),
    Scenario("paused", "nothing is changed while paused", paused),
)
DEMO_SCENARIOS = (Scenario("hibernate", "no pods, and back", hibernate),)
LIGHT_SCENARIOS = (
    Scenario("grow-refused", "the storage class cannot grow", grow_refused),
    Scenario("grow-stuck", "volumes that do not reach their size", grow_stuck),
    Scenario("delete-with-claims", "one node, and whenDeleted: Delete", delete_with_claims),
)
LONG_SCENARIOS = (
    Scenario("scale-again", "onto a kept claim, and claims deleted", scale_again),
    Scenario("down-to-one", "5 -> 1 under load, and back to 3", down_to_one),
    Scenario("roll-broken", "an image that does not exist, then one that does", roll_broken),
    Scenario("scale-long", "1 -> 3 -> 7 -> 3 -> 1 five times under load", scale_for_long),
)
