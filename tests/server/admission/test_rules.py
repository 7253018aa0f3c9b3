"""The rules of admission, one at a time and in virtual time."""

from math import inf
from random import Random

import pytest

from raftkv.server.admission.state import Refusal
from raftkv.server.config.capacity import admission_bytes
from tests.server.admission.model import (
    MIB,
    PAGE_BYTES,
    Node,
    Request,
    Retrier,
    grpc_upload,
    http_page,
    http_upload,
    sorted_list,
    stream,
    whole_list,
)


def lists(*clients, pages=10, **options):
    return [Request(whole_list, each, size=pages * PAGE_BYTES, **options) for each in clients]


def outcomes(requests):
    return {each.outcome for each in requests}


@pytest.mark.parametrize(("memory", "budget"), [(64, 24), (256, 48), (576, 128), (64_000, 128)])
def test_the_budget_follows_the_memory_up_to_a_ceiling(memory, budget):
    assert admission_bytes(memory * MIB) == budget * MIB


def test_hosts_take_turns_and_so_do_the_connections_of_each():
    node = Node()
    node.run(lists("x/1", "x/1", "a/1", "a/1", "a/1", "a/2", "b/1", "b/1"))
    order = [each.client.connection for each in node.started]
    assert order[2:] == ["a/1", "b/1", "a/2", "b/1", "a/1", "a/1"]


def test_a_write_does_not_wait_for_the_import_of_another_client():
    flood = [Request(grpc_upload, "a/1", timeout=inf) for _ in range(300)]
    other = Request(http_upload, "a/2", at=1.0)
    Node().run([*flood, other])
    assert other.ended_at - other.at < 0.2 < max(each.ended_at for each in flood) - 2
    assert outcomes([*flood, other]) == {"done"}


def test_an_upload_is_not_overtaken_for_ever_by_writes_that_need_no_grant():
    flood = [Request(http_upload, f"a/{n % 9}", at=n / 1700, size=65_536) for n in range(10_000)]
    other = Request(http_upload, "b/1", at=4.0, timeout=1)
    assert outcomes(Node(128 * MIB).run([*flood, other])) == {"done"}


def test_writes_that_do_not_finish_hold_up_no_reads():
    writes = [Request(http_upload, f"a/{n}", quorum_seconds=60) for n in range(300)]
    reads = lists("a/x", "a/y", at=4.0)
    Node().run(writes + reads)
    assert (outcomes(reads), max(each.ended_at for each in reads) < 4.2) == ({"done"}, True)


def test_writes_that_wait_for_a_quorum_let_others_into_the_node_up_to_a_limit():
    writes = [Request(http_upload, f"a/{n}", quorum_seconds=60) for n in range(30)]
    started = sum(each.outcome == "done" for each in Node(48 * MIB).run(writes))
    assert 12 < started <= 12 + 6


def test_a_write_that_exceeds_all_permits_runs_alone():
    writes = [Request(grpc_upload, f"a/{n}", size=16 * MIB) for n in range(3)]
    assert outcomes(Node(24 * MIB).run(writes)) == {"done"}


@pytest.mark.parametrize(
    ("count", "pages", "seconds"), [(60, 15, 0.3), (24, 20, 0.4), (3, 200, 4.0)]
)
def test_a_list_does_not_wait_for_much_longer_ones_to_finish(count, pages, seconds):
    long = lists(*["a/1"] * count, pages=6000 // count, timeout=inf)
    (short,) = lists("a/1", pages=pages, at=1)
    Node().run([*long, short])
    assert (outcomes([*long, short]), short.ended_at < 1 + seconds) == ({"done"}, True)


def test_slow_uploads_that_exceed_the_budget_are_served_and_delay_no_fast_one():
    slow = [Request(http_upload, f"a/{n}", rate=80_000) for n in range(60)]
    fast = [Request(kind, "a/x", at=at) for kind in (http_upload, grpc_upload) for at in range(20)]
    assert outcomes(Node(48 * MIB).run(slow + fast)) == {"done"}
    assert max(each.ended_at - each.at for each in fast) < 0.1


def test_paused_streams_that_exceed_the_budget_delay_no_list():
    paused = [Request(stream, f"a/{n % 8}", rate=0, timeout=inf) for n in range(200)]
    others = lists("a/1", at=1) + lists("a/1", at=2, pages=40)
    Node(48 * MIB).run(paused + others)
    assert max(each.ended_at - each.at for each in others) < 0.2


def test_long_lists_finish_one_after_the_other():
    ends = sorted(x.ended_at for x in Node().run(lists(*"abcdefgh", pages=500, timeout=inf)))
    assert ends[0] < ends[-1] / 2


def test_a_stream_continues_before_new_lists_start():
    export = Request(stream, "a/1", size=70 * PAGE_BYTES, rate=1e8)
    Node().run([*lists(*(f"b/{n}" for n in range(40)), pages=70, at=0.2, timeout=inf), export])
    assert export.ended_at < 1


def test_a_request_waits_for_its_whole_timeout():
    blocking = [Request(http_upload, f"a/{n}", quorum_seconds=100, timeout=1) for n in range(20)]
    waiting = Request(http_upload, "b/1", at=2.0, timeout=60)
    Node().run([*blocking, waiting])
    assert waiting.outcome is Refusal.DEADLINE
    assert 59.9 <= waiting.ended_at - waiting.at < 60


def test_the_time_of_an_upload_does_not_count_toward_its_timeout():
    uploads = [Request(http_upload, f"a/{n}", rate=1e5, timeout=1) for n in range(20)]
    assert outcomes(Node().run(uploads)) == {"done"}


@pytest.mark.parametrize("load", [3, 10])
def test_under_sustained_overload_requests_still_start_in_time(load):
    random, count = Random(1), 30 * 10 * load  # each needs 0.1 s
    times = [random.uniform(0, 30) for _ in range(count)]
    requests = [Request(stream, f"a/{at}", at=at, size=50 * PAGE_BYTES) for at in times]
    Node().run(requests)
    in_time = [x for x in requests if x.outcome == "done" and x.ended_at < min(x.at + 5, 30)]
    assert len(in_time) > 0.95 * 30 * 10


@pytest.mark.parametrize(
    ("leaving", "order"), [("", "abcdefgh"), ("a", "abhgfecd"), ("c", "abdefgh")]
)
def test_only_a_list_that_fails_midway_lets_the_newest_go_first(leaving, order):
    node, requests = Node(), lists(*"abcdefgh")
    for request in requests:
        request.leaves_after = 0.01 if request.client.host == leaving else inf
    node.run(requests)
    assert "".join(each.client.host for each in node.started) == order


@pytest.mark.parametrize(("kind", "parts", "pages"), [(whole_list, 1, 250), (http_page, 50, 20)])
def test_clients_whose_lists_can_never_finish_do_not_starve_a_patient_one(kind, parts, pages):
    node, random = Node(), Random(1)
    for n in range(8):
        options = {"at": 0, "pages": pages * parts, "parts": parts, "timeout": 0.4}
        Retrier(node, random, kind, f"a/{n}", **options).gives_up_at = 10
    (patient,) = node.run(lists("b/1", pages=pages, at=1, timeout=60))
    assert (patient.outcome, patient.ended_at < 5) == ("done", True)


def test_a_favored_list_that_is_not_continued_loses_its_place():
    node, failed = Node(), lists("a/1", leaves_after=0.01)
    first_page = Request(http_page, "b/1", at=1, cursors=(None, "next"))
    node.run([*failed, first_page])
    assert first_page.permits.favored is first_page
    node.run(lists("c/1", at=2))
    assert first_page.permits.favored is None


def test_the_client_with_the_most_requests_pays_for_full_memory():
    flood = [Request(http_upload, f"a/{n}", timeout=inf) for n in range(1000)]
    other = Request(http_upload, "b/1", timeout=inf)
    Node().run([*flood, other])
    assert (outcomes(flood), other.outcome) == ({"done", Refusal.MEMORY}, "done")


@pytest.mark.parametrize("kind", [stream, sorted_list, grpc_upload])
def test_a_stalled_client_keeps_memory_that_nobody_needs(kind):
    stalled = Request(kind, "a/1", size=2 * MIB, rate=0)
    flood = [Request(grpc_upload, f"b/{n % 50}", timeout=inf) for n in range(400)]
    Node().run([stalled, *flood, *lists("c/1", at=3.0)])
    assert stalled.outcome == "stalled"


@pytest.mark.parametrize(
    ("kind", "size", "count", "seconds"),
    [(stream, MIB, 120, 30), (sorted_list, 40 * MIB, 1, 2), (grpc_upload, MIB, 40, 2)],
)
def test_stalled_clients_lose_memory_that_another_waits_for(kind, size, count, seconds):
    stalled = [Request(kind, f"a/{n}", size=size, rate=0, timeout=inf) for n in range(count)]
    other = Request(kind, "b/1", at=1.0, size=size, timeout=60)
    Node().run([*stalled, other])
    assert (other.outcome, Refusal.STALLED in outcomes(stalled)) == ("done", True)
    assert seconds < other.ended_at < seconds + 1


def test_a_slow_reader_of_a_sorted_list_keeps_it_and_delays_only_other_large_sorts():
    slow = Request(sorted_list, "a/1", size=40 * MIB, rate=1e6)
    large = Request(sorted_list, "b/1", at=1.0, size=40 * MIB, timeout=inf)
    others = [Request(kind, "c/1", at=2.0, size=2 * MIB) for kind in (sorted_list, grpc_upload)]
    Node().run([slow, large, *others])
    assert outcomes([slow, large, *others]) == {"done"}
    assert max(each.ended_at for each in others) < 2.1
