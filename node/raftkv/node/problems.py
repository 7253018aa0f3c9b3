"""The problems that a node reports in `/v1/status`.

Programs such as the operator act on the code and the severity, and show the message to people. A
released code keeps its name and meaning. docs/monitoring.md lists the codes.
"""

from enum import StrEnum

import msgspec


class Severity(StrEnum):
    ERROR = "error"  # clients cannot connect, read or write
    WARNING = "warning"  # clients are served, but an administrator should act


class ProblemCode(StrEnum):
    """The codes have the form of a Kubernetes condition's reason, so that they can serve as one."""

    QUOTA_EXCEEDED = "QuotaExceeded"
    NO_SPACE_ALARM = "NoSpaceAlarm"
    DISK_FULL = "DiskFull"
    DISK_NEARLY_FULL = "DiskNearlyFull"
    IDEMPOTENCY_FULL = "IdempotencyFull"
    LAGGING = "Lagging"
    COMMIT_STALLED = "CommitStalled"
    QUORUM_LOST = "QuorumLost"
    DATA_REVERTED = "DataReverted"
    DATA_CONFLICT = "DataConflict"
    DATA_DELETED = "DataDeleted"
    SNAPSHOT_FAILED = "SnapshotFailed"
    STATE_DIVERGED = "StateDiverged"
    CERTIFICATE_REJECTED = "CertificateRejected"
    CA_REJECTED = "CARejected"
    ACCESS_FILE_REJECTED = "AccessFileRejected"
    TOKEN_FILE_REJECTED = "TokenFileRejected"  # noqa: S105 - not a secret
    JWT_KEY_REJECTED = "JWTKeyRejected"
    CERTIFICATE_RENEWAL_FAILED = "CertificateRenewalFailed"
    CERTIFICATE_EXPIRING = "CertificateExpiring"
    CERTIFICATE_INVALID = "CertificateInvalid"
    TOKENS_EXPOSED = "TokensExposed"
    CREDENTIALS_MISSING = "CredentialsMissing"
    INSECURE_LISTENER = "InsecureListener"


class NodeProblem(msgspec.Struct, frozen=True):
    """Something that is wrong with this node or its cluster now."""

    code: str  # a `ProblemCode`; not an enum in the schema, because later releases add codes
    severity: Severity
    message: str
