"""Status, conditions and Events."""

import json
from itertools import pairwise
from typing import Any

import pytest
from msgspec import structs

from raftkv_operator.model.cluster import Cluster, parse_status, to_json
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.model.observed import Observed, PodView
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.status import (
    ClusterStatus,
    ConditionStatus,
    ConditionType,
    MemberRole,
    MemberStatus,
    OperationStatus,
)
from raftkv_operator.planner.step import Fault
from raftkv_operator.status.members import lag_bucket
from raftkv_operator.status.report import build_status, events_between, invalid_status
from tests.operator.examples import (
    CLUSTER_ID,
    LATER,
    NOW,
    UID,
    cluster,
    config,
    empty_pods,
    live_objects,
    make_plan,
    member_id,
    node,
    observed,
    pod,
    record,
    recorded,
    running_pods,
)


def status_of(desired: Cluster, seen: Observed, *failures: Fault, now: str = NOW) -> ClusterStatus:
    return build_status(desired, seen, make_plan(desired, seen), failures, now)


def formed(
    pods: tuple[PodView, ...], last: ClusterStatus | None = None, **spec: Any
) -> ClusterStatus:
    desired = cluster(status=last or recorded(), **spec)
    objects = live_objects(cluster(status=recorded()))
    return status_of(desired, observed(desired, pods, is_serving=True, objects=objects))


def word(status: ClusterStatus, kind: ConditionType) -> tuple[str, str]:
    condition = status.condition(kind)
    assert condition is not None
    return condition.status.value, condition.reason


def test_healthy_cluster() -> None:
    status = formed(running_pods(leader=1))
    assert (status.leader, status.term) == ("demo-1", 7)
    assert (status.replicas, status.ready_replicas, status.fault_tolerance) == (3, 3, 1)
    assert [member.name for member in status.members] == ["demo-0", "demo-1", "demo-2"]
    assert [member.role for member in status.members] == [
        MemberRole.FOLLOWER,
        MemberRole.LEADER,
        MemberRole.FOLLOWER,
    ]
    assert status.members[1].version == "2.0.0"
    assert {kind: word(status, kind) for kind in ConditionType} == {
        ConditionType.CERTIFICATE_EXPIRING: ("False", "NoneExpiring"),
        ConditionType.READY: ("True", "AsSpecified"),
        ConditionType.AVAILABLE: ("True", "Serving"),
        ConditionType.PROGRESSING: ("False", "Settled"),
        ConditionType.DEGRADED: ("False", "Healthy"),
        ConditionType.QUORUM_AT_RISK: ("False", "SpareVoters"),
        ConditionType.STORAGE_RESIZE: ("True", "AsSpecified"),
        ConditionType.EVEN_VOTERS: ("False", "OddReplicas"),
        ConditionType.ENCRYPTED: ("False", "PlainText"),
        ConditionType.OPEN: ("False", "LocalOnly"),
        ConditionType.PAUSED: ("False", "NotRequested"),
        ConditionType.BACKED_UP: ("False", "NotConfigured"),
        ConditionType.NODE_WARNING: ("False", "NoWarnings"),
        ConditionType.SHARED_MACHINE: ("False", "Spread"),
        ConditionType.ROLLBACK_POSSIBLE: ("False", "NotReported"),
    }


def test_one_member_down() -> None:
    pods = (
        pod(0, node(0, cluster_id=CLUSTER_ID, leader=0), config(leader=0, unhealthy=(2,))),
        pod(1, node(1, cluster_id=CLUSTER_ID, leader=0)),
        pod(2),
    )
    status = formed(pods)
    assert word(status, ConditionType.AVAILABLE) == ("True", "Serving")
    assert word(status, ConditionType.DEGRADED) == ("True", "MembersUnhealthy")
    assert word(status, ConditionType.QUORUM_AT_RISK) == ("True", "NoSpareVoter")
    assert word(status, ConditionType.PROGRESSING) == ("True", "Waiting")
    assert status.fault_tolerance == 0


def alone(*, seconds: float) -> tuple[PodView, ...]:
    """Return a bootstrapped leader that no peer has reached for the given time."""
    view = config(leader=0, unhealthy=(1, 2))
    members = tuple(
        structs.replace(member, match_index=0, last_contact_seconds=seconds)
        if member.role != "leader"
        else member
        for member in view.members
    )
    founder = pod(
        0, node(0, cluster_id=CLUSTER_ID, leader=0), structs.replace(view, members=members)
    )
    others = (structs.replace(node(i), uptime_seconds=seconds) for i in (1, 2))
    return (founder, *(pod(i, status) for i, status in enumerate(others, start=1)))


def test_leader_without_followers_is_not_available() -> None:
    status = formed(alone(seconds=1))
    assert word(status, ConditionType.AVAILABLE) == ("False", "Electing")
    assert status.leader is None


def test_members_that_cannot_reach_each_other_are_named_with_the_port() -> None:
    status = formed(alone(seconds=11))
    for kind, value in ((ConditionType.AVAILABLE, "False"), (ConditionType.DEGRADED, "True")):
        assert word(status, kind) == (value, "PeersUnreachable")
        condition = status.condition(kind)
        assert condition is not None
        assert "demo-1, demo-2" in condition.message
        assert "port 7401" in condition.message


def test_one_member_that_only_the_operator_reaches_is_named_with_the_port() -> None:
    view = config(leader=0, unhealthy=(2,))
    members = tuple(structs.replace(item, last_contact_seconds=60) for item in view.members)
    lost = structs.replace(node(2, cluster_id=CLUSTER_ID), seconds_since_leader=60)
    pods = (
        pod(0, node(0, cluster_id=CLUSTER_ID, leader=0), structs.replace(view, members=members)),
        pod(1, node(1, cluster_id=CLUSTER_ID, leader=0)),
        pod(2, lost),
    )
    status = formed(pods)
    assert word(status, ConditionType.AVAILABLE) == ("True", "Serving")
    assert status.blocked_by is None
    degraded = status.condition(ConditionType.DEGRADED)
    assert degraded is not None
    assert degraded.message.startswith("demo-0 has no contact with demo-2, which the operator")


def test_voter_that_has_just_returned_is_not_cut_off() -> None:
    waited = structs.replace(node(0, cluster_id=CLUSTER_ID), seconds_since_leader=30)
    back = structs.replace(
        node(1, cluster_id=CLUSTER_ID), seconds_since_leader=None, uptime_seconds=1
    )
    pods = tuple(pod(i, item, config(leader=None)) for i, item in enumerate((waited, back)))
    assert word(formed(pods), ConditionType.AVAILABLE) == ("False", "Electing")


def test_long_leaderless_voters_are_named_with_the_port() -> None:
    def electing(seconds: float) -> tuple[PodView, ...]:
        nodes = [node(i, cluster_id=CLUSTER_ID) for i in range(3)]
        nodes = [structs.replace(item, seconds_since_leader=seconds) for item in nodes]
        return tuple(pod(i, item, config(leader=None)) for i, item in enumerate(nodes))

    assert word(formed(electing(3)), ConditionType.AVAILABLE) == ("False", "Electing")
    status = formed(electing(30))
    assert word(status, ConditionType.AVAILABLE) == ("False", "PeersUnreachable")
    # With too few voters left, the reason is the quorum and not a network policy.
    alone_for_long = formed((electing(30)[0], pod(1), pod(2)))
    assert word(alone_for_long, ConditionType.AVAILABLE) == ("False", "QuorumLost")


def test_quorum_lost_names_the_pods_that_are_needed_and_keeps_the_members() -> None:
    healthy = formed(running_pods())
    silent = (pod(0, node(0, cluster_id=CLUSTER_ID), config(leader=None)), pod(1), pod(2))
    status = formed(silent, healthy)
    assert word(status, ConditionType.AVAILABLE) == ("False", "QuorumLost")
    available = status.condition(ConditionType.AVAILABLE)
    assert available is not None
    assert "1 of 3 voters" in available.message
    assert "needed: 2" in available.message
    assert "missing: demo-1, demo-2" in available.message
    assert [member.role for member in status.members] == [MemberRole.UNKNOWN] * 3
    assert [member.healthy for member in status.members] == [True, False, False]
    assert (status.leader, status.term, status.fault_tolerance) == (None, 7, 0)


def test_quorum_lost_names_the_current_voters() -> None:
    """The cluster was scaled to one and that pod is down, so no node reports the voters."""
    led = formed(running_pods())
    alone = structs.replace(led, members=led.members[:1])
    available = formed((pod(0),), alone).condition(ConditionType.AVAILABLE)
    assert available is not None
    assert "0 of 1 voters" in available.message
    assert "missing: demo-0" in available.message
    assert "demo-1" not in available.message


def test_quorum_lost_names_pods_that_joined_later() -> None:
    later = formed(running_pods())
    members = tuple(
        structs.replace(item, id=f"{position:016x}") for position, item in enumerate(later.members)
    )
    available = formed((pod(0),), structs.replace(later, members=members)).condition(
        ConditionType.AVAILABLE
    )
    assert available is not None
    assert "missing: demo-0, demo-1, demo-2" in available.message


def test_election_is_not_reported_as_lost_quorum() -> None:
    pods = tuple(pod(i, node(i, cluster_id=CLUSTER_ID), config(leader=None)) for i in range(3))
    assert word(formed(pods), ConditionType.AVAILABLE) == ("False", "Electing")


@pytest.mark.parametrize(
    ("replicas", "expected"),
    [(0, "False"), (1, "False"), (2, "True"), (3, "False"), (4, "True"), (9, "False")],
)
def test_even_replicas_are_warned_about(replicas: int, expected: str) -> None:
    desired = cluster(replicas=replicas)
    status = status_of(desired, observed(desired, ()))
    assert word(status, ConditionType.EVEN_VOTERS)[0] == expected


def test_paused_cluster_is_still_observed() -> None:
    status = formed(running_pods(), paused=True)
    assert word(status, ConditionType.PAUSED) == ("True", "Requested")
    assert word(status, ConditionType.PROGRESSING) == ("False", "Paused")
    assert word(status, ConditionType.AVAILABLE) == ("True", "Serving")


def test_unreachable_cluster_is_not_reported_as_lost() -> None:
    """Ready pods imply a leader, unless a responding node reports none."""
    silent = [structs.replace(pod, node=None, config=None) for pod in running_pods()]
    lone = structs.replace(running_pods()[0], node=node(0, cluster_id=CLUSTER_ID), config=None)
    follower = structs.replace(running_pods(leader=1)[0], config=None)
    unready = [structs.replace(pod, is_ready=False) for pod in silent]
    for pods, expected in (
        (silent, ("True", "Serving")),
        ([follower, *silent[1:]], ("True", "Serving")),
        ([lone, *silent[1:]], ("False", "QuorumLost")),
        ([silent[0], *unready[1:]], ("False", "QuorumLost")),
    ):
        status = formed(tuple(pods))
        assert word(status, ConditionType.AVAILABLE) == expected
        assert word(status, ConditionType.DEGRADED) == ("True", "MembersUnhealthy")


def test_refused_growth_has_its_own_condition() -> None:
    desired = cluster(status=recorded(), storage={"size": "2Gi"})
    objects = live_objects(cluster(status=recorded()))
    seen = observed(desired, running_pods(), is_serving=True, objects=objects)
    status = status_of(desired, seen)
    assert word(status, ConditionType.STORAGE_RESIZE) == ("False", "Growing")
    status = status_of(desired, seen, Fault(Reason.STORAGE_RESIZE, "the API server's sentence"))
    assert word(status, ConditionType.STORAGE_RESIZE) == ("False", "Refused")
    assert word(status, ConditionType.DEGRADED) == ("True", "StorageResize")


def test_action_failures_precede_planning_problems() -> None:
    desired = cluster(status=recorded(), replicas=5)
    seen = observed(desired, running_pods(), is_serving=True)
    status = status_of(desired, seen, Fault(Reason.INVALID_SPEC, "the API server's sentence"))
    assert word(status, ConditionType.DEGRADED) == ("True", "InvalidSpec")
    assert status.blocked_by == "the API server's sentence"


def test_status_of_an_unchanged_world_is_unchanged_later() -> None:
    first = formed(running_pods())
    desired = cluster(status=first)
    seen = observed(desired, running_pods(), is_serving=True)
    again = status_of(desired, seen, now=LATER)
    assert to_json(again) == to_json(first)
    assert events_between(UID, first, again) == []


def test_transition_time_moves_with_the_status_only() -> None:
    first = formed(empty_pods())
    desired = cluster(status=first)
    seen = observed(desired, running_pods(), is_serving=True)
    later = status_of(desired, seen, now=LATER)
    available = later.condition(ConditionType.AVAILABLE)
    paused = later.condition(ConditionType.PAUSED)
    assert available is not None
    assert paused is not None
    assert (available.status, available.last_transition_time) == (ConditionStatus.TRUE, LATER)
    assert paused.last_transition_time == NOW


def test_transition_events_have_stable_names() -> None:
    healthy = formed(running_pods(leader=1))
    events = events_between(UID, recorded(), healthy)
    assert [(event.type, event.reason) for event in events] == [
        ("Normal", "LeaderElected"),
        ("Normal", "Serving"),
    ]
    assert events_between(UID, recorded(), healthy) == events
    assert events_between("another", recorded(), healthy) != events


def operation(kind: str, step: str, target: str) -> OperationStatus:
    return OperationStatus(type=kind, step=step, target=target, started_at=NOW)


def reported(last: ClusterStatus, new: ClusterStatus) -> list[str]:
    return [f"{event.reason}: {event.message}" for event in events_between(UID, last, new)]


def test_events_report_each_membership_step() -> None:
    three = structs.replace(formed(running_pods()), operation=operation("ScaleUp", "Add", "demo-3"))
    learner = MemberStatus(
        name="demo-3", id="a", role=MemberRole.LEARNER, voter=False, healthy=True
    )
    voter = structs.replace(learner, role=MemberRole.FOLLOWER, voter=True)
    joining = structs.replace(three, members=(*three.members, learner))
    four = structs.replace(three, members=(*three.members, voter))
    assert reported(three, joining) == [
        "MemberAdded: demo-3 (a) joined as a learner and is catching up"
    ]
    assert reported(joining, four) == [
        "MemberPromoted: demo-3 was promoted to voter; there are 4 voters"
    ]
    assert reported(four, three) == ["MemberRemoved: demo-3 (a) left; there are 3 voters"]
    assert reported(three, three) == []
    # Rejoining under the same ID produces new Events.
    later = structs.replace(operation("ScaleUp", "Add", "demo-3"), started_at=LATER)
    first, again = (
        events_between(UID, before, structs.replace(before, members=joining.members))
        for before in (three, structs.replace(three, operation=later))
    )
    assert first[0].name != again[0].name


def test_replacement_is_one_event() -> None:
    three = formed(running_pods())
    *others, lost = three.members
    newcomer = structs.replace(lost, id="b", role=MemberRole.LEARNER, voter=False)
    joining = structs.replace(three, members=(*three.members, newcomer))
    done = structs.replace(three, members=(*others, structs.replace(lost, id="b")))
    assert [line.partition(":")[0] for line in reported(three, joining)] == ["MemberAdded"]
    assert reported(joining, done) == [f"MemberReplaced: b replaced voter {member_id(2)} in demo-2"]


def test_replacement_observed_in_its_joint_step_is_one_event() -> None:
    three = formed(running_pods())
    lost = three.members[2]
    learner = structs.replace(lost, id="b", role=MemberRole.LEARNER, voter=False)
    voter = structs.replace(lost, id="b")
    joining = structs.replace(three, members=(*three.members, learner))
    joint = structs.replace(three, members=(*three.members, voter))
    done = structs.replace(three, members=(*three.members[:2], voter))
    assert reported(joining, joint) == []
    assert reported(joint, done) == [f"MemberReplaced: b replaced voter {member_id(2)} in demo-2"]
    assert reported(joining, three) == ["MemberRemoved: demo-2 (b) left; there are 3 voters"]


def test_no_member_events_while_membership_is_unknown() -> None:
    three = formed(running_pods())
    unknown = structs.replace(three, leader=None, members=three.members[:1])
    assert [line for line in reported(three, unknown) if line.startswith("Member")] == []
    assert [line for line in reported(ClusterStatus(), three) if line.startswith("Member")] == []


def test_events_report_each_restarted_pod_once() -> None:
    three = formed(running_pods())
    steps = [
        structs.replace(three, operation=operation("RollingRestart", step, target))
        for step, target in (
            ("Drain", "demo-2"),
            ("RestartPod", "demo-2"),
            ("RestartPod", "demo-2"),
            ("WaitForPod", "demo-2"),
            ("RestartPod", "demo-1"),
        )
    ]
    assert [reported(*pair) for pair in pairwise(steps)] == [
        ["PodRestarts: restarting demo-2"],
        [],
        [],
        ["PodRestarts: restarting demo-1"],
    ]


def test_planned_restart_causes_no_quorum_warning() -> None:
    healthy = formed(running_pods())
    one_down = (
        pod(0, node(0, cluster_id=CLUSTER_ID, leader=0), config(leader=0, unhealthy=(2,))),
        pod(1, node(1, cluster_id=CLUSTER_ID, leader=0)),
        pod(2),
    )
    risky = formed(one_down, healthy)
    assert "NoSpareVoter" in "".join(reported(healthy, risky))
    rolling = operation("RollingRestart", "WaitForPod", "demo-2")
    planned = structs.replace(risky, operation=rolling)
    before = structs.replace(healthy, operation=rolling)
    assert "NoSpareVoter" not in "".join(reported(before, planned))
    assert "SpareVoters" not in "".join(reported(planned, healthy))


def test_hibernation_events_are_not_warnings() -> None:
    healthy = formed(running_pods())
    sleepers = record().members
    falling = structs.replace(healthy, hibernated=sleepers, leader="demo-1", term=99)
    assert reported(healthy, falling) == []
    desired = cluster(status=falling, replicas=0)
    seen = observed(desired, (), is_serving=True)
    request = {"resources": {"requests": {"storage": "1Gi"}}}
    claims: dict[str, JsonObject] = {
        f"data-{member.pod}": {"metadata": {"uid": member.pod}, "spec": request}
        for member in sleepers
    }
    asleep = status_of(desired, structs.replace(seen, claims=claims))
    events = events_between(UID, falling, asleep)
    assert [(event.type, event.reason) for event in events] == [("Normal", "Hibernated")]


def test_events_of_failure_and_recovery() -> None:
    healthy = formed(running_pods())
    lost = formed((pod(0), pod(1), pod(2)), healthy)
    assert [(event.type, event.reason) for event in events_between(UID, healthy, lost)] == [
        ("Warning", "QuorumLost"),
        ("Warning", "MembersUnhealthy"),
        ("Warning", "NoLeader"),
    ]
    back = formed(running_pods(), lost)
    assert [(event.type, event.reason) for event in events_between(UID, lost, back)] == [
        ("Normal", "LeaderElected"),
        ("Normal", "Serving"),
        ("Normal", "Healthy"),
        ("Normal", "SpareVoters"),
    ]


def test_invalid_spec_keeps_everything_else_of_the_status() -> None:
    healthy = formed(running_pods())
    status = invalid_status(healthy, 9, "spec does not fit", LATER)
    assert word(status, ConditionType.DEGRADED) == ("True", "InvalidSpec")
    assert word(status, ConditionType.AVAILABLE) == ("True", "Serving")
    assert status.observed_generation == 9
    assert status.bootstrap == healthy.bootstrap
    assert word(status, ConditionType.READY) == ("False", "InvalidSpec")
    marked = {ConditionType.READY, ConditionType.DEGRADED}
    without = [item for item in healthy.conditions if item.type not in marked]
    assert [item for item in status.conditions if item.type not in marked] == without


def test_status_round_trips_through_json() -> None:
    status = formed(running_pods())
    assert parse_status({"status": to_json(status)}) == status
    assert json.loads(json.dumps(to_json(status))) == to_json(status)


@pytest.mark.parametrize(
    ("lag", "bucket"),
    [(None, None), (0, 0), (1, 100), (100, 100), (101, 10_000), (10_001, 1_000_000)],
)
def test_lag_is_rounded_up(lag: int | None, bucket: int | None) -> None:
    assert lag_bucket(lag) == bucket


def test_fault_tolerance_of_a_joint_configuration_is_that_of_the_worse_half() -> None:
    view = structs.replace(
        config(5, leader=0, unhealthy=(3, 4)),
        voters=tuple(config(5).voters[:3]),
        voters_outgoing=tuple(config(5).voters),
    )
    pods = (pod(0, node(0, cluster_id=CLUSTER_ID, leader=0), view), *map(pod, range(1, 5)))
    assert formed(pods, recorded(5), replicas=5).fault_tolerance == 0


def test_a_new_template_is_not_settled_before_it_is_rolled_out() -> None:
    status = formed(running_pods(), image="raftkv:2")
    assert word(status, ConditionType.PROGRESSING) == ("True", "Applying")
    condition = status.condition(ConditionType.PROGRESSING)
    assert condition is not None
    assert "StatefulSet demo" in condition.message
