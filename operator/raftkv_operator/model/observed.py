"""The state observed in one reconcile pass: objects, pods, and the nodes' own reports."""

from collections.abc import Mapping
from enum import StrEnum

from msgspec import Struct

from raftkv_operator.model import names
from raftkv_operator.model.machines import Fact, Finding
from raftkv_operator.model.objects import (
    JsonObject,
    ObjectKey,
    is_controlled_by,
    is_deleting,
    labels_of,
)

UNINITIALISED = "uninitialised"
RUNNING = "running"
DRAINING = "draining"
# The member ID that a node reports until it has read its volume.
UNKNOWN_ID = "0" * 16
DISK_FULL = "DiskFull"
_DATA_DELETED = "DataDeleted"
_QUARANTINE = ("DataReverted", "DataConflict", _DATA_DELETED)
# A member that responded this recently is running. This spans several heartbeats.
_CONTACT_SECONDS = 3.0


class Anonymous(StrEnum):
    """Which callers a node serves without credentials, from the fewest to the most."""

    NONE = "none"
    LOCAL = "local"
    ALL = "all"


class NodeTls(Struct, frozen=True, kw_only=True):
    """The TLS state that a node reports."""

    step: int  # as in `api.TlsStatus`
    authorities: tuple[str, ...] = ()  # SHA-256 fingerprints of the CAs trusted for peers
    issued_by: str = ""  # fingerprint of the CA that issued its certificate
    plain_links: int = 0  # open peer connections without TLS
    plain_clients: int = 0  # seen in the last 10 minutes
    access_sha256: str | None = None  # identifies the loaded access file


class NodeCertificate(Struct, frozen=True, kw_only=True):
    """A certificate that a node serves or trusts."""

    use: str
    subject: str
    not_after: str  # RFC 3339
    expiring: bool


class NodeProblem(Struct, frozen=True, kw_only=True):
    """A problem that a node reports. Its code serves as the reason of a condition."""

    code: str  # such as "QuotaExceeded"
    severity: str  # "error" if clients cannot connect, read or write; otherwise "warning"
    message: str

    @property
    def is_delay(self) -> bool:
        """Whether the node is only behind, as it also is for a while after every start."""
        return self.code in ("Lagging", "CommitStalled")


class NodeUpgrade(Struct, frozen=True, kw_only=True):
    """The state of an upgrade, as a node reports it."""

    state: str
    level: int
    supported_level: int
    rollback_possible: bool
    rollback_to: str | None = None
    held: bool = False
    finalizes_at: str | None = None  # RFC 3339
    waiting_for: tuple[str, ...] = ()  # members that are older or silent


class NodeStatus(Struct, frozen=True, kw_only=True):
    """The fields of ``GET /v1/status`` that the operator uses."""

    name: str
    member_id: str  # 16 hex digits, generated when the volume is initialized
    cluster_id: str | None  # None until the node joins a cluster
    state: str
    role: str
    term: int
    leader: str | None
    leader_name: str | None = None
    version: str = ""
    seconds_since_leader: float | None = None  # None if it has seen no leader since it started
    uptime_seconds: float = 0.0
    removed: bool = False  # whether a committed configuration has removed the node
    last_log_term: int = 0
    last_log_index: int = 0
    known_commit_index: int = 0  # may be beyond the end of its own log
    revision: int = 0
    tls: NodeTls | None = None  # None if the node has no CA
    certificates: tuple[NodeCertificate, ...] = ()
    problems: tuple[NodeProblem, ...] = ()
    upgrade: NodeUpgrade | None = None
    anonymous: Anonymous = Anonymous.ALL  # the worst case, if the node does not say

    @property
    def errors(self) -> list[NodeProblem]:
        """The node's own errors. A lost quorum is not one: only all members together explain it."""
        errors = (item for item in self.problems if item.severity == "error")
        return [item for item in errors if item.code != "QuorumLost"]

    @property
    def is_quarantined(self) -> bool:
        """Whether the node will never vote again, because it knows that its volume is wrong."""
        return any(item.code in _QUARANTINE for item in self.problems)

    @property
    def has_lost_files(self) -> bool:
        """Whether the node's data exists only until its process ends."""
        return any(item.code == _DATA_DELETED for item in self.problems)

    @property
    def leaderless_seconds(self) -> float:
        """Seconds since the node last had contact with a leader."""
        since = self.seconds_since_leader
        return self.uptime_seconds if since is None else since


class NodeMember(Struct, frozen=True, kw_only=True):
    """One member in the response to ``GET /v1/cluster``."""

    id: str
    name: str
    role: str
    voter: bool
    peer_url: str = ""  # peers accept this member only at this address
    healthy: bool | None = None  # known only to the leader
    lag_entries: int | None = None
    match_index: int | None = None  # 0 if the member has never responded to this leader
    last_contact_seconds: float | None = None
    problem: str = ""  # why it is unhealthy, or is not promoted
    has_space: bool = True  # writes need a majority that has


class NodeCluster(Struct, frozen=True, kw_only=True):
    """The response to ``GET /v1/cluster``: a node's current configuration."""

    cluster_id: str | None
    leader: str | None
    term: int
    config_index: int
    voters: tuple[str, ...]
    members: tuple[NodeMember, ...]
    voters_outgoing: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()  # IDs of removed members

    def is_healthy(self, member: NodeMember) -> bool:
        """Return the leader's verdict."""
        return bool(member.healthy) or (member.id == self.leader and not member.problem)

    def takes_writes(self, member: NodeMember) -> bool:
        return self.is_healthy(member) and member.has_space

    def is_in_contact(self, member: NodeMember) -> bool:
        """Return whether ``member`` responds to the leader, even if it is full or lagging."""
        if member.healthy or member.id == self.leader:
            return True
        seconds = member.last_contact_seconds
        return bool(member.problem) and seconds is not None and seconds < _CONTACT_SECONDS


class MachineFacts(Struct, frozen=True, kw_only=True):
    """What `kube/machines.py` found out about a pod. Each is None unless its question arose."""

    is_lost: Fact | None = None
    can_spread: Fact | None = None
    can_update: Fact | None = None

    @property
    def is_known_lost(self) -> bool:
        return self.is_lost is not None and self.is_lost.finding is Finding.YES


class PodView(Struct, frozen=True, kw_only=True):
    """A pod of the current StatefulSet."""

    name: str
    ordinal: int
    uid: str
    ip: str | None
    is_ready: bool
    is_deleting: bool
    template_hash: str | None
    pull_hash: str | None = None  # see `names.ANNOTATION_PULL_HASH`
    machine: str | None = None
    restarted_at: str | None = None  # the annotation of `kubectl rollout restart`
    down_reason: str | None  # why the pod is not running, as reported by Kubernetes
    rejection: str | None = None  # why its node rejects the operator's credentials
    access_hash: str | None = None  # see `names.ANNOTATION_ACCESS_HASH`
    is_stuck: bool = False  # the pod has been failing to start for a while
    is_stuck_terminating: bool = False  # its deletion has overrun the grace period
    awaits_machine: bool = False  # it is unschedulable, but an autoscaler may still help
    is_new: bool = False  # the pod has not been ready yet
    unready_seconds: float = 0.0
    ready_seconds: float = 0.0
    sidecars: frozenset[str] = frozenset()  # the containers besides the node's, also injected ones
    held_by: str | None = None  # a sidecar or a readiness gate that keeps the pod unready
    recent_exits: int = 0  # of a container that has not stayed up since; see `pod_status`
    recent_exit: str | None = None  # how it last ended
    restarts: int = 0  # of a container that has crashed since the pod became unready
    last_exit: str | None = None  # how that container ended
    node: NodeStatus | None  # None if the node did not respond in this pass
    config: NodeCluster | None  # read from the leader, or from all members if there is none
    lost_seconds: float = 0.0  # how long its machine has been lost; see `loss_clock.py`
    facts: MachineFacts = MachineFacts()
    # Whether the pod is a ready endpoint of the client Service, and how long since that changed.
    is_routed: bool = False
    routing_seconds: float = 0.0

    @property
    def is_draining(self) -> bool:
        return self.node is not None and self.node.state == DRAINING

    @property
    def is_full(self) -> bool:
        return self.node is not None and any(item.code == DISK_FULL for item in self.node.errors)

    @property
    def is_unschedulable(self) -> bool:
        return (self.down_reason or "").startswith("Unschedulable")


class TokenKeys(Struct, frozen=True, kw_only=True):
    """The data that nodes need to verify ServiceAccount tokens, including the operator's."""

    issuer: str
    jwks: JsonObject
    operator: str  # the subject of the operator's token


class Applied(Struct, frozen=True):
    """The last applied object, and the result after API server defaults and webhooks."""

    item: JsonObject
    result: JsonObject


class Observed(Struct, frozen=True, kw_only=True):
    """Everything that one reconcile pass read."""

    objects: Mapping[ObjectKey, JsonObject]  # owned objects, and foreign ones with the same names
    pods: tuple[PodView, ...]  # by ordinal
    refused: Mapping[str, str] = {}  # why missing pods were not created, by pod name
    applied: Mapping[ObjectKey, Applied] = {}  # since this operator started
    has_pod_monitors: bool = False  # whether the PodMonitor CRD is installed
    assigns_users: bool = False  # whether the platform assigns user IDs, as OpenShift does
    backup_pods: tuple[JsonObject, ...] = ()
    restore_pods: tuple[JsonObject, ...] = ()
    archive_pods: tuple[JsonObject, ...] = ()
    jobs: tuple[JsonObject, ...] = ()  # backups and restores
    stalled: Mapping[str, str] = {}  # why a Job or an archiver pod cannot start, by its UID
    refused_classes: frozenset[str] = frozenset()  # members' storage classes that stall those
    claims: Mapping[str, JsonObject] = {}  # volume claims with our labels, by name
    cluster_domain: str = "cluster.local"
    tokens: TokenKeys | None = None  # None if unavailable in this pass
    tokens_refused: str | None = None  # why ServiceAccount tokens cannot be used
    is_ca_lost: bool = False  # whether the CA's Secret was deleted
    now_seconds: float = 0.0  # Unix time of the pass

    def get(self, kind: str, name: str) -> JsonObject | None:
        return self.objects.get(ObjectKey(kind, name))

    def stateful_set(self, cluster: str) -> JsonObject | None:
        return self.get("StatefulSet", names.stateful_set(cluster))

    def jobs_of(self, component: str) -> list[JsonObject]:
        return [job for job in self.jobs if labels_of(job).get(names.LABEL_COMPONENT) == component]

    def pods_of(self, job: JsonObject) -> list[JsonObject]:
        pods = (*self.backup_pods, *self.restore_pods)
        return [pod for pod in pods if is_controlled_by(pod, job["metadata"]["uid"])]

    def is_claim_terminating(self, pod: str) -> bool:
        """Return whether the pod's claim is terminating, so its data is lost when it stops."""
        claim = self.claim_of(pod)
        return claim is not None and is_deleting(claim)

    def claim_of(self, pod: str) -> JsonObject | None:
        return self.claims.get(names.claim(pod))

    def pod(self, name: str) -> PodView | None:
        return next((pod for pod in self.pods if pod.name == name), None)

    @property
    def quarantined(self) -> set[str]:
        """The pods whose nodes respond to the operator, but ignore their peers on purpose."""
        return {pod.name for pod in self.pods if pod.node is not None and pod.node.is_quarantined}

    def why_unresponsive(self, name: str) -> str | None:
        """Explain why a pod's node does not respond. Return None if it does."""
        pod = self.pod(name)
        if pod is None:
            return self.refused.get(name, "no pod yet")
        if pod.is_deleting:
            return "terminating"
        if pod.rejection is not None:
            return "rejects the operator's credentials"
        if pod.node is None:
            return pod.down_reason or f"does not respond on port {names.ADMIN_PORT}"
        return None

    def is_stuck(self, name: str) -> bool:
        """Return whether Kubernetes reports that the pod cannot be created or started."""
        pod = self.pod(name)
        return name in self.refused if pod is None else pod.node is None and pod.is_stuck

    def leader_view(self, cluster_id: str | None) -> NodeCluster | None:
        """Return the configuration of the leader with the highest term, or None without one."""
        views = [
            pod.config
            for pod in self.pods
            if pod.node is not None
            and pod.config is not None
            and pod.config.cluster_id == cluster_id
            and pod.config.leader == pod.node.member_id
        ]
        return max(views, key=lambda view: view.term, default=None)
