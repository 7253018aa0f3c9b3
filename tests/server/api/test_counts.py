"""Cached counts, compared with the keys that the store had at each revision."""

import random

import pytest

from raftkv.kv.changes import ChangesAfter
from raftkv.kv.commands import (
    Command,
    Compact,
    Delete,
    DeleteRange,
    Put,
    Txn,
    encode_command,
)
from raftkv.kv.ranges import Range, read_range
from raftkv.server.problems import DEADLINE, Refused
from tests.server.api.support import service_of
from tests.server.http.fake_driver import FakeDriver


def key(number: int) -> bytes:
    return b"%04d" % number


def apply(driver: FakeDriver, *commands: Command) -> None:
    driver.apply(*map(encode_command, commands))


def filled() -> FakeDriver:
    driver = FakeDriver()
    apply(driver, *(Put(key(number), b"") for number in range(0, 2000, 2)))
    return driver


async def total(counts, driver: FakeDriver, scan: Range, seconds: float = 60) -> int:
    page = read_range(driver.store.engine, driver.store.revision, scan)
    return await counts.total(scan, page, page.count, seconds)


def a_command(rng: random.Random, revision: int) -> Command:
    number = rng.randrange(2000)
    put, delete = Put(key(number), b""), Delete(key(number))
    if rng.random() < 0.05:
        return Compact(revision)
    delete_range = DeleteRange(key(number), key(number + rng.choice((5, 5, 200))), 0)
    return rng.choice((put, put, put, delete, delete_range, Txn((), (put, delete, put), (), 9, 9)))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(5))
async def test_counts_follow_changes_and_compactions(seed: int) -> None:
    rng, driver = random.Random(seed), filled()
    counts, store = service_of(driver).pager.counts, driver.store
    keys_at = {}
    for _ in range(100):
        for _ in range(rng.choice((0, 1, 3))):
            apply(driver, a_command(rng, store.revision))
        keys_at[store.revision] = list(driver.items)
        revision = rng.choice([at for at in keys_at if at >= store.compacted_revision][-3:])
        start, end = rng.choice(((b"", None), (key(300), key(1900))))
        scan = Range(start, end, revision, rng.random() < 0.3, limit=5, is_packed=True)
        expected = sum(start <= each < (end or b"z") for each in keys_at[revision])
        assert await total(counts, driver, scan) == expected
    assert ChangesAfter in map(type, driver.queries)


async def test_a_range_is_counted_once_for_all_pages_and_nearby_revisions() -> None:
    driver = filled()
    counts = service_of(driver).pager.counts
    assert await total(counts, driver, Range(limit=10, is_packed=True)) == 1000
    driver.queries.clear()
    assert await total(counts, driver, Range(key(18) + b"\0", limit=10, is_packed=True)) == 990
    assert driver.queries == []
    apply(driver, Put(key(1), b""), Put(key(2), b""), Delete(key(4)), Delete(key(6)))
    assert await total(counts, driver, Range(limit=10)) == 999
    assert [type(query) for query in driver.queries] == [ChangesAfter]


async def test_a_range_is_counted_again_after_large_writes() -> None:
    driver = filled()
    counts = service_of(driver).pager.counts
    await total(counts, driver, Range(end=b"a", limit=10))
    for _ in range(30):
        apply(driver, Put(b"other", bytes(1 << 20)))
    driver.queries.clear()
    assert await total(counts, driver, Range(end=b"a", limit=10)) == 1000
    assert [type(query) for query in driver.queries] == [ChangesAfter, Range]


async def test_a_count_ends_at_its_deadline() -> None:
    driver = filled()
    with pytest.raises(Refused) as raised:
        await total(service_of(driver).pager.counts, driver, Range(limit=10), seconds=0)
    assert raised.value.problem.kind is DEADLINE
