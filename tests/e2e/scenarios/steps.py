"""Steps shared by the scenarios.

A load uses keep-alive connections, with one retry on a broken connection. No request may fail, and
enough writes must run during the change.

The release check also bounds what depends on the machine's speed (see `tests.support.timing`): at
least 8 connections and 200 requests per second, no pause of 1 s in the writes, and only planned
leader changes. Where the machine limits the rate, a scenario compares it with `baseline_rate`.
"""

import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

from tests.e2e.environment import MachineCommands, machine_commands
from tests.e2e.kubectl import E2EError, JsonObject, NotYetError, hold, wait_until
from tests.e2e.load import (
    BASELINE_RATE_OFFERED,
    require_full_load,
    require_no_failures,
    require_short_gaps,
)
from tests.e2e.raft_cluster import RaftCluster, is_ready
from tests.e2e.suite import Suite
from tests.support.timing import IS_TIMED

CHANGE_SECONDS = 180.0
WRITES_BETWEEN = 200
_WRITES_DURING_MIN = 100
_LOOK_SECONDS = 0.5
_BASELINE_SECONDS = 5.0
# A connection sends one request at a time. Starting pods on a small machine can make a response
# take longer than the schedule of one group allows, and the load would then miss its rate.
_CONNECTION_GROUPS = 3
_TRANSFERRED = "transfer leadership to "


@contextmanager
def no_failed_request(
    suite: Suite,
    demo: RaftCluster,
    *,
    is_gap_bound: bool = True,
    is_term_bound: bool = True,
    baseline: Callable[[], float] | None = None,
    without: Collection[str] = (),
) -> Iterator[None]:
    """Run a load around the block, and raise E2EError if it violates its bounds.

    With ``is_gap_bound``, writes must not pause for a second before the first `mark_load`. With
    ``is_term_bound``, only the operator's leadership transfers may raise the term. ``baseline`` is
    called after the load, and makes the bound on the rate relative to its result. The machines in
    ``without`` send no requests.
    """
    term, reported = highest_term(demo), suite.operator.log_lines()
    suite.start_load(demo, is_patient=True, groups=_CONNECTION_GROUPS, without=without)
    try:
        with enough_writes(suite):
            yield
    except E2EError:
        suite.client.stop_load()
        raise
    load = suite.stop_load()
    elections = highest_term(demo) - term
    planned = _handovers(suite.operator.log_lines()[len(reported) :], demo)
    suite.row.notes.append(f"{elections} changes of leader, {planned} planned")
    require_no_failures(load)
    if not IS_TIMED:
        return
    if is_gap_bound:
        require_short_gaps(load.longest_gap_before_mark_seconds)
    if is_term_bound and elections > planned:
        raise E2EError(f"{elections} terms began, of which {planned} were planned")
    require_full_load(load, baseline_rate=None if baseline is None else baseline())


@contextmanager
def enough_writes(suite: Suite) -> Iterator[None]:
    """Raise E2EError if the load hardly wrote during the block, because it then proves nothing."""
    before = suite.client.acknowledged_count()
    yield
    count = suite.client.acknowledged_count() - before
    if count < _WRITES_DURING_MIN:
        raise E2EError(f"only {count} of {_WRITES_DURING_MIN} writes ran during the change")


def baseline_rate(suite: Suite, demo: RaftCluster) -> float:
    """Return the requests per second that the cluster serves at rest on this machine."""
    suite.start_load(demo, is_patient=True, rate=BASELINE_RATE_OFFERED, groups=_CONNECTION_GROUPS)
    hold(_BASELINE_SECONDS)
    load = suite.stop_load()
    require_no_failures(load)
    return load.rate


class QuorumWatch:
    """A context manager that continuously checks that a majority of voters is alive.

    It queries the nodes directly, independently of the operator's status.
    """

    def __init__(self, demo: RaftCluster) -> None:
        self.looks = 0
        self._demo = demo
        self._failure: str | None = None
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> QuorumWatch:
        self._thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._stopping.set()
        self._thread.join(timeout=60)
        if kind is None and self._failure is not None:
            raise E2EError(self._failure)

    def _run(self) -> None:
        while not self._stopping.wait(_LOOK_SECONDS) and self._failure is None:
            try:
                self._look()
            except E2EError, NotYetError:
                continue  # no node responded; the load detects a lasting outage

    def _look(self) -> None:
        answering, views = set(), []
        for pod in self._demo.pods():
            try:
                status = self._demo.node_status(pod["metadata"]["name"])
            except NotYetError:
                continue
            answering.add(status["member_id"])
            if status["role"] == "leader":
                views.append(self._demo.node_cluster(pod["metadata"]["name"]))
        for view in views:
            voters = {member["id"] for member in view["members"] if member["voter"]}
            if len(voters & answering) <= len(voters) // 2:
                self._failure = f"of the voters {voters} only {voters & answering} answered"
        self.looks += bool(views)


def _handovers(lines: list[str], demo: RaftCluster) -> int:
    """Count the operator's leadership transfers, ignoring repeated requests."""
    prefix = f"{demo.namespace}/{demo.name}: {_TRANSFERRED}"
    targets = [line.partition(prefix)[2] for line in lines if prefix in line]
    repeated = zip(targets, ["", *targets], strict=False)
    return sum(target != before for target, before in repeated)


def highest_term(demo: RaftCluster) -> int:
    """Return the highest term of any node."""

    def read_terms() -> int:
        return max(int(demo.node_status(pod["metadata"]["name"])["term"]) for pod in demo.pods())

    return wait_until("the nodes tell their terms", read_terms, seconds=20)


def scale_to(demo: RaftCluster, replicas: int) -> None:
    """Run `kubectl scale` and wait for the change to finish."""
    where = ("-n", demo.namespace)
    demo.kubectl("scale", f"rkv/{demo.name}", f"--replicas={replicas}", *where)
    wait_changed(demo)


def wait_degraded(cluster: RaftCluster, words: str, *, seconds: float = 60) -> None:
    def require_words() -> None:
        said = cluster.wait_condition("Degraded", "True", seconds=seconds)["message"]
        if words not in said:
            raise NotYetError(said)

    wait_until(f"Degraded says {words!r}", require_words, seconds=seconds)


def wait_changed(demo: RaftCluster, *, seconds: float = CHANGE_SECONDS) -> None:
    """Wait until the operator has nothing left to do."""
    demo.wait_condition("Progressing", "False", "Settled", seconds=seconds)
    demo.wait_settled()


def roll_to(demo: RaftCluster, **spec: object) -> None:
    """Change the spec, and wait until all pods have been replaced, one at a time.

    A load cannot check that order: its requests may outlast a short loss of the quorum.
    """
    old, returned = pod_uids(demo), set[str]()
    demo.patch_spec(**spec)

    def require_replaced() -> None:
        pods = [pod for pod in demo.pods() if "deletionTimestamp" not in pod["metadata"]]
        # A pod that was ready once counts as up, because a busy machine can fail a later probe.
        returned.update(pod["metadata"]["uid"] for pod in pods if is_ready(pod))
        up = {pod["metadata"]["uid"] for pod in pods} & (old | returned)
        if len(up) < len(old) - 1:
            raise E2EError(f"{len(old) - len(up)} members were restarted at once")
        if len(up - old) < len(old):
            raise NotYetError(f"{len(up - old)} of {len(old)}")

    wait_until("the pods are replaced", require_replaced, seconds=CHANGE_SECONDS)
    wait_changed(demo)


def member_ids(demo: RaftCluster) -> dict[str, str]:
    """Return the member IDs in the status, by pod."""
    return {member["name"]: member["id"] for member in demo.status()["members"]}


def a_follower(demo: RaftCluster) -> str:
    leader = demo.leader()
    return next(name for name in member_ids(demo) if name != leader)


def pod_uids(demo: RaftCluster) -> set[str]:
    return {pod["metadata"]["uid"] for pod in demo.pods()}


def require_same_members(demo: RaftCluster, before: dict[str, str]) -> None:
    """Assert that no member was replaced."""
    if member_ids(demo) != before:
        raise E2EError(f"the members are {member_ids(demo)}, not {before}")


def wait_replaced(demo: RaftCluster, pod: str, old: str, *, seconds: float) -> None:
    """Wait until the member in ``pod`` has been replaced and the cluster has settled."""

    def require_another() -> None:
        if member_ids(demo).get(pod) == old:
            raise NotYetError(f"{old} still is the member; {demo.status().get('operation')}")

    wait_until(f"{pod} is another member", require_another, seconds=seconds)
    wait_changed(demo)


def lose_majority(cluster: RaftCluster, *, survivor: str) -> None:
    """Delete the other members' volumes. Assert that the operator names them, and does no harm."""
    others = [name for name in member_ids(cluster) if name != survivor]
    kubectl, where = cluster.kubectl, ("-n", cluster.namespace)
    claim = kubectl.get("pvc", f"data-{survivor}", *where)["metadata"]["uid"]
    pod = cluster.pod(survivor)["metadata"]["uid"]
    kubectl("delete", "pvc", *(f"data-{name}" for name in others), *where, "--wait=false")
    kubectl("delete", "pods", *others, *where, "--grace-period=1", seconds=90)

    def require_named() -> None:
        output = cluster.wait_condition("Available", "False", "QuorumLost", seconds=90)["message"]
        if not all(name in output for name in others):
            raise NotYetError(output)

    wait_until("the needed pods are named", require_named, seconds=30)
    hold(10)  # time for a faulty operator to act
    if cluster.pod(survivor)["metadata"]["uid"] != pod:
        raise E2EError("the last voter's pod was restarted")
    if kubectl.get("pvc", f"data-{survivor}", *where)["metadata"]["uid"] != claim:
        raise E2EError("the last voter's claim was deleted")


def wait_claims(demo: RaftCluster, expected: list[str]) -> None:
    """Wait until exactly these volume claims remain."""

    def require_claims() -> None:
        items = demo.kubectl.items("pvc", "-n", demo.namespace, "-l", demo.selector)
        found = sorted(item["metadata"]["name"] for item in items)
        if found != expected:
            raise NotYetError(f"there are {', '.join(found)}")

    wait_until("the other claims are gone", require_claims, seconds=60)


def require_event(demo: RaftCluster, reason: str) -> None:
    """Check that `kubectl events` finds an Event of the cluster with this reason."""
    arguments = (f"--for=rkv/{demo.name}", "-n", demo.namespace, "-o=jsonpath={.items[*].reason}")
    if reason not in demo.kubectl("events", *arguments).split():
        raise E2EError(f"there is no Event {reason}")


def require_equal(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise E2EError(f"{what}: {found!r}, not {expected!r}")


def require_in(expected: str, output: str) -> None:
    if expected not in output:
        raise E2EError(f"{expected!r} is not in the output: {output}")


def wait_value(
    what: str, read: Callable[[], object], expected: object, seconds: float = 60
) -> None:
    """Wait until ``read`` returns ``expected``."""

    def require_value() -> None:
        found = read()
        if found != expected:
            raise NotYetError(f"it is {found!r}, not {expected!r}")

    wait_until(what, require_value, seconds=seconds)


def machines_of(demo: RaftCluster) -> dict[str, str]:
    """Return the machine that each pod runs on."""
    return {pod["metadata"]["name"]: pod["spec"]["nodeName"] for pod in demo.pods()}


def is_machine_ready(machine: JsonObject) -> bool:
    """Return whether Kubernetes reports the machine as ready."""
    conditions = machine["status"]["conditions"]
    return any(item["type"] == "Ready" and item["status"] == "True" for item in conditions)


def has_another_leader(demo: RaftCluster, old: str) -> bool:
    """Return whether a pod other than ``old`` reports that it leads."""
    for pod in demo.pods():
        name = pod["metadata"]["name"]
        if name != old and demo.node_status(name)["role"] == "leader":
            return True
    return False


def power_controls(suite: Suite) -> MachineCommands | None:
    """Return the commands that control machines, or note that the scenario is skipped."""
    commands = machine_commands()
    if commands is None:
        suite.row.notes.append("skipped: E2E_NODE_STOP and E2E_NODE_START are not set")
    return commands
