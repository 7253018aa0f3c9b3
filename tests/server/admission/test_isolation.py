"""Why each pool and each size of list exists: without it, a crowd stalls another client."""

from math import inf

import pytest

from raftkv.server.admission.rules import SHORT_PAGES
from tests.server.admission.model import (
    MIB,
    PAGE_BYTES,
    Node,
    Request,
    http_upload,
    one_page,
    stream,
    whole_list,
)

#: A request for each pool.
REQUESTS = {
    "small pages": (one_page, 200_000),
    "medium pages": (one_page, 500_000),
    "large pages": (one_page, MIB),
    "short lists": (whole_list, 4 * PAGE_BYTES),
    "long lists": (whole_list, 20 * PAGE_BYTES),
    "streams": (stream, 4 * PAGE_BYTES),
    "uploads": (http_upload, MIB),
    "slow uploads": (http_upload, MIB),
}


def merge(admission, removed, kept):
    """Put the requests of one pool into another."""
    lists = admission._short_lists, admission._long_lists, admission._streams
    pools = dict(zip(REQUESTS, (*admission._pages, *lists, *admission.writes.pools), strict=True))
    transfer = admission.budget.transfer
    admission.budget.transfer = lambda share, pool: transfer(
        share, pools[kept] if pool is pools[removed] else pool
    )


@pytest.mark.parametrize("is_merged", [False, True])
@pytest.mark.parametrize(
    ("slow", "other"),
    [
        ("medium pages", "small pages"),
        ("large pages", "medium pages"),
        ("large pages", "short lists"),
        ("short lists", "small pages"),
        ("long lists", "short lists"),
        ("streams", "long lists"),
        ("slow uploads", "uploads"),
    ],
)
def test_slow_clients_stall_another_request_only_in_the_same_pool(slow, other, is_merged):
    node, (kind, size) = Node(24 * MIB), REQUESTS[slow]
    if is_merged:  # reads begin in the pool of short lists, so that one must stay
        merge(node.admission, *((other, slow) if slow == "short lists" else (slow, other)))
    options = {"size": size, "rate": 150_000, "timeout": inf, "leaves_after": 6}
    crowd = [Request(kind, f"a/{n}", **options) for n in range(40 if kind is http_upload else 100)]
    kind, size = REQUESTS[other]
    request = Request(kind, "a/x", at=3, size=size)
    node.run([*crowd, request])
    assert (request.outcome == "done" and request.ended_at < 5) is not is_merged


@pytest.mark.parametrize("is_merged", [False, True])
@pytest.mark.parametrize("size", range(7))
def test_a_list_fails_behind_longer_ones_only_in_the_same_queue(size, is_merged):
    node, pages = Node(), SHORT_PAGES << size
    if is_merged:
        del node.admission.reads.permits[size]
    request = Request(stream, "a/x", size=pages * 3 // 4 * PAGE_BYTES, timeout=inf)
    request.leaves_after = seconds = 8 * request.cpu_seconds
    options = {"size": 2 * pages * PAGE_BYTES, "timeout": inf, "leaves_after": seconds + 0.01}
    node.run([*(Request(whole_list, f"a/{n}", **options) for n in range(8)), request])
    assert request.outcome == ("left" if is_merged else "done")
