"""Perform the planner's actions in order.

A failed precondition ends the pass, and the next pass observes again. An object that the API server
rejects is reported without blocking the others. Any other failure ends the pass.
"""

import logging
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import assert_never

from msgspec import Struct, structs

from raftkv_operator.controller.failpoints import Failpoints
from raftkv_operator.controller.repair_limit import REPAIR_INTERVAL_SECONDS, RepairLimit
from raftkv_operator.kube.clusters import ClusterKey, Clusters, cluster_key
from raftkv_operator.kube.events import post_event
from raftkv_operator.kube.lease import Gate
from raftkv_operator.kube.rest import Kube
from raftkv_operator.kube.watch import Caches
from raftkv_operator.model import names
from raftkv_operator.model.cluster import parse_cluster, parse_status, to_json
from raftkv_operator.model.errors import (
    ConflictError,
    ForbiddenError,
    KubeError,
    NodeError,
    NodeRefusedError,
    NotFoundError,
    RejectedError,
)
from raftkv_operator.model.fields import keep_unknown
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.status import ClusterStatus
from raftkv_operator.nodes.ca import ca_secret
from raftkv_operator.nodes.client import BootstrapTarget, Channel, Nodes
from raftkv_operator.planner.actions import (
    Action,
    AddLearner,
    Apply,
    Bootstrap,
    CleanUp,
    ControlUpgrade,
    CreateCa,
    Delete,
    DeleteClaim,
    DiscardPod,
    GrowClaim,
    OrphanStatefulSet,
    OwnClaim,
    PostEvent,
    PromoteLearner,
    Record,
    RecordBootstrap,
    RecordClassChange,
    RecordHibernation,
    RecordReplacement,
    RecordSpreading,
    RecordTls,
    Recover,
    RefreshPod,
    RemoveMember,
    ReplaceMember,
    ReplacePod,
    SetDrain,
    StartBackup,
    StartRestore,
    StopPod,
    TransferLeader,
    WriteStatus,
    describe,
)
from raftkv_operator.planner.step import Fault
from raftkv_operator.resources import CLAIM, JOB, OWNED_KINDS, POD, SECRET, STATEFUL_SET

logger = logging.getLogger(__name__)

_OWNED = {kind.name: kind for kind in OWNED_KINDS}
# After slow writes, the members' health is observed again before a pod or a claim is deleted.
_TRUSTED_SECONDS = 10.0
_DISRUPTIVE = (ReplacePod, StopPod, DiscardPod, DeleteClaim)


class Outcome(Struct, kw_only=True):
    """The result of executing a list of actions."""

    performed: list[Action] = []
    problems: list[Fault] = []
    is_stale: bool = False  # execution stopped because the observed state was outdated


class Executor:
    def __init__(
        self,
        *,
        kube: Kube,
        caches: Caches,
        nodes: Nodes,
        clusters: Clusters,
        gate: Gate,
        repair_limit: RepairLimit,
        failpoints: Failpoints,
    ) -> None:
        self._kube = kube
        self._caches = caches
        self._nodes = nodes
        self._clusters = clusters
        self._gate = gate
        self._repair_limit = repair_limit
        self._failpoints = failpoints

    async def execute(
        self,
        body: JsonObject,
        actions: Sequence[Action],
        *,
        now: datetime,
        channel: Channel | None = None,
    ) -> Outcome:
        """Perform ``actions`` for the cluster object ``body``, reaching nodes over ``channel``."""
        outcome = Outcome()
        nodes = self._nodes.through(channel)
        is_object_missing = False
        pending, started_at = deque(actions), time.monotonic()
        while pending:
            action = pending.popleft()
            is_outdated = _is_outdated(action, outcome.performed, time.monotonic() - started_at)
            if not self._gate.is_open or is_outdated:
                outcome.is_stale = True
                break
            if is_object_missing and _starts_pods(action):
                continue  # no pod starts without its access file and its network policy
            if isinstance(action, Apply) and not self._may_repair(action, outcome):
                continue
            try:
                await self._perform(body, action, nodes, now)
            except (ConflictError, NotFoundError) as error:
                logger.info("%s/%s: stale observation: %s", *cluster_key(body), error)
                await self._refresh(body)
                outcome.is_stale = True
                break
            except (KubeError, NodeError) as error:
                if isinstance(error, NodeRefusedError) and error.is_transient:
                    logger.info("%s/%s: will retry: %s", *cluster_key(body), error)
                    outcome.is_stale = True
                    break
                logger.warning("%s/%s: %s failed: %s", *cluster_key(body), action.point, error)
                outcome.problems.append(_problem(action, error))
                if isinstance(action, Apply):
                    self._repair_limit.forget(action)
                    is_object_missing |= action.live_uid is None and action.fallback is None
                pending.extendleft(reversed(_alternatives(action)))
                if not _is_about_the_object(action, error):
                    break
            else:
                outcome.performed.append(action)
        is_missing = any(map(_starts_pods, actions)) and not any(
            map(_starts_pods, outcome.performed)
        )
        if is_missing and outcome.problems and parse_status(body).bootstrap is not None:
            text = "the StatefulSet cannot be created, so pods that stop will not be replaced"
            outcome.problems[0] = Fault(
                Reason.STATEFUL_SET_MISSING, f"{text}: {outcome.problems[0].message}"
            )
        return outcome

    def _may_repair(self, action: Apply, outcome: Outcome) -> bool:
        if self._repair_limit.is_contested(action):
            outcome.problems.append(_contested(action))
        return self._repair_limit.take(action)

    async def _perform(self, body: JsonObject, action: Action, nodes: Nodes, now: datetime) -> None:
        logger.log(
            logging.DEBUG if isinstance(action, WriteStatus) else logging.INFO,
            "%s/%s: %s",
            *cluster_key(body),
            describe(action),
        )
        self._failpoints.reach(f"before:{action.point}")
        await self._call(body, action, nodes, now)
        self._failpoints.reach(f"after:{action.point}")

    async def _call(self, body: JsonObject, action: Action, nodes: Nodes, now: datetime) -> None:
        namespace = body["metadata"]["namespace"]
        match action:
            case Apply(item=item, live_uid=live_uid):
                owned = _OWNED[item["kind"]]
                if action.takeover is not None and live_uid is not None:
                    name = item["metadata"]["name"]
                    await self._kube.merge(owned, namespace, name, action.takeover, uid=live_uid)
                result = await self._kube.apply(owned, item, live_uid=live_uid)
                cache = self._caches.of(item["kind"], namespace)
                assert cache is not None
                cache.put(result, applied=item)
            case Delete(kind=kind, name=name, uid=uid):
                await self._kube.delete(_OWNED[kind], namespace, name, uid=uid)
            case ReplacePod() | StopPod() | DiscardPod() | RefreshPod() | CleanUp():
                await self._change_pod(namespace, action)
            case DeleteClaim() | GrowClaim() | OwnClaim() | OrphanStatefulSet():
                await self._change_storage(namespace, action)
            case CreateCa() | StartRestore() | StartBackup():
                await self._create(body, action)
            case _ if isinstance(action, Record):
                await self._record(body, action)
            case (
                AddLearner()
                | PromoteLearner()
                | ReplaceMember()
                | RemoveMember()
                | TransferLeader()
                | SetDrain()
                | ControlUpgrade()
            ):
                await self._change_members(body, action, nodes)
            case Bootstrap() | Recover():
                await self._bootstrap(body, action, nodes)
            case PostEvent():
                version = f"{names.GROUP}/{names.PREFERRED_VERSION}"
                subject = {**body, "apiVersion": version, "kind": names.CLUSTER_KIND.name}
                await post_event(self._kube, subject, action, now)
            case WriteStatus(status=status):
                await self._write_status(body, to_json(status))
            case _:
                assert_never(action)

    async def _record(self, body: JsonObject, action: Record) -> None:
        """Write a record to the status, before the action that depends on it."""
        values: dict[str, object]
        match action:
            case RecordBootstrap(record=record):
                values = {"clusterID": record.cluster_id, "bootstrap": to_json(record)}
            case RecordHibernation(members=members):
                values = {"hibernated": [to_json(member) for member in members]}
            case RecordReplacement(records=records):
                values = {"replacements": [to_json(item) for item in records]}
            case RecordSpreading(placement=placement):
                values = {"placement": to_json(placement)}
            case RecordClassChange(change=change):
                values = {"storageClassChange": None if change is None else to_json(change)}
            case RecordTls(tls=tls):
                values = {"tls": to_json(tls)}
            case _:
                assert_never(action)
        status = {**(body.get("status") or {}), **values}
        await self._write_status(body, {k: v for k, v in status.items() if v is not None})

    async def _change_members(
        self,
        body: JsonObject,
        action: AddLearner
        | PromoteLearner
        | ReplaceMember
        | RemoveMember
        | TransferLeader
        | SetDrain
        | ControlUpgrade,
        nodes: Nodes,
    ) -> None:
        """Send a membership request. Its preconditions let only one of two operators succeed."""
        match action:
            case AddLearner(call=call, rejoins=rejoins):
                member = _target(cluster_key(body), action.pod, action.member_id)
                await nodes.add_learner(
                    call.ip, call.cluster_id, call.config_index, member, rejoins=rejoins
                )
            case PromoteLearner(call=call, member_id=member_id):
                await nodes.promote(call.ip, call.cluster_id, call.config_index, member_id)
            case ReplaceMember(call=call, member_id=member_id, by=by):
                await nodes.replace(call.ip, call.cluster_id, call.config_index, member_id, by)
            case RemoveMember(call=call, member_id=member_id):
                await nodes.remove(call.ip, call.cluster_id, call.config_index, member_id)
            case TransferLeader(ip=ip, cluster_id=cluster_id, member_id=member_id):
                await nodes.transfer(ip, cluster_id, member_id)
            case SetDrain(ip=ip, cluster_id=cluster_id):
                status = await nodes.status(ip)
                if (status.name, status.member_id) != (action.pod, action.member_id):
                    raise ConflictError(f"{ip} now belongs to {status.name} {status.member_id}")
                await nodes.drain(ip, cluster_id, is_draining=action.is_draining)
            case ControlUpgrade(ip=ip, cluster_id=cluster_id, request=request):
                await nodes.control_upgrade(ip, cluster_id, request)
            case _:
                assert_never(action)

    async def _change_pod(
        self, namespace: str, action: ReplacePod | StopPod | DiscardPod | RefreshPod | CleanUp
    ) -> None:
        if isinstance(action, RefreshPod):
            metadata = {"annotations": {names.ANNOTATION_ACCESS_HASH: action.access_hash}}
            await self._kube.merge(
                POD, namespace, action.name, {"metadata": metadata}, uid=action.uid
            )
        elif isinstance(action, CleanUp):
            kind = JOB if action.kind == JOB.name else POD
            await self._kube.delete(kind, namespace, action.name, uid=action.uid)
        else:
            is_forced = isinstance(action, DiscardPod)
            await self._kube.delete(
                POD, namespace, action.name, uid=action.uid, is_forced=is_forced
            )

    async def _change_storage(
        self, namespace: str, action: DeleteClaim | GrowClaim | OwnClaim | OrphanStatefulSet
    ) -> None:
        """Change a claim or the StatefulSet, provided that its UID still matches."""
        name, uid = action.name, action.uid
        match action:
            case DeleteClaim():
                await self._kube.delete(CLAIM, namespace, name, uid=uid)
            case GrowClaim(size=size, version=version):
                requested = {names.ANNOTATION_REQUESTED: size}
                change = {
                    "metadata": {"resourceVersion": version, "annotations": requested},
                    "spec": {"resources": {"requests": {"storage": size}}},
                }
                await self._kube.merge(CLAIM, namespace, name, change, uid=uid)
            case OwnClaim(owners=owners, annotations=annotations, labels=labels):
                metadata = {
                    "ownerReferences": list(owners),
                    "annotations": annotations,
                    "labels": labels,
                }
                await self._kube.merge(CLAIM, namespace, name, {"metadata": metadata}, uid=uid)
            case OrphanStatefulSet(successors=successors):
                await self._check_any(successors)
                await self._kube.delete(
                    STATEFUL_SET, namespace, name, uid=uid, propagation="Orphan"
                )
            case _:
                assert_never(action)

    async def _check_any(self, stateful_sets: Sequence[JsonObject]) -> None:
        """Raise KubeError unless one of them could replace the present StatefulSet."""
        for item in stateful_sets[:-1]:
            with suppress(KubeError):
                await self._kube.check_recreation(STATEFUL_SET, item)
                return
        await self._kube.check_recreation(STATEFUL_SET, stateful_sets[-1])

    async def _create(
        self, body: JsonObject, action: CreateCa | StartRestore | StartBackup
    ) -> None:
        """Create an immutable object."""
        if isinstance(action, CreateCa):
            secret = ca_secret(parse_cluster(body), action.secret, action.certificate, action.key)
            await self._kube.create(SECRET, secret)
            return
        with suppress(ConflictError):
            await self._kube.create(JOB, action.job)

    async def _write_status(self, body: JsonObject, status: JsonObject) -> None:
        """Replace the status, conditional on the resourceVersion of ``body``."""
        item = {**body, "status": keep_unknown(status, body.get("status") or {}, ClusterStatus)}
        result = await self._kube.replace(names.CLUSTER_KIND, item, subresource="status")
        self._clusters.put(result)

    async def _bootstrap(self, body: JsonObject, action: Bootstrap | Recover, nodes: Nodes) -> None:
        """Verify the bootstrap record and the first member's identity, then send the request."""
        key = cluster_key(body)
        current = await self._kube.get(names.CLUSTER_KIND, key.namespace, key.name)
        is_same = current["metadata"]["uid"] == body["metadata"]["uid"]
        if not is_same or parse_status(current).bootstrap != action.record:
            raise ConflictError("the recorded members changed")
        founder = action.record.members[0]
        status = await nodes.status(action.ip)
        if (status.name, status.member_id) != (founder.pod, founder.member_id):
            raise ConflictError(f"{action.ip} now belongs to {status.name} {status.member_id}")
        if isinstance(action, Recover):
            assert status.cluster_id is not None
            await nodes.recover(action.ip, status.cluster_id, action.record.cluster_id)
            return
        members = [_target(key, member.pod, member.member_id) for member in action.record.members]
        await nodes.bootstrap(action.ip, action.record.cluster_id, members)

    async def _refresh(self, body: JsonObject) -> None:
        """Read the cluster again instead of failing until the watch catches up."""
        key = cluster_key(body)
        try:
            self._clusters.put(await self._kube.get(names.CLUSTER_KIND, *key))
        except KubeError as error:
            logger.debug("%s/%s: %s", *key, error)


def _target(key: ClusterKey, pod: str, member_id: str) -> BootstrapTarget:
    return BootstrapTarget(
        id=member_id,
        name=pod,
        peer_url=names.peer_url(key.name, key.namespace, pod),
        client_url=names.client_url(key.name, key.namespace, pod),
    )


def _is_outdated(action: Action, performed: Sequence[Action], seconds: float) -> bool:
    """Return whether the cluster must be observed again before this action."""
    if isinstance(action, PromoteLearner):
        # Until the budget covered the learner, a drain could evict it together with a voter.
        return any(item.point == "apply-poddisruptionbudget" for item in performed)
    return isinstance(action, _DISRUPTIVE) and bool(performed) and seconds > _TRUSTED_SECONDS


def _alternatives(rejected: Action) -> Sequence[Action]:
    if isinstance(rejected, OrphanStatefulSet):
        return rejected.otherwise
    if not isinstance(rejected, Apply) or rejected.fallback is None:
        return []
    return [structs.replace(rejected, item=rejected.fallback, fallback=None, takeover=None)]


def _starts_pods(action: Action) -> bool:
    is_creation = isinstance(action, Apply) and action.live_uid is None
    return is_creation and action.point == "apply-statefulset"


def _is_about_the_object(action: Action, error: Exception) -> bool:
    """Return whether only this object was rejected, so that the other actions can proceed."""
    kinds = (
        Apply,
        Delete,
        GrowClaim,
        OwnClaim,
        OrphanStatefulSet,
        RefreshPod,
        CleanUp,
        StartBackup,
    )
    is_object = isinstance(action, kinds)
    # Status 500 usually means that an admission webhook for this kind is down.
    is_refusal = isinstance(error, KubeError) and error.code in (400, 401, 403, 422, 500)
    return is_object and is_refusal


def _contested(action: Apply) -> Fault:
    kind, name = action.item["kind"], action.item["metadata"]["name"]
    return Fault(
        Reason.CONTESTED,
        f"{kind} {name} was changed again soon after it was repaired; it is repaired at most "
        f"every {REPAIR_INTERVAL_SECONDS:g} s. Does another operator or controller manage it?",
    )


def _problem(action: Action, error: Exception) -> Fault:
    """Describe a failed action for the status."""
    if isinstance(action, GrowClaim) and isinstance(error, RejectedError | ForbiddenError):
        return Fault(
            Reason.STORAGE_RESIZE, f"{action.name} cannot be changed to {action.size}: {error}"
        )
    if isinstance(action, CreateCa) and isinstance(error, RejectedError | ForbiddenError):
        text = f"not allowed to {describe(action)}: {error}; no CA is needed with tls.mode Disabled"
        return Fault(Reason.FORBIDDEN, text)
    match error:
        case RejectedError():
            return Fault(Reason.INVALID_SPEC, f"Kubernetes refuses to {describe(action)}: {error}")
        case ForbiddenError():
            return Fault(Reason.FORBIDDEN, f"not allowed to {describe(action)}: {error}")
        case NodeError():
            return Fault(Reason.NODE_REFUSED, f"could not {describe(action)}: {error}")
        case _:
            return Fault(Reason.KUBERNETES_ERROR, f"could not {describe(action)}: {error}")
