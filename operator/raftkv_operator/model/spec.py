"""The spec of the custom resource as Python types, from which tools/crd.py generates the CRD.

Class docstrings and field descriptions appear in `kubectl explain`. Each CEL rule belongs to the
class that it validates. A rule that could refuse a stored value belongs in tools/crd_amounts.py.

A new field must default to None or be empty. The API server stores any other default in every
resource, and after a rollback the previous operator would then stop changing all of them.
"""

from enum import StrEnum
from typing import Annotated, ClassVar, NamedTuple

from msgspec import UNSET, Meta, Struct, UnsetType, field

from raftkv_operator.model.durations import DURATION_PATTERN, cel_is_duration
from raftkv_operator.model.objects import JsonObject

REPLICAS_MAX = 9  # a node accepts no more voters
REPLICAS_DEFAULT = 3


class Rule(NamedTuple):
    """A CEL validation rule and its error message."""

    rule: str
    message: str


def _validated_by(*rules: Rule) -> dict[str, object]:
    """Return the schema extension that validates a single field."""
    return {"x-kubernetes-validations": [rule._asdict() for rule in rules]}


def _syntax(pattern: str, rule: str, message: str) -> Meta:
    """Check a short string by ``pattern`` in the operator, and by ``rule`` in the API server.

    The schema omits the pattern, because the API server would print that instead of the message.
    """
    schema = {"pattern": None, **_validated_by(Rule(rule, message))}
    return Meta(pattern=pattern, min_length=1, max_length=32, extra_json_schema=schema)


QUANTITY_PATTERN = r"^[0-9]+(\.[0-9]+)?([KMGTPE]i|[mkMGTPE])?$"
SIZE_ADVICE = "must be a size such as 256Mi or 1Gi: write Mi for MB or MiB, and Gi for GB or GiB"

Size = Annotated[
    str, _syntax(QUANTITY_PATTERN, f"self.matches(r'{QUANTITY_PATTERN}')", SIZE_ADVICE)
]
Quantity = int | str  # as in Kubernetes: `cpu: 1` and `cpu: 100m`
REQUESTS_DEFAULT: dict[str, Quantity] = {"cpu": "100m", "memory": "128Mi"}


class Value(Struct, frozen=True, kw_only=True, rename="camel"):
    """Base class of the API types: immutable, camelCase in JSON."""

    rules: ClassVar[tuple[Rule, ...]] = ()


class Retention(StrEnum):
    """Whether a volume claim is deleted when it is no longer used."""

    RETAIN = "Retain"
    DELETE = "Delete"


# Kubernetes accepts a claim template with invalid metadata, and then cannot create any claim.
_LABEL_NAME = "[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?"
_DNS_LABEL = "[a-z0-9]([-a-z0-9]*[a-z0-9])?"
_LabelValue = Annotated[str, Meta(pattern=f"^({_LABEL_NAME})?$")]
_METADATA_KEYS = Meta(
    extra_json_schema={
        "maxProperties": 64,  # bounds the cost of the rules
        **_validated_by(
            Rule(
                f"self.all(key, key.matches('^({_DNS_LABEL}([.]{_DNS_LABEL})*/)?{_LABEL_NAME}$'))",
                "each key must be a name of at most 63 characters with an optional DNS prefix, "
                "such as example.com/backup",
            ),
            Rule(
                "self.all(key, !key.startsWith('raftkv.io/'))",
                "the prefix raftkv.io/ is reserved for the operator",
            ),
        ),
    }
)


class StorageSpec(Value, frozen=True, kw_only=True):
    """Persistent storage of the members."""

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            # Peak usage is the store, the log, and both the old and the new snapshot.
            "!has(self.quota) || !isQuantity(self.quota) || !isQuantity(self.size) || "
            "quantity(self.size).compareTo("
            "quantity('200Mi').add(quantity(self.quota)).add(quantity(self.quota))"
            ".add(quantity(self.quota)).add(quantity(self.quota))) >= 0",
            "storage.quota is too large for storage.size: the volume must hold four times the "
            "quota plus 200Mi",
        ),
    )

    size: Annotated[
        Size, Meta(description="Size of each member's volume. Volumes grow, but never shrink.")
    ] = "1Gi"
    storage_class_name: Annotated[
        str | None,
        Meta(
            description="Storage class. Uses the default class if unset. Changing it replaces the "
            "volumes, one at a time."
        ),
    ] = None
    labels: Annotated[
        dict[str, _LabelValue],
        _METADATA_KEYS,
        Meta(description="Labels for the members' claims only. A change restarts no pod."),
    ] = field(default_factory=dict)
    annotations: Annotated[
        dict[str, str],
        _METADATA_KEYS,
        Meta(description="Annotations for the members' claims only. A change restarts no pod."),
    ] = field(default_factory=dict)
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
            _syntax(
                DURATION_PATTERN,
                cel_is_duration("1s", "7d"),
                "must be a duration from 1s to 168h (7d), such as 1d or 1h30m",
            ),
        ]
        | None,
        Meta(
            description="How long overwritten and deleted values can still be read and watched. "
            "Defaults to 10m, and longer while the history fits in 32Mi. Changing it triggers a "
            "rolling restart."
        ),
    ] = None


class ResourcesSpec(Value, frozen=True, kw_only=True):
    """Container resources. There is no default CPU limit, because throttling causes elections."""

    requests: Annotated[
        dict[str, Quantity] | UnsetType,
        Meta(
            description="Reserved resources. For a resource with neither a request nor a limit, "
            "the defaults are 100m of CPU and 128Mi of memory. A member under load needs 256Mi."
        ),
    ] = UNSET
    limits: Annotated[
        dict[str, Quantity],
        Meta(description="Upper limits, as in a container. There are none by default."),
    ] = field(default_factory=dict)

    def for_container(self) -> JsonObject:
        """Add the default requests. For a resource with a limit, Kubernetes requests that limit."""
        defaults = {
            name: each for name, each in REQUESTS_DEFAULT.items() if name not in self.limits
        }
        found = {"requests": defaults | (self.requests or {}), "limits": dict(self.limits)}
        return {name: values for name, values in found.items() if values}


class RaftSpec(Value, frozen=True, kw_only=True):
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


class ServiceSpec(Value, frozen=True, kw_only=True):
    """The client Service."""

    type: Annotated[ServiceType, Meta(description="How the Service is exposed.")] = (
        ServiceType.CLUSTER_IP
    )
    annotations: Annotated[
        dict[str, str],
        Meta(description="Added to the Service, for example to configure a load balancer."),
    ] = field(default_factory=dict)


class PodTemplateSpec(Value, frozen=True, kw_only=True):
    """Additions to the pods."""

    labels: Annotated[dict[str, str], Meta(description="Added to the pods.")] = field(
        default_factory=dict
    )
    annotations: Annotated[dict[str, str], Meta(description="Added to the pods.")] = field(
        default_factory=dict
    )
    affinity: Annotated[
        JsonObject,
        Meta(
            description="As in a pod. Members prefer separate machines, unless you set the "
            "preferred terms of podAntiAffinity."
        ),
    ] = field(default_factory=dict)
    node_selector: Annotated[
        dict[str, str], Meta(description="The labels that a Node must have to run the pods.")
    ] = field(default_factory=dict)
    tolerations: Annotated[
        list[JsonObject], Meta(description="The taints that the pods tolerate.")
    ] = field(default_factory=list)
    topology_spread_constraints: Annotated[
        list[JsonObject],
        Meta(description="As in a pod. If unset, members prefer separate zones."),
    ] = field(default_factory=list)
    priority_class_name: Annotated[str, Meta(description="The PriorityClass of the pods.")] = ""


class InheritedMetadata(Value, frozen=True, kw_only=True):
    """Added to every object, pod and claim of the cluster. A change triggers a rolling restart."""

    labels: Annotated[
        dict[str, str], Meta(description="Labels for every object, pod and claim.")
    ] = field(default_factory=dict)
    annotations: Annotated[
        dict[str, str], Meta(description="Annotations for every object, pod and claim.")
    ] = field(default_factory=dict)


class LogLevel(StrEnum):
    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


class LogFormat(StrEnum):
    TEXT = "text"
    JSON = "json"


class NodeSettings(Value, frozen=True, kw_only=True):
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
    max_txn_ops: Annotated[
        Annotated[int, Meta(ge=1, le=10_000)] | None,
        Meta(
            description="The most comparisons, and operations per branch, in a transaction. "
            "Defaults to 128."
        ),
    ] = None
    max_watchers: Annotated[
        Annotated[int, Meta(ge=0, le=1_000_000)] | None,
        Meta(
            description="The most concurrent watches and long polls on a member. The default "
            "depends on its memory, and is at least 10000."
        ),
    ] = None
    log_level: Annotated[
        LogLevel | None, Meta(description="The lowest level that is logged. Defaults to info.")
    ] = None
    log_format: Annotated[
        LogFormat | None, Meta(description="The format of the log. Defaults to text.")
    ] = None


class PodDisruptionBudgetSpec(Value, frozen=True, kw_only=True):
    """Limits evictions so that the cluster keeps its quorum."""

    enabled: Annotated[bool, Meta(description="Create a PodDisruptionBudget.")] = True


class NodeFailureSpec(Value, frozen=True, kw_only=True):
    """How to handle a pod whose machine has failed."""

    replace_after: Annotated[
        Annotated[
            str,
            _syntax(
                DURATION_PATTERN,
                cel_is_duration("10s"),
                "must be at least 10s, so that a slow machine is not replaced: write a duration "
                "such as 10m, 1h30m or 1d",
            ),
        ]
        | None,
        Meta(description="Replace the member after this duration, such as 10m. Never if unset."),
    ] = None
    max_per_hour: Annotated[
        int, Meta(ge=1, le=60, description="The most members that are replaced in one hour.")
    ] = 1


class NetworkPolicySpec(Value, frozen=True, kw_only=True):
    """Ingress rules. An empty list allows all sources. Peer and admin ports are always limited."""

    enabled: Annotated[bool, Meta(description="Create a NetworkPolicy for the members.")] = True
    client_from: Annotated[
        list[JsonObject], Meta(description="NetworkPolicyPeers allowed to reach port 7400.")
    ] = field(default_factory=list)
    metrics_from: Annotated[
        list[JsonObject], Meta(description="NetworkPolicyPeers allowed to reach port 7402.")
    ] = field(default_factory=list)

    @property
    def limits_clients(self) -> bool:
        return self.enabled and bool(self.client_from)


class ImagePullPolicy(StrEnum):
    ALWAYS = "Always"
    IF_NOT_PRESENT = "IfNotPresent"
    NEVER = "Never"


class LocalObjectReference(Value, frozen=True, kw_only=True):
    """A Secret in the same namespace."""

    name: Annotated[str, Meta(description="The name of the Secret.")]


_OBJECT_NAME = Annotated[str, Meta(pattern=r"^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$", max_length=253)]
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


class StoreAccess(Value, frozen=True, kw_only=True):
    """Settings of the pods that use the backup storage."""

    secret_name: Annotated[
        str | None,
        Meta(
            description="A Secret with storage credentials. Its keys are exposed as environment "
            "variables, such as AWS_ACCESS_KEY_ID, and as files in /etc/raftkv/backup."
        ),
    ] = None
    encryption_secret_name: Annotated[
        _OBJECT_NAME | None,
        Meta(
            description="A Secret whose entry `keys` has one key from `raftkv keygen` per line. "
            "The first key encrypts backups, and all keys decrypt them. Keep a copy outside "
            "Kubernetes: a backup cannot be restored without its key."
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
                        r"self.matches('^(@[a-z]+( [0-9dhms]+)?|\\S+( +\\S+){4})$')",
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
        Annotated[
            str,
            _syntax(
                DURATION_PATTERN,
                cel_is_duration("1s", "99999d"),
                "must be a duration from 1s to 99999d, such as 30d or 1h30m",
            ),
        ]
        | None,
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
    allow_unencrypted: Annotated[
        bool | None,
        Meta(
            description="Without encryptionSecretName, write plain text even if the newest backup "
            "in the folder is encrypted."
        ),
    ] = None


class RestoreSpec(StoreAccess, frozen=True, kw_only=True):
    """The backup to bootstrap from. Ignored if the volumes already hold data."""

    source: Annotated[
        _STORE_URL | None,
        Meta(
            description="A cluster's backup folder, such as s3://BUCKET/FOLDER/NAMESPACE/NAME, to "
            "restore its latest verified backup; or the URL of one backup. Defaults to this "
            "cluster's folder under backup.to. Anything in that folder is read with the Secrets, "
            "ServiceAccount and pod settings of backup, unless they are set here."
        ),
    ] = field(default=None, name="from")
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


class MonitoringSpec(Value, frozen=True, kw_only=True):
    """Objects for the Prometheus operator."""

    pod_monitor: Annotated[
        bool, Meta(description="Create a PodMonitor that scrapes the members.")
    ] = False


class Override(Value, frozen=True, kw_only=True):
    """Patches to the generated objects. Lists of named items are merged.

    The value $delete deletes a field. A patch that sets a protected field is not applied, and the
    Degraded condition names the field.
    """

    pod_template: Annotated[
        JsonObject,
        Meta(description="Patches the members' pods. A change triggers a rolling restart."),
    ] = field(default_factory=dict)
    service: Annotated[JsonObject, Meta(description="Patches the client Service.")] = field(
        default_factory=dict
    )
    pod_monitor: Annotated[JsonObject, Meta(description="Patches the PodMonitor.")] = field(
        default_factory=dict
    )


class UpgradeSpec(Value, frozen=True, kw_only=True):
    """When an upgrade is finalized. Until then, spec.image can be set back."""

    hold: Annotated[bool | None, Meta(description="Do not finalize automatically.")] = None
    finalize_level: Annotated[
        Annotated[int, Meta(ge=1)] | None,
        Meta(
            description="Set this to status.upgrade.supportedLevel to finalize now, despite a "
            "hold. The value has no effect on later upgrades."
        ),
    ] = None


class TlsMode(StrEnum):
    """Whether members and the operator use TLS, and whether clients must."""

    OPTIONAL = "Optional"
    REQUIRED = "Required"
    DISABLED = "Disabled"


class CaSource(Value, frozen=True, kw_only=True):
    """CA certificates in a Secret or ConfigMap of the same namespace."""

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            "has(self.secretName) != has(self.configMapName)",
            "tls.clientCAFrom needs either secretName or configMapName",
        ),
    )

    secret_name: Annotated[
        _OBJECT_NAME, Meta(description="The name of the Secret. Set either this or configMapName.")
    ] = ""
    config_map_name: Annotated[
        _OBJECT_NAME, Meta(description="The name of the ConfigMap. Set either this or secretName.")
    ] = ""
    key: Annotated[
        str,
        Meta(
            description="The key that holds the certificates. Defaults to ca.crt.",
            pattern=r"^[-._a-zA-Z0-9]+$",
            max_length=253,
        ),
    ] = ""


class TlsSpec(Value, frozen=True, kw_only=True):
    """TLS settings. The operator creates a CA, and the members renew their own certificates."""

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
            "has(self.mode) || !has(self.clientCAFrom)",
            "tls.clientCAFrom needs tls.mode: set it to Optional or Required",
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
    client_ca_from: Annotated[
        CaSource | None,
        Meta(
            description="Like clientCA, but from a Secret or ConfigMap, whose changes the members "
            "load. Changing the reference triggers a rolling restart."
        ),
    ] = field(default=None, name="clientCAFrom")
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


class Grant(Value, frozen=True, kw_only=True):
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
            description="A ServiceAccount, as name or namespace/name. The name * stands for all "
            "accounts of the namespace.",
            pattern=r"^([a-z0-9]([-a-z0-9]*[a-z0-9])?/)?([a-z0-9]([-.a-z0-9]*[a-z0-9])?|\*)$",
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
    role: Annotated[
        GrantRole,
        Meta(
            description="read: read and watch keys. write: also change keys, leases and locks. "
            "admin: also membership, backups and maintenance."
        ),
    ]
    prefix: Annotated[
        str, Meta(description="Limits the grant to keys with this prefix.", max_length=1024)
    ] = ""


class Audit(StrEnum):
    """What the audit log records in addition to rejected requests."""

    CHANGES = "Changes"
    WRITES = "Writes"


class Spec(Value, frozen=True, kw_only=True):
    """The desired state of the cluster."""

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            # `has` is true for an explicit null; `dyn` allows the comparison with null.
            "!has(self.access) || dyn(self.access) == null || "
            "(has(self.tls) && has(self.tls.mode) && self.tls.mode != 'Disabled')",
            "access needs tls.mode Optional or Required, or tokens would be sent in clear text",
        ),
        Rule(
            "!has(self.access) || dyn(self.access) == null || "
            "!self.access.exists(grant, has(grant.commonName)) || "
            "(has(self.tls) && (has(self.tls.clientCA) || has(self.tls.clientCAFrom)))",
            "a grant with commonName needs tls.clientCA or tls.clientCAFrom",
        ),
        Rule(
            "!has(self.allowAnonymous) || dyn(self.allowAnonymous) != true || "
            "!self.networkPolicy.enabled || "
            "(has(self.networkPolicy.clientFrom) && size(self.networkPolicy.clientFrom) > 0)",
            "allowAnonymous needs networkPolicy.clientFrom, which says who gets full access, or "
            "else networkPolicy.enabled: false",
        ),
        Rule(
            "!has(self.restore) || dyn(self.restore) == null || has(self.restore.from) || "
            "(has(self.backup) && dyn(self.backup) != null)",
            "restore needs from, unless it restores this cluster's own backups under backup.to",
        ),
    )

    replicas: Annotated[
        int,
        Meta(
            description="Number of voters, 0 to 9. 0 stops the pods and keeps the data.",
            extra_json_schema=_validated_by(
                Rule(
                    f"self >= 0 && self <= {REPLICAS_MAX}",
                    "replicas must be between 0 (hibernate) and 9: more voters only make writes "
                    "slower",
                )
            ),
        ),
    ] = REPLICAS_DEFAULT
    image: Annotated[str, Meta(min_length=1, max_length=512, description="The members' image.")]
    storage: StorageSpec = field(default_factory=StorageSpec)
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
    image_pull_secrets: Annotated[
        list[LocalObjectReference],
        Meta(description="Secrets with the credentials to pull the image."),
    ] = field(default_factory=list)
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
            description="Access grants. If set, every client must authenticate. If unset, and "
            "etcd users are not enabled, a member serves only kubectl exec and port-forward."
        ),
    ] = None
    allow_anonymous: Annotated[
        bool | None,
        Meta(
            description="Give full access to every client that the network policy admits, unless "
            "access is set or etcd users are enabled. A change restarts no pod."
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
    override: Override | None = None
    upgrade: UpgradeSpec | None = None
    paused: Annotated[bool, Meta(description="Update the status, but change nothing.")] = False

    @property
    def is_open(self) -> bool:
        """Whether the spec asks for members that serve everyone."""
        return bool(self.allow_anonymous) and self.access is None
