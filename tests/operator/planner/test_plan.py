"""Table tests of the planner: status and observations in, actions and problems out."""

from collections.abc import Callable
from typing import Any

import pytest
from msgspec import structs

from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject, ObjectKey
from raftkv_operator.model.observed import PodView
from raftkv_operator.model.status import BootstrapMember, BootstrapRecord, ClusterStatus
from raftkv_operator.planner.actions import (
    Apply,
    Bootstrap,
    Delete,
    RecordBootstrap,
    ReplacePod,
    describe,
)
from raftkv_operator.planner.bootstrap import (
    Adoptable,
    Foreign,
    Formed,
    Fresh,
    TargetLost,
    Unconfirmed,
    Waiting,
)
from tests.operator.examples import (
    CLUSTER_ID,
    NEW_CLUSTER_ID,
    cluster,
    config,
    empty_pods,
    live,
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

FOREIGN_ID = "f" * 32


def held(ordinal: int, leader: int | None = None, cluster_id: str = CLUSTER_ID) -> PodView:
    """Return a pod whose volume belongs to a cluster of three."""
    return pod(
        ordinal,
        node(ordinal, cluster_id=cluster_id, leader=leader),
        config(leader=leader, cluster_id=cluster_id),
    )


EMPTY = empty_pods()
RECORDED = recorded()

# name, recorded status, pods, expected formation, expected actions
FORMATIONS: list[tuple[str, ClusterStatus, tuple[PodView, ...], type, list[str]]] = [
    ("fresh", ClusterStatus(), EMPTY, Fresh, ["record-bootstrap"]),
    ("no pods yet", ClusterStatus(), (), Waiting, []),
    ("one pod missing", ClusterStatus(), EMPTY[:2], Waiting, []),
    ("pod down", ClusterStatus(), (*EMPTY[:2], pod(2, down_reason="ErrImagePull")), Waiting, []),
    (
        "one pod terminating",
        ClusterStatus(),
        (*EMPTY[:2], pod(2, node(2), is_deleting=True)),
        Waiting,
        [],
    ),
    ("node failed", ClusterStatus(), (*EMPTY[:2], pod(2, node(2, state="failed"))), Waiting, []),
    ("recorded, not called", RECORDED, EMPTY, Unconfirmed, ["bootstrap"]),
    ("recorded, founder silent", RECORDED, (pod(0), *EMPTY[1:]), Waiting, []),
    ("recorded, another silent", RECORDED, (*EMPTY[:2], pod(2)), Unconfirmed, ["bootstrap"]),
    ("recorded, another lost", RECORDED, (*EMPTY[:2], pod(2, node(2, life=1))), Unconfirmed,
     ["bootstrap"]),
    ("founder lost", RECORDED, (pod(0, node(0, life=1)), *EMPTY[1:]), TargetLost, []),
    ("founder lost, another silent", RECORDED, (pod(0, node(0, life=1)), EMPTY[1], pod(2)),
     Waiting, []),
    ("founder lost after the call", RECORDED, (pod(0, node(0, life=1)), held(1), EMPTY[2]),
     Formed, ["apply-service"]),
    ("only the founder knows", RECORDED, (held(0), *EMPTY[1:]), Formed, ["apply-service"]),
    ("bootstrapped", RECORDED, running_pods(), Formed, ["apply-service"]),
    ("recorded, foreign data", RECORDED, (EMPTY[0], held(1, cluster_id=FOREIGN_ID), EMPTY[2]),
     Foreign, []),
    ("adopt", ClusterStatus(), (held(0, 0), held(1, 0), held(2, 0)), Adoptable,
     ["record-adoption"]),
    ("adopt with one volume lost", ClusterStatus(), (held(0, 0), held(1, 0), EMPTY[2]), Adoptable,
     ["record-adoption"]),
    ("adopt, not yet a leader", ClusterStatus(), (held(0), held(1), held(2)), Waiting, []),
    ("adopt, not yet all pods", ClusterStatus(), (held(0), pod(1), pod(2)), Waiting, []),
    ("data without a quorum", ClusterStatus(), (held(0), EMPTY[1], EMPTY[2]), Foreign, []),
    ("data of two clusters", ClusterStatus(), (held(0), held(1, cluster_id=FOREIGN_ID), EMPTY[2]),
     Foreign, []),
    ("adopted, all silent", recorded(adopted=True), (pod(0), pod(1), pod(2)), Formed,
     ["apply-service"]),
]  # fmt: skip


@pytest.mark.parametrize(
    ("status", "pods", "formation", "points"),
    [case[1:] for case in FORMATIONS],
    ids=[case[0].replace(" ", "-") for case in FORMATIONS],
)
def test_every_bootstrap_state(
    status: ClusterStatus, pods: tuple[PodView, ...], formation: type, points: list[str]
) -> None:
    desired = cluster(status=status)
    planned = make_plan(desired, observed(desired, pods))
    assert isinstance(planned.formation, formation)
    assert [action.point for action in planned.actions] == points


def test_record_names_every_pod_with_the_id_of_its_volume() -> None:
    desired = cluster()
    (action,) = make_plan(desired, observed(desired, EMPTY)).actions
    expected = BootstrapRecord(
        cluster_id=NEW_CLUSTER_ID,
        members=tuple(
            BootstrapMember(pod=f"demo-{ordinal}", member_id=member_id(ordinal))
            for ordinal in range(3)
        ),
    )
    assert action == RecordBootstrap(expected)


def test_bootstrap_goes_to_the_first_of_the_recorded_list() -> None:
    reversed_record = structs.replace(record(), members=tuple(reversed(record().members)))
    desired = cluster(status=ClusterStatus(cluster_id=CLUSTER_ID, bootstrap=reversed_record))
    planned = make_plan(desired, observed(desired, EMPTY))
    assert planned.actions == (Bootstrap(reversed_record, "demo-2", "10.0.0.3"),)


def test_lost_first_member_is_reported_and_not_replaced() -> None:
    desired = cluster(status=RECORDED)
    planned = make_plan(desired, observed(desired, (pod(0, node(0, life=1)), *EMPTY[1:])))
    assert [problem.reason for problem in planned.problems] == ["BootstrapTargetLost"]
    assert "demo-0" in planned.problems[0].message


def test_adoption_records_the_members_of_the_configuration_not_of_the_spec() -> None:
    desired = cluster(replicas=3)
    pods = tuple(
        pod(i, node(i, cluster_id=CLUSTER_ID, leader=0), config(5, leader=0)) for i in range(3)
    )
    (action,) = make_plan(desired, observed(desired, pods)).actions
    assert isinstance(action, RecordBootstrap)
    assert action.record == record(5, adopted=True)


def test_foreign_data_error_names_the_claims_and_the_remedy() -> None:
    desired = cluster(replicas=1)
    planned = make_plan(desired, observed(desired, (held(0),)))
    assert isinstance(planned.formation, Foreign)
    assert "data-demo-0" in planned.formation.message
    assert "set spec.replicas to 3" in planned.formation.message
    # The claim may hold the last copy.
    assert "exec demo-0 -- raftkv new-cluster --from-copy" in planned.formation.message
    assert "delete these claims" not in planned.formation.message


@pytest.mark.parametrize("before", [None, "2026-11-21T10:00:00Z"])
def test_retained_data_does_not_pass_for_a_point_in_time(before):
    desired = cluster(restore={"from": "s3://backups/default/demo", "before": before})
    planned = make_plan(desired, observed(desired, (held(0, 0), held(1, 0), held(2, 0))))
    assert isinstance(planned.formation, Adoptable if before is None else Foreign)
    if before:
        assert all(each in planned.formation.message for each in ("data-demo-0", before, "remove"))


def test_data_of_a_cluster_of_another_name_is_not_adopted() -> None:
    desired = cluster()
    view = config(leader=0, name="other")
    pods = tuple(pod(i, node(i, cluster_id=CLUSTER_ID, leader=0), view) for i in range(3))
    planned = make_plan(desired, observed(desired, pods))
    assert isinstance(planned.formation, Foreign)
    assert "other-0" in planned.formation.message


def test_copied_volumes_are_reported_with_their_origin_and_the_remedy() -> None:
    desired = cluster()
    view = config(leader=None, namespace="production")

    def copy(ordinal: int, log_term: int, log_index: int) -> PodView:
        reported = node(ordinal, cluster_id=CLUSTER_ID)
        log = {"last_log_term": log_term, "last_log_index": log_index}
        return pod(ordinal, structs.replace(reported, **log), view)

    copies = (copy(0, 7, 90), copy(1, 8, 80), copy(2, 7, 100))
    planned = make_plan(desired, observed(desired, copies))
    assert isinstance(planned.formation, Foreign)
    for words in (
        "data-demo-0, data-demo-1, data-demo-2",
        "demo-1.demo-peers.production.svc",
        "kubectl -n default exec demo-1 -- raftkv new-cluster --from-copy",
    ):
        assert words in planned.formation.message
    # One has started a new cluster, and the other volumes now block its members.
    own = structs.replace(config().members[1], id=member_id(1, life=1))
    begun = pod(
        1,
        node(1, cluster_id=NEW_CLUSTER_ID, leader=1, life=1),
        structs.replace(config(1, cluster_id=NEW_CLUSTER_ID), members=(own,), leader=own.id),
    )
    planned = make_plan(desired, observed(desired, (copies[0], begun, copies[2])))
    assert isinstance(planned.formation, Foreign)
    assert "delete --wait=false pvc data-demo-0 data-demo-2 " in planned.formation.message
    assert "may be its last copy" in planned.formation.message
    assert "delete pod demo-0 demo-2" in planned.formation.message


def test_formed_cluster_with_everything_in_place_needs_nothing() -> None:
    desired = cluster(status=RECORDED)
    planned = make_plan(desired, observed(desired, running_pods(), is_serving=True))
    assert planned.actions == ()
    assert planned.problems == ()
    assert planned.wait is None


def test_formed_cluster_stays_formed_while_no_node_responds() -> None:
    """The client Service proves that the bootstrap happened."""
    desired = cluster(status=RECORDED)
    silent = (pod(0, node(0, life=1)), pod(1), pod(2))
    planned = make_plan(desired, observed(desired, silent, is_serving=True))
    assert isinstance(planned.formation, Formed)
    assert planned.actions == ()


def test_no_client_service_before_the_voters_formed() -> None:
    desired = cluster(status=RECORDED)
    points = [action.point for action in make_plan(desired, observed(desired, EMPTY)).actions]
    assert points == ["bootstrap"]
    formed = make_plan(desired, observed(desired, running_pods())).actions
    assert [describe(action) for action in formed] == ["create Service demo"]


def test_settings_are_created_before_pods() -> None:
    desired = cluster()
    planned = make_plan(desired, observed(desired, (), objects={}))
    assert [describe(action) for action in planned.actions] == [
        "create ServiceAccount demo-node",
        "create Service demo-peers",
        "create NetworkPolicy demo",
        "create PodDisruptionBudget demo",
        "create StatefulSet demo",
    ]


# ---- drift, names, pause --------------------------------------------------------------------


def changed(key: ObjectKey, change: Callable[[JsonObject], None]) -> dict[ObjectKey, JsonObject]:
    """Return a formed cluster's objects with one of them modified."""
    import copy  # noqa: PLC0415 - only here

    objects = live_objects(cluster(status=RECORDED))
    objects[key] = copy.deepcopy(objects[key])
    change(objects[key])
    return objects


def set_replicas(count: int | None) -> Callable[[JsonObject], None]:
    def change(item: JsonObject) -> None:
        item["spec"]["replicas"] = count

    return change


@pytest.mark.parametrize("count", [0, 1, 2, 5])
def test_externally_changed_replicas_are_reset_to_the_membership(count: int) -> None:
    desired = cluster(status=RECORDED)
    objects = changed(ObjectKey("StatefulSet", "demo"), set_replicas(count))
    planned = make_plan(
        desired, observed(desired, running_pods(), is_serving=True, objects=objects)
    )
    (action,) = planned.actions
    assert isinstance(action, Apply)
    assert action.item["spec"]["replicas"] == 3
    assert action.live_uid == objects[ObjectKey("StatefulSet", "demo")]["metadata"]["uid"]


@pytest.mark.parametrize("key", sorted(live_objects(cluster(status=RECORDED))), ids=str)
def test_deleted_object_is_recreated(key: ObjectKey) -> None:
    desired = cluster(status=RECORDED)
    objects = live_objects(desired)
    del objects[key]
    planned = make_plan(
        desired, observed(desired, running_pods(), is_serving=True, objects=objects)
    )
    (action,) = planned.actions
    assert isinstance(action, Apply)
    assert (action.item["kind"], action.item["metadata"]["name"]) == key
    assert action.live_uid is None


@pytest.mark.parametrize("key", sorted(live_objects(cluster())), ids=str)
def test_taken_name_blocks_everything(key: ObjectKey) -> None:
    """This includes the client Service, before it is due."""
    desired = cluster()
    foreign = {
        "kind": key.kind,
        "metadata": {"name": key.name, "namespace": "default", "uid": "someone's"},
        "spec": {},
    }
    seen = observed(desired, EMPTY, is_serving=True, objects={key: foreign})
    planned = make_plan(desired, seen)
    assert planned.actions == ()
    assert [problem.reason for problem in planned.problems] == ["NameConflict"]
    assert f"{key.kind} {key.name}" in planned.problems[0].message


def test_objects_of_an_earlier_cluster_of_that_name_are_waited_for() -> None:
    desired = cluster()
    left = live_objects(desired)[ObjectKey("Service", "demo-peers")]
    left["metadata"]["ownerReferences"][0]["uid"] = "the earlier one"
    seen = observed(desired, (), objects={ObjectKey("Service", "demo-peers"): left})
    planned = make_plan(desired, seen)
    assert planned.actions == ()
    assert planned.problems == ()
    assert planned.wait is not None
    assert "waiting for the deletion of Service demo-peers" in planned.wait.reason


@pytest.mark.parametrize("pods", [(), EMPTY], ids=["before", "ready to record"])
def test_paused_changes_nothing(pods: tuple[PodView, ...]) -> None:
    desired = cluster(paused=True)
    assert make_plan(desired, observed(desired, pods, objects={})).actions == ()


def test_deleted_cluster_is_left_to_its_owner_references() -> None:
    desired = structs.replace(cluster(), is_deleting=True)
    assert make_plan(desired, observed(desired, EMPTY, objects={})).actions == ()


@pytest.mark.parametrize(
    ("setting", "kind"),
    [
        ({"networkPolicy": {"enabled": False}}, "NetworkPolicy"),
        ({"podDisruptionBudget": {"enabled": False}}, "PodDisruptionBudget"),
    ],
)
def test_object_that_a_setting_switched_off_is_deleted(setting: dict[str, Any], kind: str) -> None:
    desired = cluster(status=RECORDED, **setting)
    objects = live_objects(cluster(status=RECORDED))
    seen = observed(desired, running_pods(), is_serving=True, objects=objects)
    assert make_plan(desired, seen).actions == (Delete(kind, "demo", f"uid-{kind}"),)


def test_disabled_setting_does_not_delete_a_foreign_object() -> None:
    desired = cluster(status=RECORDED, networkPolicy={"enabled": False})
    objects = live_objects(desired)
    objects[ObjectKey("NetworkPolicy", "demo")] = {
        "kind": "NetworkPolicy",
        "metadata": {"name": "demo", "uid": "someone's"},
    }
    seen = observed(desired, running_pods(), is_serving=True, objects=objects)
    assert make_plan(desired, seen).actions == ()


def test_one_voter_has_no_disruption_budget() -> None:
    desired = cluster(replicas=1)
    planned = make_plan(desired, observed(desired, (), objects={}))
    assert "apply-poddisruptionbudget" not in [action.point for action in planned.actions]


def test_corrected_image_reaches_pods_that_never_formed_a_cluster() -> None:
    """Before bootstrap there is no data, so pods are replaced immediately."""
    desired = cluster(image="raftkv:right")
    stuck = tuple(pod(i, down_reason="ImagePullBackOff") for i in range(3))
    before = live_objects(cluster(image="raftkv:wrnog"), pods=stuck)
    planned = make_plan(desired, observed(desired, stuck, objects=before))
    assert [action.point for action in planned.actions] == ["apply-statefulset"]
    planned = make_plan(desired, observed(desired, stuck))
    assert planned.actions == tuple(ReplacePod(f"demo-{i}", f"pod-{i}") for i in range(3))


def test_pods_with_data_are_never_replaced_before_adoption() -> None:
    desired = cluster(image="raftkv:other")
    planned = make_plan(desired, observed(desired, (held(0), pod(1), pod(2))))
    assert planned.actions == ()


# ---- hibernation from the start -------------------------------------------------------------


def test_hibernated_from_the_start_is_allowed() -> None:
    desired = cluster(replicas=0)
    planned = make_plan(desired, observed(desired, ()))
    assert planned.problems == ()
    assert planned.wait is None
    assert planned.formation == Waiting("Hibernated", "spec.replicas is 0: no pods are running")


def test_replicas_follow_the_spec_until_members_are_recorded() -> None:
    desired = cluster(replicas=5)
    seen = observed(desired, EMPTY, objects=live_objects(cluster(replicas=3)))
    actions = make_plan(desired, seen).actions
    replicas = [
        action.item["spec"]["replicas"]
        for action in actions
        if isinstance(action, Apply) and action.item["kind"] == "StatefulSet"
    ]
    assert replicas == [5]


def test_pod_monitor_without_its_kind_is_a_problem_not_a_failure() -> None:
    desired = cluster(status=RECORDED, monitoring={"podMonitor": True})
    planned = make_plan(desired, observed(desired, running_pods(), is_serving=True))
    assert planned.actions == ()
    assert [problem.reason for problem in planned.problems] == ["PodMonitorUnknown"]


def test_claim_templates_are_copied_from_the_live_stateful_set() -> None:
    """The API server adds defaults to them, and any difference would fail every later apply."""
    desired: Cluster = cluster(status=RECORDED)
    objects = live_objects(desired)
    stateful_set = live(objects[ObjectKey("StatefulSet", "demo")])
    claim = {
        **stateful_set["spec"]["volumeClaimTemplates"][0],
        "status": {"phase": "Pending"},
    }
    claim["spec"] = {**claim["spec"], "volumeMode": "Filesystem"}
    spec = {**stateful_set["spec"], "volumeClaimTemplates": [claim], "replicas": 1}
    objects[ObjectKey("StatefulSet", "demo")] = {**stateful_set, "spec": spec}
    seen = observed(desired, running_pods(), is_serving=True, objects=objects)
    (action,) = make_plan(desired, seen).actions
    assert isinstance(action, Apply)
    (applied,) = action.item["spec"]["volumeClaimTemplates"]
    assert applied["spec"]["volumeMode"] == "Filesystem"
    assert "status" not in applied
