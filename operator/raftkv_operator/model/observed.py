"""What one pass saw: Kubernetes objects, pods, and what the nodes said of themselves.

Filled by `raftkv_operator.controller.observe`, read by the planner and the status. Values only.
"""

from collections.abc import Mapping

from msgspec import Struct

from raftkv_operator.model import names
from raftkv_operator.model.objects import JsonObject, ObjectKey, is_deleting

UNINITIALISED = "uninitialised"
RUNNING = "running"
DRAINING = "draining"
# What a node calls itself until it has read its volume: it does not know yet who it is.
UNKNOWN_ID = "0" * 16


class NodeTls(Struct, frozen=True, kw_only=True):
    """What a node says of its encryption."""

    step: int  # as in `api.TlsStatus`
    authorities: tuple[str, ...] = ()  # SHA-256 of the certificates that it trusts peers by
    issued_by: str = ""  # the same of the authority of its own certificate
    plain_links: int = 0  # to and from peers, now
    plain_clients: int = 0  # seen in the last 10 minutes


class NodeStatus(Struct, frozen=True, kw_only=True):
    """A node's answer to ``GET /v1/status``, as far as the operator reads it."""

    name: str
    member_id: str  # 16 hex digits, made together with the volume's content
    cluster_id: str | None  # None: not yet a member of any cluster
    state: str
    role: str
    term: int
    leader: str | None
    leader_name: str | None = None
    version: str = ""
    seconds_since_leader: float | None = None  # None: has not known one since it started
    uptime_seconds: float = 0.0
    removed: bool = False  # it was a member, and a committed configuration says that it left
    last_log_term: int = 0
    last_log_index: int = 0
    known_commit_index: int = 0  # what it heard is committed, in its own log or beyond
    revision: int = 0
    tls: NodeTls | None = None  # None: it was given no authority, or does not know what that is

    @property
    def leaderless_seconds(self) -> float:
        """For how long it has heard of no leader."""
        since = self.seconds_since_leader
        return self.uptime_seconds if since is None else since


class NodeMember(Struct, frozen=True, kw_only=True):
    """One member in a node's answer to ``GET /v1/cluster``."""

    id: str
    name: str
    role: str
    voter: bool
    peer_url: str = ""  # where the others reach it, and where alone they hear it
    healthy: bool | None = None  # None: that node cannot tell (only a leader can)
    lag_entries: int | None = None
    match_index: int | None = None  # 0: that leader has never heard from it
    last_contact_seconds: float | None = None


class NodeCluster(Struct, frozen=True, kw_only=True):
    """A node's answer to ``GET /v1/cluster``: the configuration it acts on."""

    cluster_id: str | None
    leader: str | None
    term: int
    config_index: int
    voters: tuple[str, ...]
    members: tuple[NodeMember, ...]
    voters_outgoing: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()  # ids that left, and that are never used again

    def is_healthy(self, member: NodeMember) -> bool:
        """Whether the leader hears from ``member``, which may be itself."""
        return bool(member.healthy) or member.id == self.leader


class PodView(Struct, frozen=True, kw_only=True):
    """One pod of the StatefulSet; pods of an earlier StatefulSet of that name are not seen."""

    name: str
    ordinal: int
    uid: str
    ip: str | None
    is_ready: bool
    is_deleting: bool
    template_hash: str | None
    restarted_at: str | None = None  # what `kubectl rollout restart` wrote, when it was made
    trouble: str | None  # why it does not run, in Kubernetes' words
    is_plain: bool = False  # it was asked by TLS, and answered without
    is_stuck: bool = False  # that is so for a while
    node: NodeStatus | None  # None: did not answer in this pass
    config: NodeCluster | None  # asked of the leader, or of every member while none is known
    lost_seconds: float = 0.0  # without its machine, by the API server; see `pod_status`
    # Whether the EndpointSlices of the client Service hold it as ready, and for how long so.
    is_routed: bool = False
    routing_seconds: float = 0.0

    @property
    def is_draining(self) -> bool:
        """Whether the node was taken out of service, by us or by a signal."""
        return self.node is not None and self.node.state == DRAINING


class TokenKeys(Struct, frozen=True, kw_only=True):
    """By what nodes check the tokens of ServiceAccounts, the operator's own among them."""

    issuer: str
    jwks: JsonObject
    operator: str  # the subject of the operator's token


class Applied(Struct, frozen=True):
    """What was applied last to an object, and what the API server and its webhooks made of it."""

    item: JsonObject
    made: JsonObject


class Observed(Struct, frozen=True, kw_only=True):
    """Everything one pass looked at, within the cluster's namespace."""

    objects: Mapping[ObjectKey, JsonObject]  # owned ones, and foreign ones that have their names
    pods: tuple[PodView, ...]  # by ordinal
    refused: Mapping[str, str] = {}  # pods that Kubernetes does not make, and why
    applied: Mapping[ObjectKey, Applied] = {}  # by this operator, since it started
    has_pod_monitors: bool = False  # whether the API server knows the kind
    assigns_users: bool = False  # whether the platform chooses the pods' users, as OpenShift does
    backup_pods: tuple[JsonObject, ...] = ()
    restore_pods: tuple[JsonObject, ...] = ()
    archive_pods: tuple[JsonObject, ...] = ()
    claims: Mapping[str, JsonObject] = {}  # volume claims with our labels, by name
    cluster_domain: str = "cluster.local"  # what the names of Services end with
    tokens: TokenKeys | None = None  # None: not known in this pass
    tokens_refused: str | None = None  # why the operator cannot show who it is, or nodes check it
    is_authority_lost: bool = False  # whether the Secret that pods mount is gone
    now_seconds: float = 0.0  # of the pass, since the epoch

    def get(self, kind: str, name: str) -> JsonObject | None:
        """The live object, or None when there is none."""
        return self.objects.get(ObjectKey(kind, name))

    def stateful_set(self, cluster: str) -> JsonObject | None:
        """The live StatefulSet of ``cluster``, or None."""
        return self.get("StatefulSet", names.stateful_set(cluster))

    def is_doomed(self, pod: str) -> bool:
        """Whether the claim of ``pod`` was deleted: it goes, with its data, when the pod stops."""
        claim = self.claims.get(names.claim(pod))
        return claim is not None and is_deleting(claim)

    def pod(self, name: str) -> PodView | None:
        """The pod of that name, or None."""
        return next((pod for pod in self.pods if pod.name == name), None)

    def why_silent(self, name: str) -> str | None:
        """Why the node in the pod ``name`` does not answer, for people; None when it does."""
        pod = self.pod(name)
        if pod is None:
            return self.refused.get(name, "no pod yet")
        if pod.is_deleting:
            return "terminating"
        if pod.is_plain:
            return "answers without TLS: its image is too old for spec.tls"
        if pod.node is None:
            return pod.trouble or f"does not answer on port {names.ADMIN_PORT}"
        return None

    def is_stuck(self, name: str) -> bool:
        """Whether Kubernetes says why the pod ``name`` is not made or does not run."""
        pod = self.pod(name)
        return name in self.refused if pod is None else pod.node is None and pod.is_stuck

    def leader_view(self, cluster_id: str | None) -> NodeCluster | None:
        """The configuration as told by the leader of the highest term, or None without a leader.

        Without a leader the membership is unknown, not empty.
        """
        views = [
            pod.config
            for pod in self.pods
            if pod.node is not None
            and pod.config is not None
            and pod.config.cluster_id == cluster_id
            and pod.config.leader == pod.node.member_id
        ]
        return max(views, key=lambda view: view.term, default=None)
