"""The nodes' settings, as environment variables.

The pod template contains the values themselves, so that a container that restarts during an update
keeps the settings that it ran with.
"""

from msgspec import structs

from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.durations import duration_seconds
from raftkv_operator.model.objects import quantity
from raftkv_operator.model.spec import Audit

# How long a draining node keeps serving, while clients are routed away from it.
DRAIN_SECONDS = 8
# The upper limit of `raftkv node --snapshot-min-bytes`.
_SNAPSHOT_BYTES_MAX = 16 << 30
_SNAPSHOT_BYTES_DEFAULT = 64 << 20
# The log may grow to this share of the volume.
_VOLUME_PER_SNAPSHOT_BYTE = 8


def settings(cluster: Cluster) -> dict[str, str]:
    """Return the environment variables that are always set."""
    raft = cluster.spec.raft
    snapshot_bytes = int(quantity(raft.snapshot_min_bytes) or 0)
    share = int(quantity(cluster.volume_size) or 0) // _VOLUME_PER_SNAPSHOT_BYTE
    snapshot_bytes = min(snapshot_bytes, max(share, _SNAPSHOT_BYTES_DEFAULT))
    return {
        "RAFTKV_DRAIN_SECONDS": str(DRAIN_SECONDS),
        "RAFTKV_ELECTION_MS": str(raft.election_timeout_ms),
        "RAFTKV_HEARTBEAT_MS": str(raft.heartbeat_interval_ms),
        "RAFTKV_SNAPSHOT_MIN_BYTES": str(min(max(1, snapshot_bytes), _SNAPSHOT_BYTES_MAX)),
    }


def choices(cluster: Cluster) -> dict[str, str]:
    """Return the environment variables that are set only if the spec has a value."""
    storage = cluster.spec.storage
    found: dict[str, str] = {}
    if storage.history_retention is not None:
        # In seconds, so that another spelling of the value restarts no pod.
        found["RAFTKV_HISTORY_KEEP"] = f"{duration_seconds(storage.history_retention)}s"
    if storage.quota is not None:
        found["RAFTKV_QUOTA_BYTES"] = str(int(quantity(storage.quota) or 0))
    if cluster.spec.audit is Audit.WRITES:
        found["RAFTKV_AUDIT"] = "writes"
    flags = structs.asdict(cluster.spec.settings)
    if flags["max_value_bytes"] is not None:
        flags["max_value_bytes"] = int(quantity(str(flags["max_value_bytes"])) or 0)
    return found | {
        f"RAFTKV_{name.upper()}": str(value) for name, value in flags.items() if value is not None
    }
