"""Exceptions raised by the consensus core.

    RaftError
    ├── ProposalDropped      nothing was appended: retry, here or at the leader
    ├── ReadDropped          nothing was sent: retry once there is a leader
    ├── BootstrapRefused     this node or configuration cannot start a cluster
    └── ConfigChangeRefused  nothing was changed: see ``reason`` and ``detail``

Only the host's own calls raise these. A bad message from a peer never raises: it is dropped and
counted. An AssertionError means a bug. The process must then exit, because continuing could violate
safety.
"""

from enum import StrEnum


class DropReason(StrEnum):
    """Why a proposal was not appended."""

    NOT_LEADER = "not_leader"
    TRANSFERRING = "transferring"  # a leadership transfer is in progress (thesis 3.10)
    BOOTSTRAPPING = "founding"  # the initial configuration is not committed yet
    OVERLOADED = "overloaded"  # too many uncommitted bytes


class RaftError(Exception):
    """Base class of the errors that the core raises deliberately."""


class ProposalDropped(RaftError):  # noqa: N818 - named as in etcd
    """The proposal was not appended and never will be."""

    def __init__(self, reason: DropReason) -> None:
        super().__init__(f"the proposal was dropped: {reason}")
        self.reason = reason


class ReadDropped(RaftError):  # noqa: N818 - named as in etcd
    """There is no known leader to ask for a read index."""


class BootstrapRefused(RaftError):  # noqa: N818 - named as in etcd
    """Bootstrap requires an empty node and a non-joint configuration in which it is a voter."""


class RefusalReason(StrEnum):
    """Why a configuration change was refused."""

    NOT_LEADER = "not_leader"
    NOT_READY = "not_ready"  # the leader is new, bootstrapping or transferring: retry
    CHANGE_IN_PROGRESS = "change_in_progress"  # only one change may run at a time: retry
    UNKNOWN_MEMBER = "unknown_member"
    ALREADY_MEMBER = "already_member"  # the id, or the name or address of a live member
    ID_REUSED = "id_reused"  # the id of a removed member
    INVALID_MEMBER = "invalid_member"  # the id, name or address is missing
    NOT_A_LEARNER = "not_a_learner"
    NOT_A_VOTER = "not_a_voter"
    NOT_JOINT = "not_joint"  # there is no joint configuration to leave
    LEARNER_LAGS = "learner_lags"  # it has not caught up, or is unresponsive: retry
    WOULD_LOSE_QUORUM = "would_lose_quorum"
    LEADER_ITSELF = "leader_itself"  # transfer leadership first
    TOO_MANY_MEMBERS = "too_many_members"


class ConfigChangeRefused(RaftError):  # noqa: N818 - named as in etcd
    """The configuration is unchanged. ``detail`` is a human-readable explanation."""

    def __init__(self, reason: RefusalReason, detail: str) -> None:
        super().__init__(f"{reason}: {detail}")
        self.reason = reason
        self.detail = detail
