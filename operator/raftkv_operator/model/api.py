"""The custom resource as Python types, from which `crd.py` generates the CRD.

Class docstrings and field descriptions appear in `kubectl explain`. Each CEL rule belongs to the
class that it validates.
"""

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated, ClassVar, NamedTuple

import msgspec
from msgspec import Meta, Struct, field

from raftkv_operator.model.errors import InvalidSpecError
from raftkv_operator.model.objects import JsonObject, is_deleting


class Rule(NamedTuple):
    """A CEL validation rule and its error message."""

    rule: str
    message: str


QUANTITY_PATTERN = r"^[0-9]+(\.[0-9]+)?([KMGTPE]i|[mkMGTPE])?$"
DURATION_PATTERN = r"^([0-9]+h)?([0-9]+m)?([0-9]+s)?$"

Size = Annotated[str, Meta(pattern=QUANTITY_PATTERN, max_length=32)]
Quantity = int | str  # as in Kubernetes: `cpu: 1` and `cpu: 100m`


class _Value(Struct, frozen=True, kw_only=True, rename="camel"):
    """Base class of the API types: immutable, camelCase in JSON."""

    rules: ClassVar[tuple[Rule, ...]] = ()


# ---- spec -----------------------------------------------------------------------------------


class Retention(StrEnum):
    """Whether a volume claim is deleted when it is no longer used."""

    RETAIN = "Retain"
    DELETE = "Delete"


def _validated_by(*rules: Rule) -> dict[str, object]:
    """Return the schema extension that validates a single field."""
    return {"x-kubernetes-validations": [rule._asdict() for rule in rules]}


class StorageSpec(_Value, frozen=True, kw_only=True):
    """Persistent storage of the nodes."""

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            # Peak usage is the store, the log, and both the old and the new snapshot.
            "!has(self.quota) || !isQuantity(self.quota) || quantity(self.size).compareTo("
            "quantity('200Mi').add(quantity(self.quota)).add(quantity(self.quota))"
            ".add(quantity(self.quota)).add(quantity(self.quota))) >= 0",
            "storage.quota is too large for storage.size: the volume must hold four times the "
            "quota plus 200Mi",
        ),
    )

    size: Annotated[Size, Meta(description="Size of each node's volume. May only grow.")] = "1Gi"
    storage_class_name: Annotated[
        str | None, Meta(description="Storage class. Uses the default class if unset. Immutable.")
    ] = None
    when_scaled: Annotated[
        Retention, Meta(description="Whether to keep a member's claim after a scale-down.")
    ] = Retention.RETAIN
    when_deleted: Annotated[
        Retention, Meta(description="Whether to keep the claims when the cluster is deleted.")
    ] = Retention.RETAIN
    quota: Annotated[
        Annotated[
            str,
            Meta(
                max_length=32,
                extra_json_schema=_validated_by(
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
            description="Maximum size of the store. Above it, only writes that free space are "
            "accepted. Defaults to what fits on the volume, at most 2Gi. Changing it triggers a "
            "rolling restart."
        ),
    ] = None
    history_retention: Annotated[
        Annotated[
            str,
            Meta(
                max_length=32,
                extra_json_schema=_validated_by(
                    Rule(
                        f"self.matches(r'{DURATION_PATTERN}') && size(self) > 1 && "
                        "duration(self) >= duration('1s') && duration(self) <= duration('168h')",
                        "must be a duration from 1s to 168h, such as 10m or 1h30m",
                    )
                ),
            ),
        ]
        | None,
        Meta(
            description="How long overwritten and deleted values can still be read and watched. "
            "Defaults to 10m. Changing it triggers a rolling restart."
        ),
    ] = None


class ResourcesSpec(_Value, frozen=True, kw_only=True):
    """Container resources. There is no default CPU limit, because throttling causes elections."""

    requests: dict[str, Quantity] = field(
        default_factory=lambda: {"cpu": "100m", "memory": "128Mi"}
    )
    limits: dict[str, Quantity] = field(default_factory=dict)


class RaftSpec(_Value, frozen=True, kw_only=True):
    """Raft timing and snapshot settings."""

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            "self.electionTimeoutMs >= 3 * self.heartbeatIntervalMs",
            "raft.electionTimeoutMs must be at least 3 times raft.heartbeatIntervalMs: "
            "otherwise a single late heartbeat starts an election",
        ),
    )

    heartbeat_interval_ms: Annotated[
        int, Meta(ge=10, le=10_000, description="Interval between the leader's heartbeats.")
    ] = 80
    election_timeout_ms: Annotated[
        int, Meta(ge=50, le=60_000, description="Time without a heartbeat before an election.")
    ] = 300
    snapshot_min_bytes: Annotated[
        Size, Meta(description="Log growth that triggers a snapshot.")
    ] = "64Mi"


class ServiceType(StrEnum):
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


class InheritedMetadata(_Value, frozen=True, kw_only=True):
    """Added to every object, pod and claim of the cluster. A change triggers a rolling restart."""

    labels: dict[str, str] = field(default_factory=dict)
    annotations: dict[str, str] = field(default_factory=dict)


class LogLevel(StrEnum):
    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


class LogFormat(StrEnum):
    TEXT = "text"
    JSON = "json"


class NodeSettings(_Value, frozen=True, kw_only=True):
    """Sets the `raftkv node` flags of the same names. A change triggers a rolling restart."""

    max_value_bytes: Annotated[
        Quantity | None,
        Meta(
            description="The largest value that is accepted, such as 4Mi.",
            extra_json_schema={
                "maxLength": 32,
                **_validated_by(
                    Rule(
                        "type(self) == int ? self >= 1 && self <= 16777216 : "
                        f"self.matches(r'{QUANTITY_PATTERN}') && "
                        "quantity(self).compareTo(quantity('1')) >= 0 && "
                        "quantity(self).compareTo(quantity('16Mi')) <= 0",
                        "must be a size from 1 to 16Mi",
                    )
                ),
            },
        ),
    ] = None
    max_txn_ops: Annotated[int, Meta(ge=1, le=10_000)] | None = None
    max_watchers: Annotated[int, Meta(ge=0, le=1_000_000)] | None = None
    log_level: LogLevel | None = None
    log_format: LogFormat | None = None


class PodDisruptionBudgetSpec(_Value, frozen=True, kw_only=True):
    """Limits evictions so that the cluster keeps its quorum."""

    enabled: bool = True


class NodeFailureSpec(_Value, frozen=True, kw_only=True):
    """How to handle a pod whose machine has failed."""

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            # `has` is true for an explicit null; `dyn` allows the comparison with null.
            "!has(self.replaceAfter) || dyn(self.replaceAfter) == null || "
            "duration(self.replaceAfter) >= duration('10s')",
            "nodeFailure.replaceAfter must be at least 10s, so that a slow machine is not replaced",
        ),
    )

    replace_after: Annotated[
        Annotated[str, Meta(pattern=DURATION_PATTERN, min_length=2, max_length=32)] | None,
        Meta(description="Replace the member after this duration, such as 10m. Never if unset."),
    ] = None
    max_per_hour: Annotated[int, Meta(ge=1, le=60)] = 1


def duration_seconds(text: str) -> float:
    """Convert a duration that matches `DURATION_PATTERN`, such as ``1h30m``, to seconds."""
    units = {"h": 3600, "m": 60, "s": 1}
    return float(
        sum(int(number) * units[unit] for number, unit in re.findall(r"(\d+)([hms])", text))
    )


class NetworkPolicySpec(_Value, frozen=True, kw_only=True):
    """Ingress rules. An empty list allows all sources. Peer and admin ports are always limited."""

    enabled: bool = True
    client_from: Annotated[
        list[JsonObject], Meta(description="NetworkPolicyPeers allowed to reach port 7400.")
    ] = field(default_factory=list)
    metrics_from: Annotated[
        list[JsonObject], Meta(description="NetworkPolicyPeers allowed to reach port 7402.")
    ] = field(default_factory=list)


class ImagePullPolicy(StrEnum):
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
        extra_json_schema=_validated_by(
            Rule(
                "self.matches('^(s3|gs|az|pvc)://[^/]+(/.*)?$')",
                "must be s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER or "
                "pvc://CLAIM/FOLDER",
            )
        ),
    ),
]


class StoreAccess(_Value, frozen=True, kw_only=True):
    """Settings of the pods that use the backup storage."""

    secret_name: Annotated[
        str | None,
        Meta(
            description="A Secret with storage credentials. Its keys are exposed as environment "
            "variables, such as AWS_ACCESS_KEY_ID, and as files in /etc/raftkv/backup."
        ),
    ] = None
    service_account_name: Annotated[
        str | None, Meta(description="ServiceAccount of the pods, for workload identity.")
    ] = None
    resources: Annotated[ResourcesSpec, Meta(description="Resources of these pods.")] = field(
        default_factory=ResourcesSpec
    )
    pod_template: Annotated[
        PodTemplateSpec,
        Meta(
            description="Additions to these pods. They also get the labels, annotations, "
            "nodeSelector and tolerations of spec.podTemplate, unless overridden here."
        ),
    ] = field(default_factory=PodTemplateSpec)


class BackupSpec(StoreAccess, frozen=True, kw_only=True):
    """Scheduled backups. Each backup is verified by a test restore."""

    to: Annotated[
        _STORE_URL,
        Meta(
            description="s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER, or "
            "pvc://CLAIM/FOLDER for a volume claim in this namespace."
        ),
    ]
    schedule: Annotated[
        Annotated[
            str,
            Meta(
                max_length=100,
                extra_json_schema=_validated_by(
                    Rule(
                        r"self.matches('^(@[a-z]+( [0-9hms]+)?|\\S+( +\\S+){4})$')",
                        "must be a cron schedule, such as '17 3 * * *'",
                    )
                ),
            ),
        ]
        | None,
        Meta(description="Cron schedule in UTC. Defaults to daily between 03:00 and 04:00."),
    ] = None
    keep: Annotated[
        int, Meta(ge=1, le=10_000, description="Number of verified backups to keep.")
    ] = 14
    keep_for: Annotated[
        Annotated[str, Meta(pattern=r"^[1-9][0-9]{0,4}[hd]$")] | None,
        Meta(description="Also keep the backups needed to go back this far, such as 30d."),
    ] = None
    suspend: Annotated[
        bool, Meta(description="Stop scheduled backups. Continuous archiving is not affected.")
    ] = False
    scratch_size: Annotated[
        Size | None,
        Meta(description="Size of the volume for the test restore. Defaults to storage.size."),
    ] = None
    continuous: Annotated[
        bool,
        Meta(
            description="Archive every change continuously, for point-in-time recovery. Runs one "
            "additional pod."
        ),
    ] = False


class RestoreSpec(StoreAccess, frozen=True, kw_only=True):
    """The backup to bootstrap from. Ignored if the volumes already hold data."""

    source: Annotated[
        _STORE_URL,
        Meta(
            description="A cluster's backup folder, such as s3://BUCKET/FOLDER/NAMESPACE/NAME, to "
            "restore its latest verified backup; or the URL of one backup."
        ),
    ] = field(name="from")
    before: Annotated[
        str | None,
        Meta(
            description="The point in time to restore. Defaults to the latest state.",
            extra_json_schema={"format": "date-time"},
        ),
    ] = None
    optional: Annotated[
        bool, Meta(description="Start empty if the folder holds no backup, instead of failing.")
    ] = False
    discard_newer: Annotated[
        Annotated[str, Meta(pattern=r"^[0-9a-f]{8,32}$")] | None,
        Meta(
            description="Confirms a restore that discards newer backups. Set it to the cluster ID "
            "that the RestoreFailed message names. It does not apply to later backups."
        ),
    ] = None


class MonitoringSpec(_Value, frozen=True, kw_only=True):
    """Objects for the Prometheus operator."""

    pod_monitor: bool = False


class TlsMode(StrEnum):
    """Whether members and the operator use TLS, and whether clients must."""

    OPTIONAL = "Optional"
    REQUIRED = "Required"
    DISABLED = "Disabled"


class TlsSpec(_Value, frozen=True, kw_only=True):
    """TLS settings. The operator creates a CA, and the nodes renew their own certificates."""

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            "has(self.mode) || !(has(self.secretName) || has(self.rotateAt))",
            "tls.secretName and tls.rotateAt need tls.mode: set it to Optional or Required",
        ),
        Rule(
            "has(self.mode) || !has(self.clientCA)",
            "tls.clientCA needs tls.mode: set it to Optional or Required",
        ),
        Rule(
            "has(self.secretName) || !has(self.secretForServices) || !self.secretForServices",
            "tls.secretForServices needs tls.secretName",
        ),
    )

    mode: Annotated[
        TlsMode | None,
        Meta(
            description="Optional: members use TLS and clients may. Required: clients must use "
            "TLS. Disabled: plain HTTP. If unset, a new cluster uses Optional and an existing one "
            "is unchanged. Enabling or disabling TLS triggers a rolling restart."
        ),
    ] = None
    secret_name: Annotated[
        str,
        Meta(
            description="A Secret with tls.crt and tls.key, served to clients that connect by a "
            "name other than those of the Services.",
            pattern=r"^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$",
            max_length=253,
        ),
    ] = ""
    secret_for_services: Annotated[
        bool | None,
        Meta(description="Serve the certificate of secretName for the client Service's names too."),
    ] = None
    client_ca: Annotated[
        str,
        Meta(
            description="The CA certificates, in PEM format, that verify client certificates.",
            pattern="-----BEGIN CERTIFICATE-----",
            max_length=65536,
        ),
    ] = field(default="", name="clientCA")
    rotate_at: Annotated[
        str,
        Meta(
            description="Change this value to rotate the CA without downtime.",
            extra_json_schema={"format": "date-time"},
        ),
    ] = ""


class GrantRole(StrEnum):
    """The access level of a grant. Each role includes the previous ones."""

    READ = "read"
    WRITE = "write"
    ADMIN = "admin"


class Grant(_Value, frozen=True, kw_only=True):
    """The permissions of one ServiceAccount, static token or client certificate."""

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            "[has(self.serviceAccount), has(self.tokenSHA256), has(self.commonName)]"
            ".exists_one(x, x)",
            "each grant in access needs either serviceAccount or tokenSHA256 or commonName",
        ),
        Rule(
            "self.role != 'admin' || !has(self.prefix) || size(self.prefix) == 0",
            "the admin role applies to the whole cluster and cannot have a prefix",
        ),
    )

    service_account: Annotated[
        str,
        Meta(
            description="A ServiceAccount, as name or namespace/name.",
            pattern=r"^([a-z0-9]([-a-z0-9]*[a-z0-9])?/)?[a-z0-9]([-.a-z0-9]*[a-z0-9])?$",
            max_length=317,
        ),
    ] = ""
    token_sha256: Annotated[
        str,
        Meta(
            description='Hash of a static token: printf %s "$TOKEN" | sha256sum.',
            pattern=r"^[0-9a-fA-F]{64}$",
            max_length=64,
        ),
    ] = field(default="", name="tokenSHA256")
    common_name: Annotated[
        str,
        Meta(
            description="The common name of a client certificate issued by tls.clientCA.",
            min_length=1,
            max_length=256,
        ),
    ] = ""
    role: GrantRole
    prefix: Annotated[
        str, Meta(description="Limits the grant to keys with this prefix.", max_length=1024)
    ] = ""


class Audit(StrEnum):
    """What the audit log records in addition to rejected requests."""

    CHANGES = "Changes"
    WRITES = "Writes"


class Spec(_Value, frozen=True, kw_only=True):
    """The desired state of the cluster."""

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            "!has(self.access) || dyn(self.access) == null || "
            "(has(self.tls) && has(self.tls.mode) && self.tls.mode != 'Disabled')",
            "access needs tls.mode Optional or Required, or tokens would be sent in clear text",
        ),
        Rule(
            "!has(self.access) || dyn(self.access) == null || "
            "!self.access.exists(grant, has(grant.commonName)) || "
            "(has(self.tls) && has(self.tls.clientCA))",
            "a grant with commonName needs tls.clientCA",
        ),
    )

    replicas: Annotated[
        int,
        Meta(
            description="Number of voters, 0 to 9. 0 stops the pods and keeps the data.",
            extra_json_schema=_validated_by(
                Rule(
                    "self >= 0 && self <= 9",
                    "replicas must be between 0 (hibernate) and 9: more voters only make writes "
                    "slower",
                )
            ),
        ),
    ] = 3
    image: Annotated[str, Meta(min_length=1, max_length=512, description="The image of the nodes.")]
    storage: StorageSpec = StorageSpec()
    resources: ResourcesSpec = field(default_factory=ResourcesSpec)
    raft: RaftSpec = RaftSpec()
    settings: NodeSettings = NodeSettings()
    inherited_metadata: InheritedMetadata = field(default_factory=InheritedMetadata)
    service: ServiceSpec = field(default_factory=ServiceSpec)
    pod_template: PodTemplateSpec = field(default_factory=PodTemplateSpec)
    restart_at: Annotated[
        str | None,
        Meta(
            description="Change this value to trigger a rolling restart.",
            extra_json_schema={"format": "date-time"},
        ),
    ] = None
    pod_disruption_budget: PodDisruptionBudgetSpec = PodDisruptionBudgetSpec()
    node_failure: NodeFailureSpec = NodeFailureSpec()
    network_policy: NetworkPolicySpec = field(default_factory=NetworkPolicySpec)
    image_pull_policy: Annotated[
        ImagePullPolicy | None,
        Meta(description="Defaults to Always for the tag latest, otherwise IfNotPresent."),
    ] = None
    image_pull_secrets: list[LocalObjectReference] = field(default_factory=list)
    monitoring: MonitoringSpec = MonitoringSpec()
    backup: BackupSpec | None = None
    restore: RestoreSpec | None = None
    accept_loss: Annotated[
        Annotated[str, Meta(max_length=100)] | None,
        Meta(
            description="After a permanent loss of quorum, set this to status.recovery.accept to "
            "recover from a surviving member. The value has no effect afterwards."
        ),
    ] = None
    tls: TlsSpec = TlsSpec()
    access: Annotated[
        Annotated[list[Grant], Meta(max_length=256)] | None,
        Meta(
            description="Access grants. If set, every client must authenticate. If unset, any "
            "client that the network policy admits has full access."
        ),
    ] = None
    audit: Annotated[
        Audit | None,
        Meta(
            description="What the audit log records in addition to rejected requests. Changes "
            "(the default): administrative operations and backups. Writes: also key writes. "
            "Changing it triggers a rolling restart."
        ),
    ] = None
    paused: Annotated[bool, Meta(description="Update the status, but change nothing.")] = False


# ---- status ---------------------------------------------------------------------------------


class _StatusValue(_Value, frozen=True, kw_only=True, omit_defaults=True):
    """Base class of the status types, which omit default values."""


class BootstrapMember(_StatusValue, frozen=True, kw_only=True):
    """A member, identified by its pod and the member ID stored on its volume."""

    pod: str
    member_id: str = field(name="memberID")


class ReplacementRecord(_StatusValue, frozen=True, kw_only=True):
    """A member that is being replaced, with the UIDs of the pod and claim to delete."""

    pod: str
    member_id: str = field(name="memberID")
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


class ConditionType(StrEnum):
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
    CERTIFICATE_EXPIRING = "CertificateExpiring"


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

    The planner reads `bootstrap`, `clusterID`, `hibernated`, `replacements` and `tls` back as its
    persistent state, and `members` while there is no leader.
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
        int | None, Meta(description="How many more voters can fail. Absent if unknown.")
    ] = None
    storage_size: Annotated[
        Annotated[str, Meta(max_length=64)] | None,
        Meta(description="Provisioned size of the largest claim, or 0 if none is bound."),
    ] = None
    members: tuple[MemberStatus, ...] = ()
    hibernated: Annotated[
        tuple[BootstrapMember, ...],
        Meta(description="The members to start when the cluster wakes up."),
    ] = ()
    replacements: Annotated[
        tuple[ReplacementRecord, ...],
        Meta(description="Members replaced after a machine failure in the last hour."),
    ] = ()
    backup: BackupStatus | None = None
    restore: RestoreStatus | None = None
    recovery: RecoveryStatus | None = None
    tls: TlsStatus | None = None
    operation: OperationStatus | None = None
    plan: Annotated[tuple[str, ...], Meta(description="The operator's next steps.")] = ()
    blocked_by: Annotated[str | None, Meta(description="What the plan is waiting for.")] = None
    conditions: tuple[Condition, ...] = ()

    def condition(self, kind: ConditionType) -> Condition | None:
        return next((item for item in self.conditions if item.type == kind), None)


# ---- the object -----------------------------------------------------------------------------

# Validated on the whole object, where metadata.name is visible.
ROOT_RULES = (
    Rule(
        "self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$') && "
        "size(self.metadata.name) <= 40",
        "the name must be a DNS label of at most 40 characters that starts with a letter: pods, "
        "services and labels are named after it",
    ),
    Rule(
        "!self.metadata.name.endsWith('-peers')",
        "the name must not end in '-peers': it could collide with a headless Service",
    ),
    Rule(
        "!has(oldSelf.status) || !has(oldSelf.status.clusterID) || (has(self.status) && "
        "has(self.status.clusterID) && (self.status.clusterID == oldSelf.status.clusterID || "
        "(has(self.status.bootstrap) && has(self.status.bootstrap.recoveredFrom) && "
        "self.status.bootstrap.recoveredFrom == oldSelf.status.clusterID)))",
        "status.clusterID cannot be changed once it is set",
    ),
    # Size and class can be corrected until a volume has been provisioned with them.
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
        "storage.storageClassName cannot be changed: existing volumes cannot be moved",
    ),
)


class Cluster(Struct, frozen=True, kw_only=True):
    """A parsed RaftKVCluster."""

    name: str
    namespace: str
    uid: str
    generation: int
    is_deleting: bool
    spec: Spec
    status: ClusterStatus

    def metadata(
        self, labels: Mapping[str, str], annotations: Mapping[str, str] | None = None
    ) -> JsonObject:
        """Merge ``labels`` and ``annotations`` over the inherited ones, omitting empty maps."""
        inherited = self.spec.inherited_metadata
        merged = {
            "labels": {**inherited.labels, **labels},
            "annotations": {**inherited.annotations, **(annotations or {})},
        }
        return {name: values for name, values in merged.items() if values}

    @property
    def retains_data(self) -> bool:
        return self.spec.storage.when_deleted is Retention.RETAIN

    @property
    def issuing_ca(self) -> CaRecord | None:
        """The CA whose Secret the pod template mounts."""
        tls = self.tls
        if tls is None:
            return None
        return next((item for item in tls.authorities if item.secret == tls.secret), None)

    @property
    def tls_mode(self) -> TlsMode:
        """The effective TLS mode.

        If the spec has none, a new cluster uses Optional and an existing one keeps its mode.
        """
        if self.spec.tls.mode is not None:
            return self.spec.tls.mode
        if self.status.tls is not None:
            return self.status.tls.mode
        return TlsMode.OPTIONAL if self.status.bootstrap is None else TlsMode.DISABLED

    @property
    def tls(self) -> TlsStatus | None:
        """The TLS state for the pods, or None if they have no CA."""
        recorded = self.status.tls
        return None if recorded is None or recorded.secret is None else recorded

    @property
    def is_plain(self) -> bool:
        """Whether the pods run without a CA. False for a new cluster that is waiting for one."""
        is_new = self.status.bootstrap is None and self.tls_mode is not TlsMode.DISABLED
        return self.tls is None and not is_new

    @property
    def uses_tls(self) -> bool:
        """Whether every member accepts TLS, so that it can be required of clients."""
        return self.tls is not None and self.tls.step > 1


def parse_cluster(body: JsonObject) -> Cluster:
    """Parse a RaftKVCluster object.

    Raises:
        InvalidSpecError: The spec does not match the types, which means that the installed CRD
            is outdated or was edited.
    """
    metadata = body["metadata"]
    try:
        spec = msgspec.convert(body.get("spec") or {}, Spec)
    except msgspec.ValidationError as error:
        raise InvalidSpecError(f"spec is not valid for this operator version: {error}") from error
    return Cluster(
        name=metadata["name"],
        namespace=metadata["namespace"],
        uid=metadata["uid"],
        generation=metadata.get("generation", 0),
        is_deleting=is_deleting(body),
        spec=spec,
        status=parse_status(body),
    )


def parse_status(body: JsonObject) -> ClusterStatus:
    """Parse the status, which may be absent. Raise InvalidSpecError if it is malformed."""
    try:
        return msgspec.convert(body.get("status") or {}, ClusterStatus)
    except msgspec.ValidationError as error:
        raise InvalidSpecError(f"status is not valid for this operator version: {error}") from error


def to_json(value: Struct) -> JsonObject:
    """Convert an API value to JSON that compares equal to what the API server returns."""
    # `to_builtins` would keep tuples, which never equal the lists in a response.
    return msgspec.json.decode(msgspec.json.encode(value), type=JsonObject)
