"""The actions that the planner returns and the executor performs.

Each action has a ``point``: its name in logs and as a crash point. Tests kill the operator
``before:`` and ``after:`` each one.
"""

from typing import ClassVar, assert_never, get_args, override

from msgspec import Struct

from raftkv_operator.model.cluster import to_json
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.model.status import (
    BootstrapMember,
    BootstrapRecord,
    ClusterStatus,
    PlacementStatus,
    ReplacementRecord,
    StorageClassChange,
    TlsStatus,
)
from raftkv_operator.resources import OWNED_KINDS, SWITCHED_KINDS


class Apply(Struct, frozen=True):
    """Server-side apply an object. ``live_uid`` is the object to update, or None to create it."""

    item: JsonObject
    live_uid: str | None
    starts: str | None = None  # the pod that a StatefulSet scale-up creates
    fallback: JsonObject | None = None  # applied instead if Kubernetes rejects ``item``
    # A merge patch of the live object that lets the apply remove what others have added.
    takeover: JsonObject | None = None

    @property
    def point(self) -> str:
        return "start-pod" if self.starts else f"apply-{self.item['kind'].lower()}"


class Delete(Struct, frozen=True):
    """Delete an owned object if its UID still matches."""

    kind: str
    name: str
    uid: str

    @property
    def point(self) -> str:
        return f"delete-{self.kind.lower()}"


class ReplacePod(Struct, frozen=True):
    """Delete an outdated pod that is not serving clients."""

    point: ClassVar[str] = "replace-pod"

    name: str
    uid: str


class RecordBootstrap(Struct, frozen=True):
    """Record the cluster ID and initial members in the status."""

    record: BootstrapRecord

    @property
    def point(self) -> str:
        if self.record.recovered_from is not None:
            return "record-recovery"
        return "record-adoption" if self.record.adopted else "record-bootstrap"


class Bootstrap(Struct, frozen=True):
    """Ask the first member to bootstrap the recorded cluster. Idempotent."""

    point: ClassVar[str] = "bootstrap"

    record: BootstrapRecord
    pod: str
    ip: str


class Recover(Struct, frozen=True):
    """Ask a surviving member to start the recorded cluster from its data. Idempotent."""

    point: ClassVar[str] = "recover"

    record: BootstrapRecord
    pod: str
    ip: str


class StartRestore(Struct, frozen=True):
    """Create the restore Job unless it exists."""

    point: ClassVar[str] = "start-restore"

    job: JsonObject


class StartBackup(Struct, frozen=True):
    """Create the Job of a first backup unless it exists."""

    point: ClassVar[str] = "start-backup"

    job: JsonObject


class CleanUp(Struct, frozen=True, kw_only=True):
    """Delete a Job or pod of a backup or restore."""

    point: ClassVar[str] = "clean-up"

    kind: str
    name: str
    uid: str
    why: str

    @classmethod
    def of(cls, item: JsonObject, why: str) -> CleanUp:
        metadata = item["metadata"]
        return cls(kind=item["kind"], name=metadata["name"], uid=metadata["uid"], why=why)


class RecordHibernation(Struct, frozen=True):
    """Record the members before their pods are stopped."""

    point: ClassVar[str] = "record-hibernation"

    members: tuple[BootstrapMember, ...]


class RecordReplacement(Struct, frozen=True):
    """Record a member's replacement, with the UIDs of the objects to delete."""

    point: ClassVar[str] = "record-replacement"

    records: tuple[ReplacementRecord, ...]  # all recent records, the new one last


class RecordSpreading(Struct, frozen=True):
    """Record an attempt to spread the members, with the pod to restart."""

    point: ClassVar[str] = "record-spreading"

    placement: PlacementStatus


class RecordClassChange(Struct, frozen=True):
    """Record the progress of a change of the storage class. None ends it."""

    point: ClassVar[str] = "record-class-change"

    change: StorageClassChange | None
    why: str


class CreateCa(Struct, frozen=True, kw_only=True):
    """Create the Secret of a new CA. The operator cannot read it afterwards."""

    point: ClassVar[str] = "create-authority"

    secret: str
    certificate: str  # PEM, like the key
    key: str

    @override
    def __repr__(self) -> str:
        """Omit the key, because actions may be logged."""
        return f"CreateCa({self.secret!r})"


class RecordTls(Struct, frozen=True):
    """Record the TLS state, from which the nodes' TLS configuration is built."""

    point: ClassVar[str] = "record-tls"

    tls: TlsStatus
    why: str


class Call(Struct, frozen=True, kw_only=True):
    """The destination and precondition of a membership request."""

    ip: str  # the leader's address
    cluster_id: str
    config_index: int  # sent as If-Match, so a stale request fails


class AddLearner(Struct, frozen=True, kw_only=True):
    """Add a pod's node as a non-voting member."""

    point: ClassVar[str] = "add-learner"

    call: Call
    pod: str
    member_id: str
    rejoins: bool = False  # a former member that kept its volume


class PromoteLearner(Struct, frozen=True, kw_only=True):
    """Promote a learner that has caught up to a voter."""

    point: ClassVar[str] = "promote-learner"

    call: Call
    pod: str
    member_id: str


class ReplaceMember(Struct, frozen=True, kw_only=True):
    """Replace a lost voter with a learner in one joint configuration change."""

    point: ClassVar[str] = "replace-member"

    call: Call
    pod: str
    member_id: str  # the lost voter
    by: str  # the learner


class RemoveMember(Struct, frozen=True, kw_only=True):
    """Remove a member from the configuration."""

    point: ClassVar[str] = "remove-member"

    call: Call
    pod: str
    member_id: str


class TransferLeader(Struct, frozen=True, kw_only=True):
    """Transfer leadership to another voter."""

    point: ClassVar[str] = "transfer-leader"

    ip: str  # the leader's address
    cluster_id: str
    pod: str  # the new leader
    member_id: str


class SetDrain(Struct, frozen=True, kw_only=True):
    """Drain or undrain a node. A drained node keeps running and voting."""

    ip: str
    cluster_id: str
    pod: str
    member_id: str
    is_draining: bool

    @property
    def point(self) -> str:
        return "drain" if self.is_draining else "undrain"


class ControlUpgrade(Struct, frozen=True, kw_only=True):
    """Hold an upgrade, end the hold, or finalize the upgrade."""

    point: ClassVar[str] = "control-upgrade"

    ip: str
    cluster_id: str
    request: str  # "hold", "resume" or "finalize"


class StopPod(Struct, frozen=True, kw_only=True):
    """Delete a drained pod, so that it restarts from the current template."""

    point: ClassVar[str] = "stop-pod"

    name: str
    uid: str


class RefreshPod(Struct, frozen=True, kw_only=True):
    """Annotate a pod, which prompts its kubelet to update the mounted access file."""

    point: ClassVar[str] = "refresh-pod"

    name: str
    uid: str
    access_hash: str


class DiscardPod(Struct, frozen=True, kw_only=True):
    """Force-delete a pod. Its machine may be down and unable to confirm the deletion."""

    point: ClassVar[str] = "discard-pod"

    name: str
    uid: str


class DeleteClaim(Struct, frozen=True, kw_only=True):
    """Delete a volume claim whose data is no longer needed."""

    point: ClassVar[str] = "delete-claim"

    name: str
    uid: str
    why: str

    @classmethod
    def of(cls, claim: JsonObject, why: str) -> DeleteClaim:
        return cls(name=claim["metadata"]["name"], uid=claim["metadata"]["uid"], why=why)


class GrowClaim(Struct, frozen=True, kw_only=True):
    """Request a larger volume."""

    point: ClassVar[str] = "grow-claim"

    name: str
    uid: str
    size: str
    version: str | None = None  # the claim's resourceVersion, in case another resizer is faster


class OwnClaim(Struct, frozen=True, kw_only=True):
    """Set a claim's owner references, labels and annotations."""

    point: ClassVar[str] = "own-claim"

    name: str
    uid: str
    owners: tuple[JsonObject, ...]  # the complete new list
    annotations: dict[str, str | None] = {}  # merged into the existing ones; None removes one
    labels: dict[str, str | None] = {}


class OrphanStatefulSet(Struct, frozen=True, kw_only=True):
    """Delete the StatefulSet but keep its pods, which the next StatefulSet adopts."""

    point: ClassVar[str] = "orphan-statefulset"

    name: str
    uid: str
    # Kubernetes must first accept one of these in a dry run: the next StatefulSet, or its fallback.
    successors: tuple[JsonObject, ...] = ()
    otherwise: tuple[Action, ...] = ()  # performed instead if it does not


class PostEvent(Struct, frozen=True):
    """Post an Event. Its name is deterministic, so posting it twice has no effect."""

    point: ClassVar[str] = "post-event"

    name: str
    type: str  # "Normal" or "Warning"
    reason: str
    message: str


class WriteStatus(Struct, frozen=True):
    """Replace the status if the object has not changed since it was read."""

    point: ClassVar[str] = "write-status"

    status: ClusterStatus


# The actions that write to the status. The next pass reads the record back before it acts on it.
Record = (
    RecordBootstrap
    | RecordHibernation
    | RecordReplacement
    | RecordSpreading
    | RecordClassChange
    | RecordTls
)

Action = (
    Apply
    | Delete
    | ReplacePod
    | Record
    | Bootstrap
    | Recover
    | StartRestore
    | StartBackup
    | CreateCa
    | AddLearner
    | PromoteLearner
    | ReplaceMember
    | RemoveMember
    | TransferLeader
    | SetDrain
    | ControlUpgrade
    | StopPod
    | RefreshPod
    | CleanUp
    | DiscardPod
    | DeleteClaim
    | GrowClaim
    | OwnClaim
    | OrphanStatefulSet
    | PostEvent
    | WriteStatus
)

# A pass performs at most one of these.
MEMBERSHIP_ACTIONS = (AddLearner, PromoteLearner, ReplaceMember, RemoveMember)


def are_resizes(actions: tuple[Action, ...]) -> bool:
    """Return whether there are at most resizes, which Kubernetes may keep rejecting."""
    return all(isinstance(action, GrowClaim) for action in actions)


def action_points() -> tuple[str, ...]:
    """Return the points of all action types."""
    multiple_points: dict[type, tuple[str, ...]] = {
        Apply: (*(f"apply-{kind.name.lower()}" for kind in OWNED_KINDS), "start-pod"),
        Delete: tuple(f"delete-{kind.name.lower()}" for kind in SWITCHED_KINDS),
        RecordBootstrap: ("record-adoption", "record-bootstrap", "record-recovery"),
        SetDrain: ("drain", "undrain"),
    }
    return tuple(
        point for kind in get_args(Action) for point in multiple_points.get(kind) or (kind.point,)
    )


def describe(action: Action) -> str:
    """Describe an action in one line, for logs and ``status.plan``."""
    match action:
        case Apply(starts=str(pod)):
            return f"start {pod}"
        case Apply():
            verb = "create" if action.live_uid is None else "repair"
            return f"{verb} {action.item['kind']} {action.item['metadata']['name']}"
        case Delete():
            return f"delete {action.kind} {action.name}"
        case _ if isinstance(action, Record):
            return _describe_record(action)
        case Bootstrap():
            return f"ask {action.pod} to bootstrap cluster {action.record.cluster_id}"
        case CreateCa():
            return "create a Secret with a new CA"
        case StartRestore() | StartBackup():
            return f"start Job {action.job['metadata']['name']}"
        case PostEvent():
            return f"post event {action.reason}: {action.message}"
        case WriteStatus():
            return f"write status {to_json(action.status)}"
        case (
            Recover()
            | AddLearner()
            | PromoteLearner()
            | ReplaceMember()
            | RemoveMember()
            | TransferLeader()
            | ControlUpgrade()
        ):
            return _describe_member(action)
        case _:
            return _describe_pod(action)


def _describe_record(action: Record) -> str:
    match action:
        case RecordBootstrap():
            verb = "adopt" if action.record.adopted else "record"
            members = ", ".join(member.pod for member in action.record.members)
            return f"{verb} cluster {action.record.cluster_id} of {members}"
        case RecordHibernation():
            members = ", ".join(member.pod for member in action.members)
            return f"record {members} before hibernating"
        case RecordReplacement():
            return f"record the replacement of {action.records[-1].pod}"
        case RecordSpreading():
            return "record an attempt to spread the members"
        case RecordClassChange():
            return f"record {action.why}"
        case RecordTls():
            return f"record TLS step {action.tls.step}: {action.why}"
        case _:
            assert_never(action)


def _describe_member(
    action: Recover
    | AddLearner
    | PromoteLearner
    | ReplaceMember
    | RemoveMember
    | TransferLeader
    | ControlUpgrade,
) -> str:
    match action:
        case Recover():
            return f"start cluster {action.record.cluster_id} from the data of {action.pod}"
        case AddLearner():
            what = "again, with its existing data" if action.rejoins else "as a learner"
            return f"add {action.pod} ({action.member_id}) {what}"
        case PromoteLearner():
            return f"promote {action.pod}"
        case ReplaceMember():
            return f"replace voter {action.member_id} with {action.by} in {action.pod}"
        case RemoveMember():
            return f"remove {action.pod} ({action.member_id})"
        case TransferLeader():
            return f"transfer leadership to {action.pod}"
        case ControlUpgrade():
            return f"{action.request} the upgrade"
        case _:
            assert_never(action)


def _describe_pod(
    action: ReplacePod
    | SetDrain
    | StopPod
    | RefreshPod
    | CleanUp
    | DiscardPod
    | DeleteClaim
    | GrowClaim
    | OwnClaim
    | OrphanStatefulSet,
) -> str:
    match action:
        case ReplacePod():
            return f"replace pod {action.name}, which runs an outdated template"
        case SetDrain():
            return f"{'drain' if action.is_draining else 'undrain'} {action.pod}"
        case StopPod():
            return f"restart {action.name}"
        case RefreshPod():
            return f"refresh the access file of {action.name}"
        case CleanUp():
            return f"delete {action.kind} {action.name}: {action.why}"
        case DiscardPod():
            return f"discard pod {action.name}"
        case DeleteClaim():
            return f"delete claim {action.name}: {action.why}"
        case GrowClaim():
            return f"grow claim {action.name} to {action.size}"
        case OwnClaim():
            return f"update the metadata of claim {action.name}"
        case OrphanStatefulSet():
            return f"recreate StatefulSet {action.name}, keeping its pods"
        case _:
            assert_never(action)
