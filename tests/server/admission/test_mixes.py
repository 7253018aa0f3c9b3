"""Generated mixes of clients, and mutants which show that these checks find real faults."""

from math import inf
from random import Random

import pytest

from raftkv.server.admission.memory_budget import MemoryBudget
from raftkv.server.admission.rules import Admission
from raftkv.server.admission.state import Refusal
from tests.server.admission.model import (
    DECODING,
    MIB,
    PAGE_BYTES,
    PAGE_SECONDS,
    Node,
    Request,
    Retrier,
    grpc_upload,
    http_page,
    http_upload,
    one_page,
    sorted_list,
    stream,
    whole_list,
)

SEEDS = range(16)
BUDGETS = 48 * MIB, 128 * MIB  # with a memory limit of 256 MiB, and with none


def ordinary_group(random, name, budget, *, has_all_memory):
    """Return the requests of one program. They need at most 1 s of CPU time."""
    at, uploads = random.uniform(0, 1), random.choice([http_upload, grpc_upload])

    def many(count, kind, *, is_one_connection, **options):
        connections = [f"{name}:{0 if is_one_connection else n}" for n in range(count)]
        return [Request(kind, each, at=at, **options) for each in connections]

    is_one = random.random() < 0.5
    match random.randrange(8):
        case 0:  # slow links
            return many(budget // 3 // MIB, uploads, is_one_connection=False, rate=1e6)
        case 1:  # an import, which sends more than half of the budget at once
            count = budget * 6 // 10 // 68_000
            is_one |= not has_all_memory
            return many(count, grpc_upload, is_one_connection=is_one, size=68_000, timeout=100)
        case 2:
            return many(40, whole_list, is_one_connection=is_one, size=12 * PAGE_BYTES)
        case 3:
            return many(3, sorted_list, is_one_connection=is_one, size=budget // 2, timeout=60)
        case 4:  # exports to a slow disk, and lists on the same connection
            exports = many(8, stream, is_one_connection=True, size=10 * MIB, rate=5e5, timeout=inf)
            return exports + many(3, whole_list, is_one_connection=True)
        case 5:
            return many(100, one_page, is_one_connection=is_one, size=PAGE_BYTES)
        case 6:  # a distant quorum
            return many(40, uploads, is_one_connection=False, quorum_seconds=1.0)
        case _:
            return many(3, whole_list, is_one_connection=is_one, size=80 * PAGE_BYTES)


def ordinary_mix(random, budget, *, is_alone):
    """Return one or two programs at a time, which need at most half of the node's CPU time."""
    requests = []
    for start, count in ((0, 2), (25, 2), (50, 1)):
        for number in range(count):
            name = f"host{random.randrange(2)}/{number}"
            has_all_memory = is_alone and count == 1
            group = ordinary_group(random, name, budget, has_all_memory=has_all_memory)
            for request in group:
                request.at += start
            requests += group
    return requests


def nuisance(random, budget):
    """Return the requests of one client that is slow, stalled or impatient."""
    rate = random.choice([0, 2e5])
    match random.randrange(6):
        case 0:
            times, size = [number / 10 for number in range(510)], 3 * PAGE_BYTES
            return [Request(whole_list, "x/1", at=at, size=size, timeout=0.01) for at in times]
        case 1:
            return [Request(stream, "x/1", size=4 * MIB, rate=rate) for _ in range(200)]
        case 2:
            return [Request(stream, f"x/{n}", size=8 * MIB, rate=rate) for n in range(64)]
        case 3:
            return [Request(grpc_upload, "x/1", rate=rate, timeout=inf) for _ in range(100)]
        case 4:
            return [Request(http_upload, f"x/{n}", rate=0) for n in range(60)]
        case _:
            return [Request(sorted_list, "x/1", size=budget, rate=0, timeout=inf)]


def any_mix(random, budget):
    kinds = [http_upload, grpc_upload, one_page, whole_list, stream, sorted_list]
    requests = []
    for number in range(random.randint(2, 6)):
        kind, connections = random.choice(kinds), random.choice([1, 5, 1000])
        size = random.choice([70_000, MIB, 2 * MIB])
        if kind in (whole_list, stream, sorted_list):
            size = random.choice([MIB, 8 * MIB, budget])
        for _ in range(random.choice([3, 6]) if size == budget else random.choice([10, 150])):
            request = Request(
                kind,
                f"{number % 3}/{number}:{random.randrange(connections)}",
                at=random.uniform(0, random.choice([0, 5])),
                timeout=random.choice([0.3, 5, 60, inf]),
                size=size,
                rate=random.choice([inf, inf, inf, 1e7, 1e6 if size <= 2 * MIB else 1e7, 0]),
                quorum_seconds=random.choice([0.005, 0.005, 2]),
                leaves_after=random.choice([inf, inf, random.uniform(0, 3)]),
            )
            requests.append(request)
    return requests


def assert_all_served(requests):
    failed = [
        (each, each.outcome)
        for each in requests
        if each.outcome != "done" or each.waited_seconds > each.timeout_seconds
    ]
    assert not failed


def check_ordinary_mix(seed, mutant=Admission):
    random = Random(seed)
    budget = random.choice(BUDGETS)
    assert_all_served(Node(budget, mutant).run(ordinary_mix(random, budget, is_alone=True)))


def check_mix_with_nuisance(seed, mutant=Admission):
    random = Random(seed)
    budget = random.choice(BUDGETS)
    requests = ordinary_mix(random, budget, is_alone=False)
    Node(budget, mutant).run(requests + nuisance(random, budget))
    assert_all_served(requests)


def check_any_mix(seed, mutant=Admission):
    random = Random(seed)
    budget = random.choice([24 * MIB, *BUDGETS])
    for request in Node(budget, mutant).run(any_mix(random, budget)):
        if request.outcome is Refusal.DEADLINE:
            assert request.waited_seconds > max(0.75, 1 - 0.1 / request.timeout_seconds) * (
                request.timeout_seconds
            )
        elif request.outcome is Refusal.STALLED:
            assert not request.rate


def check_retrying_crowd(seed, mutant=Admission):
    """All are served, and three quarters in twice the time that all need one after the other."""
    random = Random(seed)
    node, count, pages = Node(128 * MIB, mutant), 30, 50
    kind, parts = [(whole_list, 1), (stream, 1), (http_page, 5), (http_page, 50)][seed % 4]
    alone = pages * PAGE_SECONDS * (1 + DECODING * (kind is http_page))
    timeout, hosts = random.uniform(3, 7) * alone, random.choice([1, count])
    options = {"pages": pages, "parts": parts, "applies": ["all", "hidden", "each"][seed % 3]}
    gap = random.choice([0, timeout / count])
    crowd = [
        Retrier(node, random, kind, f"{n % hosts}/{n}", at=n * gap, timeout=timeout, **options)
        for n in range(count)
    ]
    others = [Request(each, "x/1", at=at) for each in (whole_list, http_upload) for at in range(9)]
    assert_all_served(node.run(others))
    assert sum(each.served_at < 2 * count * alone for each in crowd) >= count * 3 / 4
    assert max(each.served_at for each in crowd) < 3 * count * alone


CHECKS = check_ordinary_mix, check_mix_with_nuisance, check_any_mix, check_retrying_crowd


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("check", CHECKS)
def test_mixes(check, seed):
    check(seed)


class UploadsTakeTurns(MemoryBudget):
    def has_spare(self, size_bytes):
        return size_bytes > 0 and super().has_spare(size_bytes)

    def pool_may_have(self, share, size_bytes):
        is_full = share.is_write and share.pool.granted_bytes >= 6 * MIB
        return not is_full and super().pool_may_have(share, size_bytes)


class OneLateRequestMeansOverload(Admission):
    def _refuse(self, share, refusal, now):
        super()._refuse(share, refusal, now)
        for other in self._waiting_since:
            if other.lane is share.lane and not other.has_started:
                other.timeout_seconds /= 4


class SortsAreRefused(Admission):
    def _wait(self, share, queue, now, *, wants_permit):
        super()._wait(share, queue, now, wants_permit=wants_permit)
        if queue is self._for_growth:
            self._refuse(share, Refusal.MEMORY, now)


class WaitingRequestsGetHalf(MemoryBudget):
    def is_used_up(self):
        return self._ungranted_bytes > self.half_bytes


class StreamsKeepTheirTurns(Admission):
    def wait_for_client(self, share, unsent_bytes, now):
        if share.kind is not stream:
            super().wait_for_client(share, unsent_bytes, now)


class FourResponsesPerConnection(MemoryBudget):
    def connection_may_have_more(self, share):
        return share.pool.granted_by_connection[share.client.connection] < 4 * PAGE_BYTES


class WritesKeepTheirTurns(Admission):
    def _return_permits_of_waiting_writes(self, now):
        pass


class OneConnectionTakesAll(MemoryBudget):
    def connection_may_have_more(self, share):
        return True


class EverySortExceedsTheBudget(MemoryBudget):
    def try_to_grow(self, share, size_bytes):
        self.grant(share, size_bytes)
        return True


class EveryPageIsCached(MemoryBudget):
    def has_spare(self, size_bytes):
        return True


class FailuresChangeNoOrder(Admission):
    def _remove(self, share, now, *, has_failed):
        super()._remove(share, now, has_failed=False)


class EachPageIsANewList(Admission):
    def continue_list(self, share, cursor):
        return super().continue_list(share, "")


@pytest.mark.parametrize(
    ("mutant", "check", "seed"),
    [
        (UploadsTakeTurns, check_ordinary_mix, 1),
        (OneLateRequestMeansOverload, check_mix_with_nuisance, 3),
        (SortsAreRefused, check_ordinary_mix, 0),
        (WaitingRequestsGetHalf, check_ordinary_mix, 1),
        (StreamsKeepTheirTurns, check_mix_with_nuisance, 13),
        (FourResponsesPerConnection, check_ordinary_mix, 0),
        (WritesKeepTheirTurns, check_ordinary_mix, 1),
        (OneConnectionTakesAll, check_mix_with_nuisance, 1),
        (EverySortExceedsTheBudget, check_ordinary_mix, 5),
        (EveryPageIsCached, check_ordinary_mix, 2),
        (FailuresChangeNoOrder, check_retrying_crowd, 4),
        (EachPageIsANewList, check_retrying_crowd, 3),
    ],
)
def test_the_checks_find_a_mutant(mutant, check, seed):
    assert seed in SEEDS
    with pytest.raises(AssertionError):
        check(seed, mutant)
