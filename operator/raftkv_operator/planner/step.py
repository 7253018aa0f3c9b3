"""What an operation asks of one pass: actions to perform, or a reason to wait."""

from enum import StrEnum

from msgspec import Struct, structs

from raftkv_operator.model.reasons import Reason
from raftkv_operator.planner.actions import Action

POLL_SECONDS = 1.0


class StepName(StrEnum):
    """The values of `status.operation.step`."""

    # Adding a member
    START_POD = "StartPod"
    ADD_LEARNER = "AddLearner"
    PROMOTE_LEARNER = "PromoteLearner"
    REMOVE_LEARNER = "RemoveLearner"

    # Restarting or removing a member
    WAIT_FOR_POD = "WaitForPod"
    WAIT_FOR_SPACE = "WaitForSpace"
    TRANSFER_LEADER = "TransferLeader"
    DRAIN = "Drain"
    RESTART_POD = "RestartPod"
    REPLACE_POD = "ReplacePod"
    REMOVE_MEMBER = "RemoveMember"

    # Replacing a member or its volume
    UPDATE_TEMPLATE = "UpdateTemplate"
    DELETE_CLAIM = "DeleteClaim"
    DISCARD_POD = "DiscardPod"
    REPLACE_MEMBER = "ReplaceMember"
    LEAVE_JOINT = "LeaveJoint"

    # Hibernation
    RECORD_MEMBERS = "RecordMembers"
    STOP_PODS = "StopPods"
    START_PODS = "StartPods"

    # Recovery from a loss of quorum
    BEGIN_CLUSTER = "BeginCluster"
    RETURN = "Return"
    DISCARD_REST = "DiscardRest"

    # TLS
    RESTART = "Restart"
    TLS_STEP_0 = "Step0"
    TLS_STEP_1 = "Step1"
    TLS_STEP_2 = "Step2"
    TLS_STEP_3 = "Step3"
    TRUST = "Trust"
    FORGET = "Forget"

    # Several operations
    ANNOUNCE = "Announce"
    RECORD = "Record"


class Fault(Struct, frozen=True):
    """A problem to report in the Degraded condition."""

    reason: str  # a `Reason`, or a node's problem code
    message: str


class Wait(Struct, frozen=True):
    """A request to reconcile again after a delay, even without a watch event."""

    seconds: float
    reason: str


class Operation(Struct, frozen=True):
    """A multi-step operation and its current step."""

    type: Reason
    step: StepName
    target: str | None = None  # a pod


class Step(Struct, frozen=True, kw_only=True):
    """The actions or the wait that an operation needs in this pass."""

    operation: Operation | None = None
    actions: tuple[Action, ...] = ()
    ahead: tuple[str, ...] = ()  # descriptions of the later steps
    wait: Wait | None = None
    problem: Fault | None = None
    is_stuck: bool = False  # the wait may never end, so other operations may overtake it
    runs_alone: bool = False  # the pass does nothing else, and repairs no object
    afterward: tuple[Action, ...] = ()  # actions for the very end of the pass

    @property
    def is_blocked(self) -> bool:
        """Whether a problem keeps the operation from starting."""
        return self.operation is None and self.problem is not None

    @property
    def is_healing(self) -> bool:
        """Whether the step restores lost voters, which no problem with the spec may hold up."""
        kinds = (Reason.REPLACE_MEMBER, Reason.RECOVER_QUORUM)
        return self.operation is not None and self.operation.type in kinds

    def part_of(self, kind: Reason) -> Step:
        """Return this step for an operation that borrows it from another."""
        assert self.operation is not None
        return structs.replace(self, operation=structs.replace(self.operation, type=kind))


def waiting(
    operation: Operation, reason: str, *, ahead: tuple[str, ...] = (), is_stuck: bool = False
) -> Step:
    wait = Wait(POLL_SECONDS, reason)
    return Step(operation=operation, ahead=ahead, wait=wait, is_stuck=is_stuck)


def acting(operation: Operation, *actions: Action, ahead: tuple[str, ...] = ()) -> Step:
    return Step(operation=operation, actions=actions, ahead=ahead)
