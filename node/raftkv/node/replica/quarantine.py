"""What a node does once it knows that its data directory is wrong (`raftkv.raft.Quarantine`).

The consensus core falls silent. The process keeps running, so that it can say why, and because it
may have the last copy of some writes. It serves its status and a local backup. It refuses even
local reads, because an older copy would authorize them by users that have changed since.
"""

from typing import Final, override

from raftkv.node.core import Core
from raftkv.node.messages import Failure, FailureCode
from raftkv.node.part import Part
from raftkv.node.problems import NodeProblem, ProblemCode, Severity
from raftkv.node.replica.disk_tasks import WalWrites
from raftkv.raft import Quarantine
from raftkv.storage import quarantine_file
from raftkv.storage.recovery import Recovered

_SAVE: Final = "run `raftkv backup --local FILE` with this member as the only endpoint"


def _problem(code: ProblemCode, cause: str, advice: str) -> NodeProblem:
    message = (
        f"this member no longer votes or serves, because {cause}. {advice}. "
        "See docs/troubleshooting.md#a-member-is-in-quarantine"
    )
    return NodeProblem(code, Severity.ERROR, message)


PROBLEMS: Final = {
    Quarantine.REVERTED: _problem(
        ProblemCode.DATA_REVERTED,
        "its data directory is an older copy, which lacks writes that it has acknowledged",
        "If the other members have a leader, replace it with an empty member",
    ),
    Quarantine.CONFLICT: _problem(
        ProblemCode.DATA_CONFLICT,
        "it has committed writes that the leader lacks, so another member has lost them",
        f"It may have their only copy: before you replace it, {_SAVE}",
    ),
    Quarantine.DELETED: _problem(
        ProblemCode.DATA_DELETED,
        "its files were deleted, moved or replaced while it was running",
        f"Its process may have the last copy of the data: before you stop it, {_SAVE}",
    ),
}


def refusal_of(reason: Quarantine, name: str) -> Failure:
    """Return the response to a client, which then tries another member."""
    return Failure(FailureCode.NO_LEADER, f"{name}: {PROBLEMS[reason].message}")


class QuarantineRecord(Part):
    """Makes a quarantine outlast the process."""

    def __init__(self, wal_writes: WalWrites) -> None:
        self._wal_writes = wal_writes
        self.is_recorded = False
        self._is_writing = False

    @override
    def on_recovered(self, core: Core, recovered: Recovered) -> None:
        if recovered.quarantine is not None:
            self.is_recorded = True
            core.raft.enter_quarantine(recovered.quarantine)

    @override
    def on_slow_tick(self, core: Core, now: float) -> None:
        self.record(core)  # again, if the volume was full

    def record(self, core: Core) -> None:
        reason = core.raft.quarantine
        if reason not in quarantine_file.NAMES or self.is_recorded or self._is_writing:
            return
        self._is_writing = True
        self._wal_writes.run(lambda: quarantine_file.record_reason(reason), self._on_written)

    def _on_written(self, is_written: bool) -> None:
        self._is_writing, self.is_recorded = False, is_written
