"""Range reads, compared with the model for every revision, order and page size."""

from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from raftkv.kv.commands import Command, Delete, Put
from raftkv.kv.engine import Engine
from raftkv.kv.outcomes import Item
from raftkv.kv.ranges import Page, Range, end_of_prefix, read_range
from raftkv.kv.store import Store
from tests.kv.memory_engine import MemoryEngine
from tests.kv.model import Model
from tests.kv.support import DETERMINISTIC, KEYS, commands, entry, open_engine

bounds = st.sampled_from((b"", *KEYS, b"a\x01", b"zz"))
ranges = st.builds(
    Range,
    start=bounds,
    end=st.none() | bounds,
    is_descending=st.booleans(),
    limit=st.integers(1, 6),
    bytes_max=st.integers(1, 30),
    scan_max=st.integers(1, 6),
    with_values=st.booleans(),
    delimiter=st.sampled_from((b"", b"a", b"\x00", b"\xff\xff")),
    prefix_bytes=st.integers(0, 2),
)


def whole_range(engine: Engine, store_revision: int, requested: Range) -> list[Page]:
    """Read all pages, each starting where the previous one ended."""
    pages: list[Page] = []
    while True:
        page = read_range(engine, store_revision, requested)
        pages.append(page)
        assert page.revision == (requested.revision or store_revision)
        assert len(page.items) + len(page.prefixes) <= requested.limit
        if page.resume is None:
            return pages
        place = "end" if requested.is_descending else "start"
        requested = replace(requested, **{place: page.resume})
        assert len(pages) < 100, "no piece brings the range forward"


def expected(items: dict[bytes, Item], requested: Range) -> tuple[list[Item], list[bytes]]:
    keys = [
        k for k in items if k >= requested.start and (requested.end is None or k < requested.end)
    ]
    found: list[Item] = []
    prefixes: list[bytes] = []
    for key in sorted(keys, reverse=requested.is_descending):
        at = key.find(requested.delimiter, requested.prefix_bytes) if requested.delimiter else -1
        if at < 0:
            found.append(items[key] if requested.with_values else replace(items[key], value=b""))
        elif key[: at + len(requested.delimiter)] not in prefixes:
            prefixes.append(key[: at + len(requested.delimiter)])
    return found, prefixes


def check(engine: Engine, content: Sequence[Command], requested: Range) -> None:
    store, model = Store(engine), Model()
    store.apply([entry(1, *content)])
    for command in content:
        model.execute(command)
    for revision, items in enumerate(model.states):
        if revision:
            asked = replace(requested, revision=revision)
            pages = whole_range(engine, store.revision, asked)
            found = [item for page in pages for item in page.items]
            prefixes = [prefix for page in pages for prefix in page.prefixes]
            assert (found, prefixes) == expected(items, requested)
            counted = whole_range(engine, store.revision, replace(asked, count_only=True))
            plain = expected(items, replace(requested, delimiter=b""))[0]
            assert sum(page.count for page in counted) == len(plain)
            assert not any(page.items or page.prefixes for page in counted)
    now = whole_range(engine, store.revision, requested)
    assert [item for page in now for item in page.items] == expected(model.items, requested)[0]


@pytest.mark.long
@settings(DETERMINISTIC, max_examples=300)
@given(st.lists(commands, max_size=12), ranges)
def test_range_in_memory_matches_the_model(content: list[Command], requested: Range) -> None:
    check(MemoryEngine(), content, requested)


@settings(DETERMINISTIC, max_examples=60)
@given(st.lists(commands, max_size=12), ranges)
def test_range_in_lmdb_matches_the_model(content: list[Command], requested: Range) -> None:
    with open_engine("lmdb") as engine:
        check(engine, content, requested)


def test_page_scans_no_more_keys_than_its_limit() -> None:
    """This holds even if nothing is found: all keys were deleted, so the history is searched."""
    engine = MemoryEngine()
    store = Store(engine)
    keys = [b"%03d" % number for number in range(100)]
    puts = [Put(key, b"") for key in keys]
    store.apply([entry(1, Put(b"zz", b""), *puts, *map(Delete, keys), Put(b"zz", b""))])
    page = read_range(engine, store.revision, Range(revision=1, scan_max=10))
    assert page == Page(1, resume=b"009\0")


@pytest.mark.parametrize(
    ("prefix", "end"),
    [(b"a", b"b"), (b"a\xff", b"b"), (b"\xff\xff", None), (b"", None), (b"a\x00", b"a\x01")],
)
def test_prefix_end(prefix: bytes, end: bytes | None) -> None:
    assert end_of_prefix(prefix) == end
