"""Lost volumes, machine failures, network partitions and drains, under load."""

from tests.e2e.kubectl import CommandError, E2EError, NotYetError, hold, wait_until
from tests.e2e.load import Load
from tests.e2e.raft_cluster import RaftCluster
from tests.e2e.runbook import Runbook
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.steps import (
    CHANGE_SECONDS,
    WRITES_BETWEEN,
    a_follower,
    enough_writes,
    has_another_leader,
    is_machine_ready,
    machines_of,
    member_ids,
    no_failed_request,
    power_controls,
    require_event,
    require_same_members,
    wait_changed,
    wait_replaced,
    wait_value,
)
from tests.e2e.suite import Suite

# Kubernetes notices a machine without power after 40 to 50 s.
_MACHINE_SECONDS = 300.0
_CUT_SECONDS = 10.0
# Errors that clients get from a machine that is down or has just returned.
_SILENCE = ("TimeoutError", "EHOSTUNREACH", "ETIMEDOUT", "ENETUNREACH")
_RETURN = ("ECONNRESET", "ECONNREFUSED", "ServerDisconnectedError")


def volume_emptied(suite: Suite) -> None:
    """A follower that loses its pod and claim is replaced by a new member."""
    demo = suite.need_demo()
    lost = a_follower(demo)
    before = member_ids(demo)
    with no_failed_request(suite, demo):
        with enough_writes(suite):
            Runbook("A member's disk is lost or damaged", demo, "troubleshooting.md").run_last(
                POD=lost
            )
            wait_replaced(demo, lost, before[lost], seconds=CHANGE_SECONDS)
        suite.client.wait_for_writes(WRITES_BETWEEN)
    require_event(demo, "MemberReplaced")


def machine_lost(suite: Suite) -> None:
    """A machine is powered off and stays off: its member is replaced on another one."""
    commands = power_controls(suite)
    if commands is None:
        return
    demo = suite.need_demo()
    lost, machine = spare_machine(suite, demo)
    before = member_ids(demo)
    demo.patch_spec(nodeFailure={"replaceAfter": "20s", "maxPerHour": 3})  # scenarios share `demo`
    start_silent_load(suite, demo, machine)
    try:
        commands.stop(machine)
        wait_replaced(demo, lost, before[lost], seconds=_MACHINE_SECONDS)
        suite.client.wait_for_writes(WRITES_BETWEEN)
    finally:
        commands.start(machine)
        demo.patch_spec(nodeFailure={"replaceAfter": None})
    require_only_the_machine(suite, suite.stop_load())
    require_event(demo, "MemberReplaced")
    wait_machine(suite, machine)
    suite.client.wait_back()
    demo.wait_settled(seconds=CHANGE_SECONDS)
    spread_again(suite, demo)


def machine_lost_unseen(suite: Suite) -> None:
    """The same, with an operator that may not read Nodes."""
    suite.need_demo()
    suite.operator.upgrade_chart("--set", "readNodes=false")
    try:
        machine_lost(suite)
    finally:
        suite.operator.upgrade_chart("--set", "readNodes=auto")


def machine_given_up(suite: Suite) -> None:
    """Without `replaceAfter`, the runbook replaces the member of a machine that stays off."""
    commands = power_controls(suite)
    if commands is None:
        return
    demo = suite.need_demo()
    lost, machine = spare_machine(suite, demo)
    before = member_ids(demo)
    try:
        commands.stop(machine)
        wait_machine_down(suite, machine)
        Runbook("A machine is permanently lost", demo, "troubleshooting.md").run_last(POD=lost)
        wait_replaced(demo, lost, before[lost], seconds=_MACHINE_SECONDS)
    finally:
        commands.start(machine)
    wait_machine(suite, machine)
    suite.client.wait_back()
    demo.wait_settled(seconds=CHANGE_SECONDS)
    spread_again(suite, demo)


def machine_cut(suite: Suite) -> None:
    """Partition the leader's machine. The others elect a leader, and no read is stale."""
    commands = power_controls(suite)
    if commands is None:
        return
    if not commands.can_cut:
        suite.row.notes.append("skipped: E2E_NODE_UNPLUG and E2E_NODE_PLUG are not set")
        return
    demo = suite.need_demo()
    before = member_ids(demo)
    leader = demo.leader()
    machine = machines_of(demo)[leader]
    suite.client.stay_away_from(machine)
    # Includes the clients on that machine, which must not get stale data from the old leader.
    suite.start_load(demo, is_patient=True)
    try:
        commands.unplug(machine)
        wait_value(
            "the others have another leader", lambda: has_another_leader(demo, leader), True, 30
        )
        hold(_CUT_SECONDS)
    finally:
        commands.plug(machine)
    wait_machine(suite, machine)
    demo.wait_settled(seconds=CHANGE_SECONDS)
    suite.client.wait_back()
    suite.client.wait_for_writes(WRITES_BETWEEN)
    load = suite.stop_load()  # failures are allowed, but all responses must be correct
    suite.row.notes.append(f"met {dict(load.failures)}")
    require_same_members(demo, before)


def drain_machine(suite: Suite) -> None:
    """Drain two machines concurrently. The disruption budget allows one eviction at a time."""
    demo = suite.need_demo()
    before = member_ids(demo)
    machines = sorted(set(machines_of(demo).values()))
    if len(machines) < 3:
        raise E2EError(f"the pods are on {machines} only")
    first, second = machines[:2]
    try:
        with no_failed_request(suite, demo, is_term_bound=False):
            suite.kubectl("cordon", second)
            _drain(suite, first, seconds=60)
            # The pod waits for its volume's machine, which uses up the budget.
            require_drain_refused(suite, second)
            suite.kubectl("uncordon", first)
            wait_changed(demo)
            _drain(suite, second, seconds=60)
            suite.kubectl("uncordon", second)
            wait_changed(demo)
    finally:
        suite.kubectl("uncordon", first, second)
    require_same_members(demo, before)


def drain_beside_pending_pod(suite: Suite) -> None:
    """A scale-up that finds no machine leaves the voters their one eviction."""
    demo = suite.need_demo()
    machines = [item["metadata"]["name"] for item in suite.kubectl.items("nodes")]
    first, second, _ = machines_of(demo).values()
    try:
        suite.kubectl("cordon", *machines)
        demo.patch_spec(replicas=5)
        wait_value("a fourth pod is there", lambda: len(demo.pods()), 4)
        _drain(suite, first, seconds=60)
        require_drain_refused(suite, second)
    finally:
        demo.patch_spec(replicas=3)
        suite.kubectl("uncordon", *machines)
    wait_changed(demo)


# ---- helpers --------------------------------------------------------------------------------


def _drain(suite: Suite, machine: str, *, seconds: float) -> None:
    """Cover only the cluster's pods; another scenario covers the operator."""
    suite.kubectl(
        "drain", machine, "--ignore-daemonsets",
        "--pod-selector=app.kubernetes.io/name=raftkv", f"--timeout={seconds:g}s",
        seconds=seconds + 10,
    )  # fmt: skip


def require_drain_refused(suite: Suite, machine: str) -> None:
    try:
        _drain(suite, machine, seconds=8)
    except CommandError as error:
        if "disruption budget" not in error.stderr:
            raise
    else:
        raise E2EError("a second pod was evicted, and the quorum with it")


def start_silent_load(suite: Suite, demo: RaftCluster, machine: str) -> None:
    suite.start_load(demo, is_patient=True, is_silence_a_break=True, without=[machine])


def require_only_the_machine(suite: Suite, load: Load) -> None:
    """Assert that requests failed only by hitting the dead machine twice.

    It stays in the Service for about 40 s.
    """
    excused = (*_SILENCE, *_RETURN)
    others = {met: count for met, count in load.failures.items() if not met.endswith(excused)}
    if others:
        raise E2EError(f"requests failed of something else than the lost machine: {others}")
    if load.failed:
        suite.row.notes.append(f"met the lost machine twice: {dict(load.failures)}")


def spare_machine(suite: Suite, demo: RaftCluster) -> tuple[str, str]:
    """Choose a follower whose machine does not run the operator.

    Losing the leader causes unknown outcomes, which `machine-cut` covers.
    """
    busy = {pod["spec"].get("nodeName") for pod in suite.operator.pods()}
    leader = demo.leader()
    for pod, machine in machines_of(demo).items():
        if (
            pod != leader
            and machine not in busy
            and list(machines_of(demo).values()).count(machine) == 1
        ):
            suite.client.stay_away_from(machine)
            return pod, machine
    raise E2EError("no machine has just one follower and not the operator")


def wait_machine_down(suite: Suite, machine: str) -> None:
    wait_value(
        f"{machine} is NotReady",
        lambda: is_machine_ready(suite.kubectl.get("node", machine)),
        False,
        _MACHINE_SECONDS,
    )


def wait_machine(suite: Suite, machine: str) -> None:
    def require_ready() -> None:
        if not is_machine_ready(suite.kubectl.get("node", machine)):
            raise NotYetError("not Ready")

    wait_until(f"{machine} is back", require_ready, seconds=120)


def spread_again(suite: Suite, demo: RaftCluster) -> None:
    """Rebalance to one pod per machine. Volumes are bound to their original machine."""
    machines = machines_of(demo)
    crowded = [pod for pod, where in machines.items() if list(machines.values()).count(where) > 1]
    if crowded:
        before = member_ids(demo)
        lost = crowded[-1]
        demo.lose_volume(lost)
        wait_replaced(demo, lost, before[lost], seconds=CHANGE_SECONDS)
        machines = machines_of(demo)
    if len(set(machines.values())) != len(machines):
        raise E2EError(f"three machines are there, and the pods are on {machines}")


SCENARIOS = (
    Scenario("volume-emptied", "a member without its volume is replaced", volume_emptied),
    Scenario("drain-machine", "kubectl drain waits for the budget", drain_machine),
    Scenario("machine-cut", "the leader's machine loses its network", machine_cut),
)

LONG_SCENARIOS = (
    Scenario("drain-pending", "a Pending extra pod blocks no drain", drain_beside_pending_pod),
    # One retry is not always enough while the dead machine is still in the Service.
    Scenario("machine-lost", "powered off, its member replaced", machine_lost),
    Scenario("machine-lost-unseen", "replaced without readNodes", machine_lost_unseen),
    Scenario("machine-given-up", "powered off, its member replaced by hand", machine_given_up),
)
