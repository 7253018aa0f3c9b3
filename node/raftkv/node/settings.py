"""The settings that a node's logic depends on.

The server derives them from its flags and its machine. The defaults here are the simulation's.
"""

from dataclasses import dataclass
from typing import Final

from raftkv.kv.pins import SAVED_BYTES_MAX
from raftkv.kv.slice import CHUNK_KEYS
from raftkv.raft import Config
from raftkv.raft.messages import Member, NodeId

LOG_BYTES_MAX: Final = 24 << 20


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """Node settings. Times are in ticks or seconds of the injected clock; sizes are in bytes."""

    name: str
    peer_url: str  # where peers find this node: "host:port"
    client_url: str  # where a client may be redirected to: "http://host:port"
    version: str

    # Heartbeat 80 ms, election timeout 300 to 550 ms. With saturated cores and half-second disk
    # stalls, this causes no election in ten minutes (make test-stable).
    tick_seconds: float = 0.02
    heartbeat_ticks: int = 4
    election_ticks: int = 15
    election_jitter_ticks: int = 12

    append_bytes_max: int = 1 << 20
    inflight_appends_max: int = 4
    uncommitted_bytes_max: int = 64 << 20
    # Limits on the entries in one Ready, and on those that one slice applies. A slice takes about 2
    # ms at 4 to 8 us per command.
    apply_bytes_max: int = 1 << 20
    slice_commands_max: int = 256
    chunk_keys: int = CHUNK_KEYS  # a larger command is applied over several turns
    segment_bytes: int = 64 << 20

    # Above this size, the store accepts only writes that free space (507).
    quota_bytes: int = 2 << 30
    # Whether the quota is the default for the volume, and so changes when the volume is resized.
    quota_follows_volume: bool = False
    # Above either limit, new idempotency keys are refused (429). No record is evicted early.
    once_count_max: int = 1_000_000
    once_bytes_max: int = 256 << 20
    # How long overwritten and deleted values can still be read and watched.
    history_keep_ms: int = 600_000
    # Older history is kept too, as long as all history fits this size and a tenth of the quota.
    history_budget_bytes: int = 0
    # Whether history is compacted early when the store is nearly full.
    compacts_for_space: bool = True
    # A snapshot is due once the log has grown by this much, and by half the last snapshot's size.
    # A small volume lowers it (`raftkv.node.space.budget`).
    snapshot_bytes_min: int = 64 << 20

    # How long a commit notification usually waits for another message to the same follower.
    commit_notice_seconds: float = 0.002
    # Limits on one entry or forwarded frame.
    batch_commands_max: int = 256
    batch_bytes_max: int = 1 << 20
    # Limits on pending writes and reads, above which new ones are refused (429).
    pending_requests_max: int = 16384
    pending_bytes_max: int = 128 << 20
    # Limit on the swept history that is kept in memory for reads in progress (`raftkv.kv.pins`).
    pinned_bytes_max: int = SAVED_BYTES_MAX
    # Limit on forwarded bytes awaiting the leader's response. It is well below the frame limit.
    forwarded_bytes_max: int = 8 << 20

    # A leader whose disk write takes longer than this transfers leadership ...
    disk_stall_transfer_seconds: float = 3.0
    # ... and any node whose disk write takes longer than this exits.
    disk_stall_exit_seconds: float = 20.0

    # How much applied log stays in memory for slightly lagging followers. A follower that is
    # further behind gets the log on disk or a snapshot. It also limits the unapplied entries.
    log_bytes_max: int = LOG_BYTES_MAX
    # Disk space that must remain free for the log when a snapshot is created or received.
    snapshot_keep_free_bytes: int = 128 << 20

    # How long all members must have run this release before an upgrade is finalized. None means
    # only on request.
    finalize_after_seconds: float | None = 24 * 3600.0

    check_invariants: bool = False

    def member(self, member_id: NodeId) -> Member:
        """Return this node as a member of a configuration."""
        return Member(member_id, self.name, self.peer_url, self.client_url)

    def raft_config(self, member_id: NodeId) -> Config:
        return Config(
            id=member_id,
            election_ticks=self.election_ticks,
            election_jitter_ticks=self.election_jitter_ticks,
            heartbeat_ticks=self.heartbeat_ticks,
            append_bytes_max=self.append_bytes_max,
            inflight_appends_max=self.inflight_appends_max,
            uncommitted_bytes_max=self.uncommitted_bytes_max,
            apply_bytes_max=self.apply_bytes_max,
            check_invariants=self.check_invariants,
        )
