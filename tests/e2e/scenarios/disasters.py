"""The unchanged production manifest loses a machine, its bucket and its namespace."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.e2e import minio
from tests.e2e.kubectl import E2EError, hold, timeout_flag
from tests.e2e.raft_cluster import RaftCluster, is_ready
from tests.e2e.runbook import Runbook
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.backups import back_up_now, require_restored
from tests.e2e.scenarios.changes import sleep_and_wake
from tests.e2e.scenarios.losses import (
    require_drain_refused,
    require_only_the_machine,
    start_silent_load,
    wait_machine,
    wait_machine_down,
)
from tests.e2e.scenarios.production_cluster import (
    as_administrator,
    backups_of,
    copy_manifest,
    create_cluster,
    list_backups,
    need_production,
    prepare_namespace,
    recover_cluster,
    run_drill,
    wait_archived,
    wait_for_archiver,
    wait_healthy,
)
from tests.e2e.scenarios.steps import (
    CHANGE_SECONDS,
    WRITES_BETWEEN,
    machines_of,
    member_ids,
    no_failed_request,
    power_controls,
    require_equal,
    require_in,
    require_same_members,
    wait_changed,
    wait_degraded,
    wait_value,
)
from tests.e2e.suite import CLUSTERS_NAMESPACE, DISASTER_NAMESPACE, Suite

_REPLACE_AFTER_SECONDS = 10
_TOLERATED = {"node.kubernetes.io/not-ready": 30, "node.kubernetes.io/unreachable": 30}
_GAP_REPORTED_SECONDS = 240.0
_LOSSES = 3


def wrong_key(suite: Suite) -> None:
    """A bucket that cannot be read does not count as empty. Correcting the Secret is enough."""
    demo = RaftCluster(suite.kubectl, suite.client, DISASTER_NAMESPACE, "demo", suite.image)
    access = prepare_namespace(suite, demo, AWS_SECRET_ACCESS_KEY="mistyped")
    _require_refused(demo, copy_manifest(demo), "SignatureDoesNotMatch")
    # The Job's own retries would hide whether the operator tries again.
    job = (f"job/{demo.name}-restore", "-n", demo.namespace)
    suite.kubectl("wait", *job, "--for=condition=Failed", timeout_flag(120), seconds=130)
    secret = {"name": "backup-store", "namespace": demo.namespace}
    suite.kubectl.apply(
        {"apiVersion": "v1", "kind": "Secret", "metadata": secret, "stringData": access}
    )
    with _timed(suite, "asked to confirm after the correction"):
        wait_value("the folder is read", lambda: "start-empty" in str(demo.status()), True, 300)
    create_cluster(demo, copy_manifest(demo))


def machine_drained(suite: Suite) -> None:
    """No other zone can take the member, so it keeps its claim, whether paused or not."""
    suite, demo = _need_cluster(suite)
    pod, machine = _spare_machine(suite, demo)
    other = next(each for each in machines_of(demo).values() if each != machine)
    runbook = Runbook("Drain a machine", demo, "maintenance.md")
    with (
        _never_replaced(demo, f"{_REPLACE_AFTER_SECONDS}s"),
        no_failed_request(suite, demo, is_term_bound=False),
    ):
        try:
            runbook.run_next(NODE=machine)
            demo.wait_condition("Paused", "True", seconds=60)
            wait_degraded(demo, pod)
            demo.patch_spec(paused=False)
            wait_degraded(demo, f"{pod} is not replaced for now")
            hold(2 * _REPLACE_AFTER_SECONDS)  # time for a faulty operator to act
            wait_degraded(demo, f"{pod} is not replaced for now")
            require_drain_refused(suite, other)
        finally:
            suite.kubectl("uncordon", other)
            runbook.run_last(NODE=machine)
        wait_changed(demo)
    wait_healthy(demo)


def machine_returns(suite: Suite) -> None:
    """The archiver leaves a machine without power. The member waits for it, and rejoins."""
    if (commands := power_controls(suite)) is None:
        return
    suite, demo = _need_cluster(suite)
    pod, machine = _spare_machine(suite, demo)
    (archiver,) = demo.archivers()
    tolerated = {each["key"]: each["tolerationSeconds"] for each in archiver["spec"]["tolerations"]}
    require_equal("the archiver's tolerations", tolerated, _TOLERATED)

    def has_moved() -> bool:
        return any(
            is_ready(each) and each["spec"]["nodeName"] != machine for each in demo.archivers()
        )

    def is_back() -> bool:
        # A returning machine's pod keeps its old status until the kubelet reports.
        return is_ready(demo.pod(pod)) and demo.node_status(pod)["state"] == "running"

    with _never_replaced(demo):
        start_silent_load(suite, demo, machine)
        try:
            commands.stop(machine)
            suite.client.wait_for_writes(5 * WRITES_BETWEEN, seconds=60)
            wait_machine_down(suite, machine)
            with _timed(suite, "the archiver moved after NotReady"):
                wait_value("the archiver works on another machine", has_moved, True, 90)
            wait_degraded(demo, f"{pod} cannot run")
        except E2EError:
            suite.client.stop_load()
            raise
        finally:
            commands.start(machine)
        wait_machine(suite, machine)
        wait_value(f"{pod} is ready", is_back, True, CHANGE_SECONDS)
        suite.client.wait_for_writes(WRITES_BETWEEN)
        require_only_the_machine(suite, suite.stop_load())
        suite.client.wait_back()
        demo.wait_settled(seconds=CHANGE_SECONDS)
    wait_healthy(demo)


def hibernated(suite: Suite) -> None:
    _, demo = _need_cluster(suite)
    sleep_and_wake(demo)
    wait_healthy(demo)


def archive_interrupted(suite: Suite) -> None:
    """BackedUp ignores a restart of the archiver, but not an outage of the bucket."""
    agent = suite.agent
    suite, demo = _need_cluster(suite)
    written: dict[str, str] = {}

    def write(when: str) -> None:
        demo.put(when, "kept")
        written[when] = "kept"

    before = demo.wait_condition("BackedUp", "True", "Verified", seconds=60)
    _delete_archiver(demo)
    write("during-restart")
    wait_healthy(demo)
    after = demo.wait_condition("BackedUp", "True", "Verified", seconds=60)
    since = "lastTransitionTime"
    require_equal("the last change of BackedUp, after a restart", after[since], before[since])

    server = minio.pod_in(suite.kubectl, CLUSTERS_NAMESPACE)
    agent.signal(server, minio.CONTAINER, "SIGSTOP")
    try:
        write("early-in-outage")
        with _timed(suite, "ArchiveGap"):
            demo.wait_condition("BackedUp", "False", "ArchiveGap", seconds=_GAP_REPORTED_SECONDS)
        write("late-in-outage")
    finally:
        agent.signal(server, minio.CONTAINER, "SIGCONT")
    with _timed(suite, "BackedUp again"):
        demo.wait_condition("BackedUp", "True", "Verified", seconds=CHANGE_SECONDS)
    write("after-outage")
    wait_archived(demo)
    copy = RaftCluster(suite.kubectl, suite.client, demo.namespace, "copy", suite.image)
    restore = {"from": backups_of(demo), "secretName": "backup-store"}
    copy.apply(replicas=1, storage={"size": "1Gi"}, restore=restore)
    copy.wait_settled(seconds=120)
    require_restored(copy, demo, written)
    copy.discard()


def namespace_lost(suite: Suite) -> None:
    """The same `demo.yaml` restores every write, also of a cluster that was restored."""
    _, demo = _need_cluster(suite)
    manifest = copy_manifest(demo)
    require_equal("status.restore at the first start", demo.status().get("restore"), None)
    written: dict[str, str] = {}
    for loss in range(1, _LOSSES + 1):
        demo.put(f"life/{loss}/backed-up", "kept")
        if loss == 1:  # the later ones depend on the backup with which the archiver starts
            back_up_now(demo)
            require_in("hello", run_drill(demo))
            writers = {each["cluster_id"] for each in list_backups(demo)}
            require_equal("the clusters in the folder", writers, {demo.cluster_id()})
        demo.put(f"life/{loss}/archived", "kept")
        written |= {f"life/{loss}/{key}": "kept" for key in ("backed-up", "archived")}
        old_id = demo.cluster_id()
        suite.kubectl.delete("namespace", demo.namespace, seconds=180)
        prepare_namespace(suite, demo)
        if loss == _LOSSES:
            access = "secretName: backup-store, serviceAccountName: demo-backup"
            mistyped = f"restore: {{from: {backups_of(demo)}-mistyped, optional: true, {access}}}"
            _require_refused(demo, manifest.replace("restore: {}", mistyped), old_id)
        recover_cluster(demo, manifest)
        _, demo = as_administrator(suite, demo)
        require_equal(
            f"the keys after loss {loss}", {key: demo.get(key) for key in written}, written
        )
        require_equal("a key that was never written", demo.get(f"life/{loss + 1}/archived"), None)
        require_equal("the restored cluster", demo.status()["restore"]["sourceClusterID"], old_id)
        wait_healthy(demo)
    suite.kubectl.delete("namespace", demo.namespace, seconds=180)  # its requests are large


# ---- helpers --------------------------------------------------------------------------------


def _need_cluster(suite: Suite) -> tuple[Suite, RaftCluster]:
    suite, demo = as_administrator(suite, need_production(suite, DISASTER_NAMESPACE))
    demo.patch_spec(replicas=3, paused=False)  # an earlier scenario may have failed half-way
    wait_changed(demo)
    return suite, demo


def _delete_archiver(demo: RaftCluster) -> None:
    (pod,) = demo.archivers()
    demo.kubectl.delete("pod", pod["metadata"]["name"], "-n", demo.namespace)


def _require_refused(demo: RaftCluster, manifest: str, cause: str) -> None:
    demo.kubectl("apply", "-n", demo.namespace, "-f", "-", stdin=manifest)
    failure = demo.wait_condition("Degraded", "True", "RestoreFailed", seconds=CHANGE_SECONDS)
    require_in(cause, failure["message"])
    for kind in ("Available", "Ready"):
        demo.wait_condition(kind, "False", seconds=0)


def _spare_machine(suite: Suite, demo: RaftCluster) -> tuple[str, str]:
    """Return a follower and its machine, which gets the archiver.

    The machine has neither the operator nor a bare pod, such as MinIO's, which blocks a drain.
    """
    pods = suite.kubectl.items("pods", "--all-namespaces")
    bare = [pod for pod in pods if not pod["metadata"].get("ownerReferences")]
    busy = {pod["spec"].get("nodeName") for pod in (*bare, *suite.operator.pods())}
    machines, leader = machines_of(demo), demo.leader()
    spare = [pod for pod, machine in machines.items() if machine not in busy]
    if not spare:
        raise E2EError("every member's machine has the operator or a bare pod")
    pod = min(spare, key=lambda each: each == leader)
    if pod == leader:
        suite.kubectl.delete("pod", pod, "-n", demo.namespace)  # it hands the leadership over
        wait_changed(demo)
    _move_archiver(demo, machines[pod])
    suite.client.stay_away_from(machines[pod])
    return pod, machines[pod]


def _move_archiver(demo: RaftCluster, machine: str) -> None:
    wait_for_archiver(demo)
    if demo.archivers()[0]["spec"]["nodeName"] == machine:
        return
    others = {each["metadata"]["name"] for each in demo.kubectl.items("nodes")} - {machine}
    demo.kubectl("cordon", *others)
    try:
        _delete_archiver(demo)
        wait_for_archiver(demo)
    finally:
        demo.kubectl("uncordon", *others)


@contextmanager
def _never_replaced(demo: RaftCluster, replace_after: str | None = None) -> Iterator[None]:
    """Set `replaceAfter` for the block, and assert that all claims and members outlast it."""

    def claims() -> dict[str, str | None]:
        items = demo.kubectl.items("pvc", "-n", demo.namespace, "-l", demo.selector)
        return {
            each["metadata"]["uid"]: each["metadata"].get("deletionTimestamp") for each in items
        }

    members, before = member_ids(demo), claims()
    demo.patch_spec(nodeFailure={"replaceAfter": replace_after})
    try:
        yield
    finally:
        demo.patch_spec(nodeFailure={"replaceAfter": None})
    require_equal("the claims", claims(), before)
    require_same_members(demo, members)


@contextmanager
def _timed(suite: Suite, what: str) -> Iterator[None]:
    began = time.monotonic()
    yield
    suite.row.notes.append(f"{what} in {time.monotonic() - began:.0f} s")


LONG_SCENARIOS = (
    # First, because it creates the cluster that the others share.
    Scenario("wrong-key", "no start until the bucket's key is corrected", wrong_key),
    Scenario("zone-drained", "a member without another place keeps its claim", machine_drained),
    Scenario(
        "machine-returns", "powered off: the archiver moves, the claim stays", machine_returns
    ),
    Scenario("hibernate-production", "no pods, and back, with the archiver", hibernated),
    Scenario("bucket-down", "the gap is reported, and closed afterwards", archive_interrupted),
    Scenario("namespace-lost", "one manifest restores itself three times", namespace_lost),
)
