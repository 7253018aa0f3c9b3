"""The reasons of status conditions. docs/kubernetes-reference.md explains each one."""

from enum import StrEnum


class Reason(StrEnum):
    # Ready and Available
    AS_SPECIFIED = "AsSpecified"
    SERVING = "Serving"
    WAITING_FOR_PODS = "WaitingForPods"
    BOOTSTRAPPING = "Bootstrapping"
    RESTORING = "Restoring"
    ADOPTING = "Adopting"
    ELECTING = "Electing"
    HIBERNATED = "Hibernated"
    WAKING = "Waking"
    QUORUM_LOST = "QuorumLost"
    NO_ENDPOINTS = "NoEndpoints"

    # Progressing; the first group are also the types of operations
    ROLLING_RESTART = "RollingRestart"
    SCALE_UP = "ScaleUp"
    SCALE_DOWN = "ScaleDown"
    REPLACE_MEMBER = "ReplaceMember"
    CHANGE_STORAGE_CLASS = "ChangeStorageClass"
    SPREAD_MEMBERS = "SpreadMembers"
    RECOVER_QUORUM = "RecoverQuorum"
    HIBERNATE = "Hibernate"
    WAKE = "Wake"
    ENCRYPT = "Encrypt"
    DECRYPT = "Decrypt"
    ROTATE_CA = "RotateAuthority"

    WAITING = "Waiting"
    APPLYING = "Applying"
    SETTLED = "Settled"
    PAUSED = "Paused"

    # Degraded
    HEALTHY = "Healthy"
    MEMBERS_UNHEALTHY = "MembersUnhealthy"
    STATEFUL_SET_MISSING = "StatefulSetMissing"
    POD_REFUSED = "PodRefused"
    POD_NOT_RUNNING = "PodNotRunning"
    PEERS_UNREACHABLE = "PeersUnreachable"
    CLAIMS_TERMINATING = "ClaimsTerminating"
    CLAIMS_MISSING = "ClaimsMissing"
    VOLUMES_LOST = "VolumesLost"
    RESTORE_FAILED = "RestoreFailed"
    FOREIGN_DATA = "ForeignData"
    BOOTSTRAP_TARGET_LOST = "BootstrapTargetLost"
    NAME_CONFLICT = "NameConflict"
    STORAGE_RESIZE = "StorageResize"
    STORAGE_CLASS_BLOCKED = "StorageClassBlocked"
    INVALID_SPEC = "InvalidSpec"
    FORBIDDEN = "Forbidden"
    KUBERNETES_ERROR = "KubernetesError"
    CONTESTED = "Contested"
    TOKENS_UNAVAILABLE = "TokensUnavailable"
    POD_MONITOR_UNKNOWN = "PodMonitorUnknown"
    NODE_REFUSED = "NodeRefused"
    UPDATE_STALLED = "UpdateStalled"
    UNKNOWN_FIELDS = "UnknownFields"
    UNSUPPORTED_RELEASE = "UnsupportedRelease"

    # QuorumAtRisk and EvenVoters
    NO_SPARE_VOTER = "NoSpareVoter"
    NO_LEADER = "NoLeader"
    SPARE_VOTERS = "SpareVoters"
    NOT_REDUNDANT = "NotRedundant"
    NOT_FORMED = "NotFormed"
    EVEN_REPLICAS = "EvenReplicas"
    ODD_REPLICAS = "OddReplicas"

    # StorageResize and Paused
    LARGER_THAN_SPECIFIED = "LargerThanSpecified"
    GROWING = "Growing"
    REFUSED = "Refused"
    REQUESTED = "Requested"
    NOT_REQUESTED = "NotRequested"

    # Encrypted
    OPTIONAL = "Optional"
    REQUIRED = "Required"
    PLAIN_TEXT = "PlainText"
    CHANGING = "Changing"

    # Open
    ANONYMOUS_ALLOWED = "AnonymousAllowed"
    CREDENTIALS_REQUIRED = "CredentialsRequired"
    LOCAL_ONLY = "LocalOnly"

    # CertificateExpiring
    EXPIRES_SOON = "ExpiresSoon"
    EXPIRED = "Expired"
    NONE_EXPIRING = "NoneExpiring"

    # NodeWarning; its other reasons are the nodes' problem codes
    NO_WARNINGS = "NoWarnings"

    # SharedMachine
    SINGLE_POINT_OF_FAILURE = "SinglePointOfFailure"
    SPREAD = "Spread"

    # RollbackPossible
    UPGRADING = "Upgrading"
    PENDING = "Pending"
    HELD = "Held"
    FINALIZED = "Finalized"
    NOT_REPORTED = "NotReported"

    # BackedUp
    VERIFIED = "Verified"
    NOT_CONFIGURED = "NotConfigured"
    NONE_YET = "NoneYet"
    FAILED = "Failed"
    STALLED = "Stalled"
    INVALID_SCHEDULE = "InvalidSchedule"
    SUSPENDED = "Suspended"
    OVERDUE = "Overdue"
    ARCHIVE_GAP = "ArchiveGap"
