"""The status of the custom resource. Docstrings and descriptions appear in `kubectl explain`."""

from enum import StrEnum
from typing import Annotated

from msgspec import Meta, field

from raftkv_operator.model.spec import TlsMode, Value

OWN_STATE = "The operator's own state."


def _own_state(description: str) -> Meta:
    return Meta(description=f"{OWN_STATE} {description}")


class _StatusValue(Value, frozen=True, kw_only=True, omit_defaults=True):
    """Base class of the status types, which omit default values."""


class BootstrapMember(_StatusValue, frozen=True, kw_only=True):
    """A member, identified by its pod and the member ID stored on its volume."""

    pod: str
    member_id: str = field(name="memberID")


class ReplacementRecord(_StatusValue, frozen=True, kw_only=True):
    """A member that is being replaced, with the UIDs of the pod and claim to delete."""

    pod: str
    member_id: str = field(name="memberID")  # empty for a retained claim, which has no member
    pod_uid: str | None = field(default=None, name="podUID")
    claim_uid: str | None = field(default=None, name="claimUID")
    at: Annotated[str, Meta(extra_json_schema={"format": "date-time"})]


class BootstrapRecord(_StatusValue, frozen=True, kw_only=True):
    """Recorded before bootstrapping, which makes the bootstrap request idempotent."""

    cluster_id: str = field(name="clusterID")
    members: tuple[BootstrapMember, ...]
    adopted: Annotated[bool, Meta(description="The cluster already existed on the volumes.")] = (
        False
    )
    restored: Annotated[bool, Meta(description="The cluster is restored from a backup.")] = False
    recovered_from: Annotated[
        str | None,
        Meta(description="ID of the cluster that this one replaced after a loss of quorum."),
    ] = None
    given_up: Annotated[
        tuple[ReplacementRecord, ...], Meta(description="The other members of that cluster.")
    ] = ()


class CaRecord(_StatusValue, frozen=True, kw_only=True):
    """A CA that clients trust. Its key is in a Secret that only the nodes read."""

    secret: str
    certificate: str
    at: Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
    retained: Annotated[bool, Meta(description="The Secret outlives the cluster.")] = False
    short_names: Annotated[
        bool, Meta(description="The CA may also issue for POD.NAME-peers[.NAMESPACE].")
    ] = False
    retired_at: Annotated[
        str | None,
        Meta(
            description="When members stopped trusting this CA.",
            extra_json_schema={"format": "date-time"},
        ),
    ] = None


class TlsStatus(_StatusValue, frozen=True, kw_only=True):
    """The progress of the TLS rollout."""

    mode: TlsMode
    step: Annotated[
        int,
        Meta(
            description="Peer connections. 0: plain text. 1: accept both, connect in plain text. "
            "2: accept both, connect with TLS. 3: TLS only."
        ),
    ]
    since: Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
    secret: Annotated[
        str | None, Meta(description="The Secret of the CA that issues certificates.")
    ] = None
    authorities: tuple[CaRecord, ...] = ()
    rotated_at: Annotated[
        str | None, Meta(description="The last tls.rotateAt that was handled.")
    ] = None
    plain_clients: Annotated[
        int | None,
        Meta(
            description="Clients without TLS in the last 10 minutes, rounded up to 0, 1, 10, 100 "
            "and so on."
        ),
    ] = None


class MemberRole(StrEnum):
    """A member's Raft role; Unknown while there is no leader."""

    LEADER = "Leader"
    FOLLOWER = "Follower"
    LEARNER = "Learner"
    UNKNOWN = "Unknown"


class MemberStatus(_StatusValue, frozen=True, kw_only=True):
    """One member of the cluster."""

    name: str
    id: str
    role: MemberRole
    voter: bool
    healthy: bool
    lag: Annotated[
        int | None,
        Meta(
            description="Entries behind the leader, rounded up to 0, 100, 10000 or 1000000, so "
            "that traffic alone does not change the status."
        ),
    ] = None
    version: str | None = None


class OperationStatus(_StatusValue, frozen=True, kw_only=True):
    """A multi-step operation in progress."""

    type: str
    step: str
    target: str | None = None
    started_at: Annotated[str, Meta(extra_json_schema={"format": "date-time"})]


class VerifiedBackup(_StatusValue, frozen=True, kw_only=True):
    """A backup that passed a test restore."""

    at: Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
    url: str
    revision: int
    size_bytes: int


class BackupFailure(_StatusValue, frozen=True, kw_only=True):
    """A failed backup."""

    at: Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
    message: str


class ArchiveGap(_StatusValue, frozen=True, kw_only=True):
    """An interruption of continuous archiving."""

    since: Annotated[
        str,
        Meta(
            description="The time up to which the archive is complete.",
            extra_json_schema={"format": "date-time"},
        ),
    ]
    message: str


class BackupStatus(_StatusValue, frozen=True, kw_only=True):
    """The state of backups and continuous archiving."""

    folder: Annotated[
        str | None, Meta(description="The destination that the other fields describe.")
    ] = None
    moved_at: Annotated[
        str | None, Meta(description="When this destination replaced another one.")
    ] = None
    last_verified: VerifiedBackup | None = None
    last_failure: BackupFailure | None = None
    archive_gap: ArchiveGap | None = None
    restorable_from: Annotated[
        str | None, Meta(description="The earliest time that is known to be restorable.")
    ] = None
    restorable_until: Annotated[
        str | None,
        Meta(description="The latest restorable time. Absent while archiving is up to date."),
    ] = None


class RestoreStatus(_StatusValue, frozen=True, kw_only=True):
    """The backup that the cluster was restored from, or why the last attempt failed."""

    url: str | None = None
    source_cluster_id: str | None = field(default=None, name="sourceClusterID")
    source_revision: int | None = None
    restored_to: str | None = None
    failure: str | None = None


class RecoveryStatus(_StatusValue, frozen=True, kw_only=True):
    """The recovery that is possible after a loss of quorum."""

    source: Annotated[str, Meta(description="The pod with the most recent log.")] = field(
        name="from"
    )
    lost: tuple[str, ...] = ()
    accept: Annotated[str, Meta(description="The value to set in spec.acceptLoss.")]
    message: str


class Attempts(_StatusValue, frozen=True, kw_only=True):
    """The attempts at something that restarts a pod. The delay between them doubles."""

    count: int = 0
    next_at: Annotated[
        str | None,
        Meta(
            description="The earliest time of the next attempt. Absent after the last one.",
            extra_json_schema={"format": "date-time"},
        ),
    ] = None


class TemplateStatus(_StatusValue, frozen=True, kw_only=True):
    """What a replaced pod falls back to while an update has not worked yet."""

    working: Annotated[
        str, Meta(description="The pod settings that last worked on all members, as JSON.")
    ]
    withdrawn: Annotated[
        str | None, Meta(description="A hash of the pod settings that were withdrawn.")
    ] = None
    failure: Annotated[str | None, Meta(description="Why they were withdrawn.")] = None
    retry: Annotated[
        Attempts | None, Meta(description="Present if Kubernetes may yet accept them.")
    ] = None


class MemberPlacement(_StatusValue, frozen=True, kw_only=True):
    """The machine on which a member last ran."""

    member_id: str = field(name="memberID")
    machine: str
    movable: Annotated[bool, Meta(description="Its volume has followed it to another machine.")] = (
        False
    )


class PlacementStatus(_StatusValue, frozen=True, kw_only=True):
    """What the operator knows about machines, and its attempts to spread the voters over them."""

    members: tuple[MemberPlacement, ...] = ()
    machines: Annotated[
        int, Meta(description="The most machines that the voters have used at one time.")
    ] = 0
    attempts: Annotated[
        Attempts | None, Meta(description="Present while the voters could be spread better.")
    ] = None
    restarting: Annotated[
        ReplacementRecord | None, Meta(description="The pod of the attempt in progress.")
    ] = None


class StorageClassChange(_StatusValue, frozen=True, kw_only=True):
    """Present while volumes are being replaced because the storage class has changed."""

    extra_member: Annotated[
        str | None, Meta(description="The pod that is added for the change. Its claim is deleted.")
    ] = None


class UpgradeState(StrEnum):
    UPGRADING = "Upgrading"
    PENDING = "Pending"
    HELD = "Held"
    FINALIZED = "Finalized"


class UpgradeStatus(_StatusValue, frozen=True, kw_only=True):
    """Whether the members can return to the previous release."""

    state: UpgradeState
    level: Annotated[int, Meta(description="The command level that the cluster uses.")]
    supported_level: Annotated[int, Meta(description="The level after finalizing.")]
    rollback_possible: bool
    rollback_to: Annotated[
        str | None, Meta(description="The oldest release that can read the data.")
    ] = None
    rollback_until: Annotated[
        str | None,
        Meta(
            description="When the upgrade is finalized automatically.",
            extra_json_schema={"format": "date-time"},
        ),
    ] = None
    held_by_spec: bool = False


class ConditionType(StrEnum):
    READY = "Ready"
    AVAILABLE = "Available"
    PROGRESSING = "Progressing"
    DEGRADED = "Degraded"
    QUORUM_AT_RISK = "QuorumAtRisk"
    STORAGE_RESIZE = "StorageResize"
    EVEN_VOTERS = "EvenVoters"
    ENCRYPTED = "Encrypted"
    OPEN = "Open"
    PAUSED = "Paused"
    BACKED_UP = "BackedUp"
    CERTIFICATE_EXPIRING = "CertificateExpiring"
    NODE_WARNING = "NodeWarning"
    SHARED_MACHINE = "SharedMachine"
    ROLLBACK_POSSIBLE = "RollbackPossible"


class ConditionStatus(StrEnum):
    TRUE = "True"
    FALSE = "False"
    UNKNOWN = "Unknown"


class Condition(_StatusValue, frozen=True, kw_only=True):
    """A standard Kubernetes condition."""

    type: str
    status: ConditionStatus
    reason: str
    message: str
    last_transition_time: Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
    observed_generation: int | None = None


class ClusterStatus(_StatusValue, frozen=True, kw_only=True):
    """The observed state of the cluster.

    Fields that are marked as the operator's own state let it resume its work after a restart, and
    are not meant for scripts. The others are reports. Edit neither kind: the operator also reads
    its earlier reports.
    """

    observed_generation: Annotated[
        int | None, Meta(description="The metadata.generation that this status describes.")
    ] = None
    cluster_id: Annotated[
        str | None,
        Meta(description="The ID of the Raft cluster. A restore or a recovery creates a new one."),
    ] = field(default=None, name="clusterID")
    bootstrap: Annotated[
        BootstrapRecord | None, _own_state("The members that the cluster was formed with.")
    ] = None
    leader: Annotated[str | None, Meta(description="The leader's pod.")] = None
    term: Annotated[int | None, Meta(description="The leader's Raft term.")] = None
    replicas: Annotated[int | None, Meta(description="The number of the members' pods.")] = None
    ready_replicas: Annotated[
        int | None, Meta(description="How many of the members' pods are ready.")
    ] = None
    selector: Annotated[
        str | None, Meta(description="The label selector of the members' pods.")
    ] = None
    fault_tolerance: Annotated[
        int | None, Meta(description="How many more voters can fail while writes continue.")
    ] = None
    storage_size: Annotated[
        Annotated[str, Meta(max_length=64)] | None,
        _own_state("Provisioned size of the largest claim, or 0 if none is bound."),
    ] = None
    storage_class_name: Annotated[
        str | None, _own_state("The class of new claims. Empty for the default class.")
    ] = None
    members: Annotated[
        tuple[MemberStatus, ...], Meta(description="The role and health of each member.")
    ] = ()
    hibernated: Annotated[
        tuple[BootstrapMember, ...],
        _own_state("The members to start when the cluster wakes up."),
    ] = ()
    replacements: Annotated[
        tuple[ReplacementRecord, ...],
        _own_state("Members replaced after a machine failure in the last hour."),
    ] = ()
    placement: Annotated[
        PlacementStatus | None, _own_state("The members' machines, and attempts to spread them.")
    ] = None
    storage_class_change: Annotated[
        StorageClassChange | None, _own_state("Present while the storage class changes.")
    ] = None
    backup: BackupStatus | None = None
    restore: RestoreStatus | None = None
    recovery: RecoveryStatus | None = None
    tls: Annotated[
        TlsStatus | None,
        _own_state("The CAs and the progress of the TLS rollout. Only plainClients is a report."),
    ] = None
    template: Annotated[
        TemplateStatus | None, _own_state("The pod settings to fall back to if an update fails.")
    ] = None
    upgrade: UpgradeStatus | None = None
    operation: OperationStatus | None = None
    plan: Annotated[tuple[str, ...], Meta(description="The operator's next steps.")] = ()
    blocked_by: Annotated[str | None, Meta(description="What the plan is waiting for.")] = None
    conditions: Annotated[
        tuple[Condition, ...],
        Meta(
            description="Ready says whether the cluster serves and matches its spec. Degraded "
            "names what needs attention."
        ),
    ] = ()

    def condition(self, kind: ConditionType) -> Condition | None:
        return next((item for item in self.conditions if item.type == kind), None)
