"""How a node divides its volume among the store, the snapshots and the log.

The store's pages may take a quarter of the volume, because the worst moment needs nearly four times
their size. With 200 MiB of pages:

    200   the store
    200   the last snapshot
    200   the next snapshot, a snapshot being received, or a rewrite of the store
    100   the log since the last snapshot
    100   pages that cannot be reused while a snapshot is written, and the records of deletions

The quota counts logical bytes, and pages take one to five times as much, depending on the sizes of
keys and values. So a volume's capacity is scaled by the ratio that the store has at the moment.
"""

from typing import Final

#: Chosen for the memory and restart time of a typical node. Smaller volumes get a lower quota.
QUOTA_BYTES_DEFAULT: Final = 2 << 30
_TIMES_STORE: Final = 4
_SPARE_BYTES: Final = 200 << 20  # what `store_share_bytes` sets aside at most
_SEGMENT_BYTES_MIN: Final = 1 << 20
_SEGMENT_BYTES_MAX: Final = 16 << 20
#: For the identity file and the store's next commit.
COMMIT_BYTES: Final = 4 << 20
#: What a large command may write before a lack of space is noticed.
LARGE_COMMAND_BYTES: Final = 2 * COMMIT_BYTES


def default_quota_bytes(volume_bytes: int) -> int:
    fitting = (volume_bytes - _SPARE_BYTES) // _TIMES_STORE
    return max(_SEGMENT_BYTES_MIN, min(QUOTA_BYTES_DEFAULT, fitting))


def segment_bytes(volume_bytes: int) -> int:
    """Return the size of a log segment."""
    return max(_SEGMENT_BYTES_MIN, min(_SEGMENT_BYTES_MAX, volume_bytes >> 26 << 20))


def margin_bytes(volume_bytes: int) -> int:
    """Return the free space that only deletes, renewals and writes in flight may use."""
    return min(8 * _SEGMENT_BYTES_MAX, volume_bytes // 16)


def log_bytes_max(usable_bytes: int) -> int:
    """Return the bound on a log that is longer than half of the last snapshot."""
    return max(_SEGMENT_BYTES_MIN, usable_bytes // 10)


def reserve_bytes(segment_bytes: int) -> int:
    """Return the size of the reserve: a segment for recovery, and one for the log to continue."""
    return 2 * segment_bytes + COMMIT_BYTES


def store_share_bytes(usable_bytes: int, volume_bytes: int, segment_bytes: int) -> int:
    """Return the limit on the store's pages, given the free space plus this node's own files."""
    # The log's first and last segment are only partly in use.
    spare_bytes = 2 * segment_bytes + reserve_bytes(segment_bytes) + margin_bytes(volume_bytes)
    return (usable_bytes - spare_bytes) // _TIMES_STORE


def missing_bytes(share_bytes: int, used_bytes: int) -> int:
    """Return how much more free space would raise ``share_bytes`` to ``used_bytes``."""
    return max(0, _TIMES_STORE * (used_bytes - share_bytes))


def capacity_bytes(share_bytes: int, used_bytes: int, logical_bytes: int) -> int:
    """Return the logical size at which the store's pages will reach ``share_bytes``.

    The store now has ``logical_bytes`` on ``used_bytes`` of pages.
    """
    if share_bytes <= 0:
        return 0
    # The ratio of the two sizes means nothing while the store is almost empty.
    logical_per_used = (logical_bytes + COMMIT_BYTES) / (used_bytes + COMMIT_BYTES)
    return max(0, logical_bytes + int((share_bytes - used_bytes) * min(1.0, logical_per_used)))


assert store_share_bytes(_SPARE_BYTES, 1 << 40, _SEGMENT_BYTES_MAX) >= 0, "the sizing rule holds"
