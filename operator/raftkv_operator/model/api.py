"""The custom resource as Python types: the source of the CRD's schema, defaults and rules.

`model.crd` turns these types into the CustomResourceDefinition; a test keeps the chart's
copy equal. Everyone else gets a `Cluster` from `parse_cluster`. No I/O.

A CEL rule belongs to the class whose object it judges, and says its reason to a person.
"""

import re
from enum import StrEnum
from typing import Annotated, ClassVar, NamedTuple

import msgspec
from msgspec import Meta, Struct, field

from raftkv_operator.model.errors import InvalidSpecError
from raftkv_operator.model.objects import JsonObject, is_deleting


class Rule(NamedTuple):
    """A CEL rule of the CRD."""

    rule: str
    message: str


QUANTITY_PATTERN = r"^[0-9]+(\.[0-9]+)?([KMGTPE]i|[mkMGTPE])?$"
DURATION_PATTERN = r"^([0-9]+h)?([0-9]+m)?([0-9]+s)?$"

Size = Annotated[str, Meta(pattern=QUANTITY_PATTERN, max_length=32)]
Quantity = int | str  # as in Kubernetes: `cpu: 1` and `cpu: 100m`


class _Value(Struct, frozen=True, kw_only=True, rename="camel"):
    """Shape shared by the types below: immutable, camelCase in JSON."""

    rules: ClassVar[tuple[Rule, ...]] = ()


# ---- spec -----------------------------------------------------------------------------------


class Retention(StrEnum):
    """What becomes of a volume claim that is no longer used."""

    RETAIN = "Retain"
    DELETE = "Delete"


def _judged_by(*rules: Rule) -> dict[str, object]:
    """The schema's part with which a field is judged by itself."""
    return {"x-kubernetes-validations": [rule._asdict() for rule in rules]}


class StorageSpec(_Value, frozen=True, kw_only=True):
    """Where the nodes keep their data, and how much of it."""

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            # At the worst moment there are store, log, and a snapshot beside the one it replaces.
            "!has(self.quota) || !isQuantity(self.quota) || quantity(self.size).compareTo("
            "quantity('200Mi').add(quantity(self.quota)).add(quantity(self.quota))"
            ".add(quantity(self.quota)).add(quantity(self.quota))) >= 0",
            "storage.quota is too large for storage.size: a volume needs room for four times the "
            "quota and 200Mi, or it runs full",
        ),
    )

    size: Annotated[Size, Meta(description="Size of each node's volume. May only grow.")] = "1Gi"
    storage_class_name: Annotated[
        str | None, Meta(description="Storage class; left out: the default one. Immutable.")
    ] = None
    when_scaled: Annotated[
        Retention, Meta(description="The claim of a member that was scaled away.")
    ] = Retention.RETAIN
    when_deleted: Annotated[
        Retention, Meta(description="All claims, when this object is deleted.")
    ] = Retention.RETAIN
    quota: Annotated[
        Annotated[
            str,
            Meta(
                max_length=32,
                extra_json_schema=_judged_by(
                    Rule(
                        f"self.matches(r'{QUANTITY_PATTERN}') && quantity(self).compareTo("
                        "quantity('1Mi')) >= 0 && quantity(self).compareTo(quantity('32Gi')) <= 0",
                        "must be a size from 1Mi to 32Gi, such as 4Gi",
                    )
                ),
            ),
        ]
        | None,
        Meta(
            description="Quota of the store: beyond this size of keys and values, only what makes "
            "room is accepted. Left out: what the volume bears, 2Gi at most. A change restarts the "
            "pods one by one."
        ),
    ] = None
    history_retention: Annotated[
        Annotated[
            str,
            Meta(
                max_length=32,
                extra_json_schema=_judged_by(
                    Rule(
                        f"self.matches(r'{DURATION_PATTERN}') && size(self) > 1 && "
                        "duration(self) >= duration('1s') && duration(self) <= duration('168h')",
                        "must be a time from 1s to 168h, such as 10m or 1h30m",
                    )
                ),
            ),
        ]
        | None,
        Meta(
            description="How long the history is kept: replaced and removed values can be read and "
            "watched for this time, such as 10m, which is the default. A change restarts the pods "
            "one by one."
        ),
    ] = None


class ResourcesSpec(_Value, frozen=True, kw_only=True):
    """Resources of each node's container. No CPU limit by default: throttling costs elections."""

    requests: dict[str, Quantity] = field(
        default_factory=lambda: {"cpu": "100m", "memory": "128Mi"}
    )
    limits: dict[str, Quantity] = field(default_factory=dict)


class RaftSpec(_Value, frozen=True, kw_only=True):
    """Timing of the consensus."""

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            "self.electionTimeoutMs >= 3 * self.heartbeatIntervalMs",
            "raft.electionTimeoutMs must be at least 3 times raft.heartbeatIntervalMs: "
            "with less, a single late heartbeat starts an election",
        ),
    )

    heartbeat_interval_ms: Annotated[
        int, Meta(ge=10, le=10_000, description="Between a leader's heartbeats.")
    ] = 80
    election_timeout_ms: Annotated[
        int, Meta(ge=50, le=60_000, description="Silence after which a follower campaigns.")
    ] = 300
    snapshot_min_bytes: Annotated[
        Size, Meta(description="A node makes a snapshot when its log has grown by so much.")
    ] = "64Mi"


class ServiceType(StrEnum):
    """How the client Service is reached."""

    CLUSTER_IP = "ClusterIP"
    NODE_PORT = "NodePort"
    LOAD_BALANCER = "LoadBalancer"


class ServiceSpec(_Value, frozen=True, kw_only=True):
    """The client Service."""

    type: ServiceType = ServiceType.CLUSTER_IP
    annotations: dict[str, str] = field(default_factory=dict)


class PodTemplateSpec(_Value, frozen=True, kw_only=True):
    """Additions to the pods. Affinity and spread constraints replace the defaults."""

    labels: dict[str, str] = field(default_factory=dict)
    annotations: dict[str, str] = field(default_factory=dict)
    affinity: JsonObject = field(default_factory=dict)
    node_selector: dict[str, str] = field(default_factory=dict)
    tolerations: list[JsonObject] = field(default_factory=list)
    topology_spread_constraints: list[JsonObject] = field(default_factory=list)
    priority_class_name: str = ""


class PodDisruptionBudgetSpec(_Value, frozen=True, kw_only=True):
    """Whether evictions are limited to what the quorum can spare."""

    enabled: bool = True


class NodeFailureSpec(_Value, frozen=True, kw_only=True):
    """What to do about a pod that is lost with its machine."""

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            # A null that the user wrote is there; `dyn` lets the type checker compare with it.
            "!has(self.replaceAfter) || dyn(self.replaceAfter) == null || "
            "duration(self.replaceAfter) >= duration('10s')",
            "nodeFailure.replaceAfter must be at least 10s: a machine that is only slow to answer "
            "keeps its member",
        ),
    )

    replace_after: Annotated[
        Annotated[str, Meta(pattern=DURATION_PATTERN, min_length=2, max_length=32)] | None,
        Meta(description="Replace the member after this time, such as 10m; null only reports."),
    ] = None
    max_per_hour: Annotated[int, Meta(ge=1, le=60)] = 1


def duration_seconds(text: str) -> float:
    """The seconds in a duration such as ``1h30m``, which fits `DURATION_PATTERN`."""
    units = {"h": 3600, "m": 60, "s": 1}
    return float(
        sum(int(number) * units[unit] for number, unit in re.findall(r"(\d+)([hms])", text))
    )


class NetworkPolicySpec(_Value, frozen=True, kw_only=True):
    """Who may connect. Empty lists allow everyone; peers and admin calls are always limited."""

    enabled: bool = True
    client_from: Annotated[
        list[JsonObject], Meta(description="NetworkPolicyPeers allowed to port 7400.")
    ] = field(default_factory=list)
    metrics_from: Annotated[
        list[JsonObject], Meta(description="NetworkPolicyPeers allowed to port 7402.")
    ] = field(default_factory=list)


class ImagePullPolicy(StrEnum):
    """As in a container."""

    ALWAYS = "Always"
    IF_NOT_PRESENT = "IfNotPresent"
    NEVER = "Never"


class LocalObjectReference(_Value, frozen=True, kw_only=True):
    """A Secret in the same namespace."""

    name: str


_STORE_URL = Annotated[
    str,
    Meta(
        max_length=1024,
        extra_json_schema=_judged_by(
            Rule(
                "self.matches('^(s3|gs|az|pvc)://[^/]+(/.*)?$')",
                "must be s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER or "
                "pvc://CLAIM/FOLDER",
            )
        ),
    ),
]


class StoreAccess(_Value, frozen=True, kw_only=True):
    """Who may use the store of backups."""

    secret_name: Annotated[
        str | None,
        Meta(
            description="A Secret with the credentials of the store. Its keys become environment "
            "variables, such as AWS_ACCESS_KEY_ID, and files in /etc/raftkv/backup."
        ),
    ] = None
    service_account_name: Annotated[
        str | None, Meta(description="Instead of a Secret: who the cloud takes the pods for.")
    ] = None


class BackupSpec(StoreAccess, frozen=True, kw_only=True):
    """Copies of the whole store. Each is restored for a try before it counts."""

    to: Annotated[
        _STORE_URL,
        Meta(
            description="s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER, or "
            "pvc://CLAIM/FOLDER for a volume claim of this namespace."
        ),
    ]
    schedule: Annotated[
        Annotated[
            str,
            Meta(
                max_length=100,
                extra_json_schema=_judged_by(
                    Rule(
                        r"self.matches('^(@[a-z]+( [0-9hms]+)?|\\S+( +\\S+){4})$')",
                        "must be a schedule as of a CronJob, such as '17 3 * * *'",
                    )
                ),
            ),
        ]
        | None,
        Meta(description="As in a CronJob, in UTC. Left out: daily, soon after three."),
    ] = None
    keep: Annotated[
        int, Meta(ge=1, le=10_000, description="How many verified backups are kept.")
    ] = 14
    continuous: Annotated[
        bool,
        Meta(
            description="Keep every change between two backups, too, so that any moment can be "
            "restored. That takes a pod that runs all the time."
        ),
    ] = False


class RestoreSpec(StoreAccess, frozen=True, kw_only=True):
    """Read only when the cluster is founded; may stay for ever. Data that is found wins."""

    source: Annotated[
        _STORE_URL,
        Meta(
            description="Where the backups of a cluster are, of which the newest verified one is "
            "taken, such as s3://BUCKET/FOLDER/NAMESPACE/NAME; or the URL of one of them."
        ),
    ] = field(name="from")
    before: Annotated[
        str | None,
        Meta(
            description="Restore the state of this moment. Left out: the newest.",
            extra_json_schema={"format": "date-time"},
        ),
    ] = None


class MonitoringSpec(_Value, frozen=True, kw_only=True):
    """Objects for the Prometheus operator."""

    pod_monitor: bool = False


class TlsMode(StrEnum):
    """Whether members and the operator speak TLS, and whether clients must."""

    OPTIONAL = "Optional"
    REQUIRED = "Required"
    DISABLED = "Disabled"


class TlsSpec(_Value, frozen=True, kw_only=True):
    """Encryption. The operator makes the authority, and the nodes renew their certificates."""

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            "has(self.mode) || !(has(self.secretName) || has(self.rotateAt))",
            "tls.secretName and tls.rotateAt need tls.mode: set it to Optional or Required",
        ),
    )

    mode: Annotated[
        TlsMode | None,
        Meta(
            description="Optional: members speak TLS, clients may. Required: clients must as well. "
            "Disabled: plain HTTP. Left out: Optional for a new cluster, and as it is for one that "
            "runs. A change of a running cluster restarts the pods one by one."
        ),
    ] = None
    secret_name: Annotated[
        str,
        Meta(
            description="A Secret with tls.crt and tls.key, for clients that come by other names "
            "than those of the Services.",
            pattern=r"^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$",
            max_length=253,
        ),
    ] = ""
    rotate_at: Annotated[
        str,
        Meta(
            description="A new value makes a new authority, while the cluster serves.",
            extra_json_schema={"format": "date-time"},
        ),
    ] = ""


class Role(StrEnum):
    """What a grant allows; each role includes those before it."""

    READ = "read"
    WRITE = "write"
    ADMIN = "admin"


class Grant(_Value, frozen=True, kw_only=True):
    """What one ServiceAccount, or the holder of one token, may do."""

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            "has(self.serviceAccount) != has(self.tokenSHA256)",
            "each grant in access needs either serviceAccount or tokenSHA256",
        ),
        Rule(
            "self.role != 'admin' || !has(self.prefix) || size(self.prefix) == 0",
            "the role admin is for the whole cluster: leave out its prefix",
        ),
    )

    service_account: Annotated[
        str,
        Meta(
            description="Its name, or namespace/name.",
            pattern=r"^([a-z0-9]([-a-z0-9]*[a-z0-9])?/)?[a-z0-9]([-.a-z0-9]*[a-z0-9])?$",
            max_length=317,
        ),
    ] = ""
    token_sha256: Annotated[
        str,
        Meta(
            description='Of a token made elsewhere: printf %s "$TOKEN" | sha256sum.',
            pattern=r"^[0-9a-fA-F]{64}$",
            max_length=64,
        ),
    ] = field(default="", name="tokenSHA256")
    role: Role
    prefix: Annotated[
        str, Meta(description="Only keys that begin with this. Left out: all.", max_length=1024)
    ] = ""


class Audit(StrEnum):
    """What the nodes' audit log tells beside refusals."""

    CHANGES = "Changes"
    WRITES = "Writes"


class Spec(_Value, frozen=True, kw_only=True):
    """What the user wants."""

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            "!has(self.access) || dyn(self.access) == null || "
            "(has(self.tls) && has(self.tls.mode) && self.tls.mode != 'Disabled')",
            "access needs tls.mode Optional or Required: without TLS others can read the tokens",
        ),
    )

    replicas: Annotated[
        int,
        Meta(
            description="Voters, 0 to 9. 0 stops the pods and keeps the data.",
            extra_json_schema=_judged_by(
                Rule(
                    "self >= 0 && self <= 9",
                    "replicas must be between 0 (hibernate) and 9: more voters make every write "
                    "slower and protect no better",
                )
            ),
        ),
    ] = 3
    image: Annotated[str, Meta(min_length=1, max_length=512, description="The image of the nodes.")]
    storage: StorageSpec = StorageSpec()
    resources: ResourcesSpec = field(default_factory=ResourcesSpec)
    raft: RaftSpec = RaftSpec()
    service: ServiceSpec = field(default_factory=ServiceSpec)
    pod_template: PodTemplateSpec = field(default_factory=PodTemplateSpec)
    restart_at: Annotated[
        str | None,
        Meta(
            description="A new value is a rolling restart.",
            extra_json_schema={"format": "date-time"},
        ),
    ] = None
    pod_disruption_budget: PodDisruptionBudgetSpec = PodDisruptionBudgetSpec()
    node_failure: NodeFailureSpec = NodeFailureSpec()
    network_policy: NetworkPolicySpec = field(default_factory=NetworkPolicySpec)
    image_pull_policy: Annotated[
        ImagePullPolicy | None,
        Meta(description="Left out: Always for the tag latest, else IfNotPresent."),
    ] = None
    image_pull_secrets: list[LocalObjectReference] = field(default_factory=list)
    monitoring: MonitoringSpec = MonitoringSpec()
    backup: BackupSpec | None = None
    restore: RestoreSpec | None = None
    accept_loss: Annotated[
        Annotated[str, Meta(max_length=100)] | None,
        Meta(
            description="After a majority was lost for good: what status.recovery says, to go on "
            "with what is left. Does nothing later."
        ),
    ] = None
    tls: TlsSpec = TlsSpec()
    access: Annotated[
        Annotated[list[Grant], Meta(max_length=256)] | None,
        Meta(
            description="Who may do what; everyone then needs a token. Left out: whom the network "
            "policy lets in may do everything."
        ),
    ] = None
    audit: Annotated[
        Audit | None,
        Meta(
            description="What the nodes log beside refused requests. Changes: who changes or "
            "copies the cluster, which is the default. Writes: who writes keys, too. A change "
            "restarts the pods one by one."
        ),
    ] = None
    paused: Annotated[bool, Meta(description="Observe and report, change nothing.")] = False


# ---- status ---------------------------------------------------------------------------------


class _StatusValue(_Value, frozen=True, kw_only=True, omit_defaults=True):
    """A part of the status: absent rather than null."""


class BootstrapMember(_StatusValue, frozen=True, kw_only=True):
    """One of the first members: a pod and the id that its volume had at that time."""

    pod: str
    member_id: str = field(name="memberID")


class ReplacementRecord(_StatusValue, frozen=True, kw_only=True):
    """A member that was given up, and what its pod and claim were then."""

    pod: str
    member_id: str = field(name="memberID")
    pod_uid: str | None = field(default=None, name="podUID")
    claim_uid: str | None = field(default=None, name="claimUID")
    at: Annotated[str, Meta(extra_json_schema={"format": "date-time"})]


class BootstrapRecord(_StatusValue, frozen=True, kw_only=True):
    """Written before the bootstrap call, so that a repeated call is the same call."""

    cluster_id: str = field(name="clusterID")
    members: tuple[BootstrapMember, ...]
    adopted: Annotated[bool, Meta(description="True when the nodes already were this cluster.")] = (
        False
    )
    restored: Annotated[bool, Meta(description="True when the first member gets a backup.")] = False
    recovered_from: Annotated[
        str | None,
        Meta(description="The cluster that lost its majority, and of which this is a survivor."),
    ] = None
    given_up: Annotated[
        tuple[ReplacementRecord, ...], Meta(description="The other members of that cluster.")
    ] = ()


class AuthorityRecord(_StatusValue, frozen=True, kw_only=True):
    """An authority that clients trust. Its key is in the Secret, which only the nodes read."""

    secret: str
    certificate: str
    at: Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
    retired_at: Annotated[
        str | None,
        Meta(
            description="Since when members trust it no more.",
            extra_json_schema={"format": "date-time"},
        ),
    ] = None


class TlsStatus(_StatusValue, frozen=True, kw_only=True):
    """Where encryption stands."""

    mode: TlsMode
    step: Annotated[
        int,
        Meta(
            description="What members are told: 0 plain, 1 take both and connect plain, 2 take "
            "both and connect by TLS, 3 TLS alone."
        ),
    ]
    since: Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
    secret: Annotated[
        str | None, Meta(description="Of the authority that certificates are made from.")
    ] = None
    authorities: tuple[AuthorityRecord, ...] = ()
    rotated_at: Annotated[str | None, Meta(description="The last tls.rotateAt that was heard.")] = (
        None
    )
    plain_clients: Annotated[
        int | None,
        Meta(
            description="Clients without TLS in the last 10 minutes, rounded up to 0, 1, 10, 100 "
            "and so on."
        ),
    ] = None


class MemberRole(StrEnum):
    """What a member does; Unknown while no leader tells."""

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
    """A change that takes several steps."""

    type: str
    step: str
    target: str | None = None
    started_at: Annotated[str, Meta(extra_json_schema={"format": "date-time"})]


class VerifiedBackup(_StatusValue, frozen=True, kw_only=True):
    """A backup that was restored for a try."""

    at: Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
    url: str
    revision: int
    size_bytes: int


class BackupFailure(_StatusValue, frozen=True, kw_only=True):
    """Why there is none."""

    at: Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
    message: str


class ArchiveGap(_StatusValue, frozen=True, kw_only=True):
    """Why changes between two backups are not kept now."""

    since: Annotated[
        str,
        Meta(
            description="Up to when the archive reaches.",
            extra_json_schema={"format": "date-time"},
        ),
    ]
    message: str


class BackupStatus(_StatusValue, frozen=True, kw_only=True):
    """What is known of backups."""

    last_verified: VerifiedBackup | None = None
    last_failure: BackupFailure | None = None
    archive_gap: ArchiveGap | None = None


class RecoveryStatus(_StatusValue, frozen=True, kw_only=True):
    """What could be had after a majority was lost."""

    source: Annotated[str, Meta(description="The pod that knows most.")] = field(name="from")
    lost: tuple[str, ...] = ()
    accept: Annotated[str, Meta(description="What to write into spec.acceptLoss.")]
    message: str


class ConditionType(StrEnum):
    """What is reported as conditions."""

    READY = "Ready"
    AVAILABLE = "Available"
    PROGRESSING = "Progressing"
    DEGRADED = "Degraded"
    QUORUM_AT_RISK = "QuorumAtRisk"
    STORAGE_RESIZE = "StorageResize"
    EVEN_VOTERS = "EvenVoters"
    ENCRYPTED = "Encrypted"
    PAUSED = "Paused"
    BACKED_UP = "BackedUp"


class ConditionStatus(StrEnum):
    """Kubernetes spells booleans as words."""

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


class Status(_StatusValue, frozen=True, kw_only=True):
    """What the operator saw last.

    What is read back to decide: `bootstrap`, `clusterID`, `hibernated`, `replacements` and `tls`,
    which are records; and while no leader tells, `members`. `operation` only says what was
    announced.
    """

    observed_generation: int | None = None
    cluster_id: str | None = field(default=None, name="clusterID")
    bootstrap: BootstrapRecord | None = None
    leader: str | None = None
    term: int | None = None
    replicas: int | None = None
    ready_replicas: int | None = None
    selector: str | None = None
    fault_tolerance: Annotated[
        int | None, Meta(description="Voters that may still be lost; absent while unknown.")
    ] = None
    storage_size: Annotated[
        Annotated[str, Meta(max_length=64)] | None,
        Meta(description="Of the largest volume as far as it was asked for; 0: there is none yet."),
    ] = None
    members: tuple[MemberStatus, ...] = ()
    hibernated: Annotated[
        tuple[BootstrapMember, ...],
        Meta(description="Whose pods are stopped; waking starts exactly those."),
    ] = ()
    replacements: Annotated[
        tuple[ReplacementRecord, ...],
        Meta(description="Members given up with their machines within the last hour."),
    ] = ()
    backup: BackupStatus | None = None
    recovery: RecoveryStatus | None = None
    tls: TlsStatus | None = None
    operation: OperationStatus | None = None
    plan: Annotated[tuple[str, ...], Meta(description="What the operator does next.")] = ()
    blocked_by: Annotated[str | None, Meta(description="What the plan waits for.")] = None
    conditions: tuple[Condition, ...] = ()

    def condition(self, kind: ConditionType) -> Condition | None:
        """The condition of this type, if reported."""
        return next((item for item in self.conditions if item.type == kind), None)


# ---- the object -----------------------------------------------------------------------------

# The API server judges these on the whole object, where metadata.name can be seen.
ROOT_RULES = (
    Rule(
        "self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$') && "
        "size(self.metadata.name) <= 40",
        "the name must be a DNS label of at most 40 characters that starts with a letter: pods, "
        "services and labels are named after it",
    ),
    Rule(
        "!self.metadata.name.endsWith('-peers')",
        "the name must not end in '-peers': another cluster's headless service may be named so",
    ),
    Rule(
        "!has(oldSelf.status) || !has(oldSelf.status.clusterID) || (has(self.status) && "
        "has(self.status.clusterID) && (self.status.clusterID == oldSelf.status.clusterID || "
        "(has(self.status.bootstrap) && has(self.status.bootstrap.recoveredFrom) && "
        "self.status.bootstrap.recoveredFrom == oldSelf.status.clusterID)))",
        "status.clusterID cannot be changed once it is set",
    ),
    # What no volume has yet may be corrected: a mistyped size or class, a growth that was refused.
    Rule(
        "quantity(self.spec.storage.size).compareTo(quantity(oldSelf.spec.storage.size)) >= 0 || "
        "(has(oldSelf.status) && has(oldSelf.status.storageSize) && "
        "quantity(self.spec.storage.size).compareTo(quantity(oldSelf.status.storageSize)) >= 0)",
        "storage.size may only grow: a volume cannot be made smaller",
    ),
    Rule(
        "(has(oldSelf.status) && has(oldSelf.status.storageSize) && "
        "oldSelf.status.storageSize == '0') || "
        "(has(self.spec.storage.storageClassName) == has(oldSelf.spec.storage.storageClassName) && "
        "(!has(self.spec.storage.storageClassName) || "
        "self.spec.storage.storageClassName == oldSelf.spec.storage.storageClassName))",
        "storage.storageClassName cannot be changed: existing volumes stay where they are",
    ),
)


class Cluster(Struct, frozen=True, kw_only=True):
    """A RaftKVCluster as read: the identity, the wish and the last report."""

    name: str
    namespace: str
    uid: str
    generation: int
    is_deleting: bool
    spec: Spec
    status: Status

    @property
    def tls_mode(self) -> TlsMode:
        """What the spec says, else how the cluster is; a new one takes both.

        One that was founded without a record of TLS goes on without, until somebody asks.
        """
        if self.spec.tls.mode is not None:
            return self.spec.tls.mode
        if self.status.tls is not None:
            return self.status.tls.mode
        return TlsMode.OPTIONAL if self.status.bootstrap is None else TlsMode.DISABLED

    @property
    def tls(self) -> TlsStatus | None:
        """What the pods are given for TLS; None: nothing, and their template is as ever."""
        recorded = self.status.tls
        return None if recorded is None or recorded.secret is None else recorded

    @property
    def speaks_tls(self) -> bool:
        """Whether every member takes TLS: then all may rely on it, and clients be held to it."""
        return self.tls is not None and self.tls.step > 1


def parse_cluster(body: JsonObject) -> Cluster:
    """The cluster in ``body``.

    Raises:
        InvalidSpecError: the spec does not fit the types. The API server refuses such objects, so
            this means an older or hand-edited CRD.
    """
    metadata = body["metadata"]
    try:
        spec = msgspec.convert(body.get("spec") or {}, Spec)
    except msgspec.ValidationError as error:
        raise InvalidSpecError(f"spec does not fit this operator: {error}") from error
    return Cluster(
        name=metadata["name"],
        namespace=metadata["namespace"],
        uid=metadata["uid"],
        generation=metadata.get("generation", 0),
        is_deleting=is_deleting(body),
        spec=spec,
        status=parse_status(body),
    )


def parse_status(body: JsonObject) -> Status:
    """The status in ``body``; an empty one when there is none.

    Raises:
        InvalidSpecError: someone wrote a status that does not fit the types.
    """
    try:
        return msgspec.convert(body.get("status") or {}, Status)
    except msgspec.ValidationError as error:
        raise InvalidSpecError(f"status does not fit this operator: {error}") from error


def to_json(value: Struct) -> JsonObject:
    """The JSON form of any value of this module, such that it equals what is read back."""
    # Not `to_builtins`: it keeps tuples, which equal no list of the API server's answer.
    return msgspec.json.decode(msgspec.json.encode(value), type=JsonObject)
