"""The change feed, compared with the model for every start revision, range and page size."""

from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from raftkv.kv.budget import Budget
from raftkv.kv.changes import (
    Changes,
    ChangesAfter,
    KeyChange,
    LastChange,
    LastChanged,
    last_change,
    read_changes,
)
from raftkv.kv.commands import (
    Command,
    Compact,
    Delete,
    DeleteRange,
    GrantLease,
    Put,
    Sweep,
    Txn,
)
from raftkv.kv.engine import Engine
from raftkv.kv.store import RevisionCompacted, Store
from tests.kv.model import Model
from tests.kv.support import DETERMINISTIC, KEYS, commands, entry, open_engine

ENGINES = ("memory", "lmdb")

bounds = st.sampled_from((b"", *KEYS, b"a\x01", b"zz"))
queries = st.builds(
    ChangesAfter,
    revision=st.just(0),
    start=bounds,
    end=st.none() | bounds,
    records_max=st.integers(1, 5),
    bytes_max=st.integers(1, 200),
    with_previous=st.booleans(),
)


def feed_of(engine: Engine, store_revision: int, requested: ChangesAfter) -> list[Changes]:
    """Read all pages, each starting where the previous one ended."""
    pages: list[Changes] = []
    while True:
        with engine.budget:
            page = read_changes(engine, store_revision, requested)
        pages.append(page)
        assert page.store_revision == store_revision
        if page.revision == store_revision:
            return pages
        assert page.revision > requested.revision, "the feed makes no progress"
        requested = replace(requested, revision=page.revision)


def expected(model: Model, requested: ChangesAfter) -> list[KeyChange]:
    return [
        change if requested.with_previous else replace(change, previous=None)
        for change in model.changes
        if change.revision > requested.revision
        and change.key >= requested.start
        and (requested.end is None or change.key < requested.end)
    ]


def check(engine: Engine, content: Sequence[Command], requested: ChangesAfter) -> None:
    store, model = Store(engine), Model()
    store.apply([entry(1, *content)])
    for command in content:
        model.execute(command)
    for after in range(store.revision + 1):
        asked = replace(requested, revision=after)
        if after < store.compacted_revision:
            with pytest.raises(RevisionCompacted) as raised:
                read_changes(engine, store.revision, asked)
            assert raised.value.oldest == store.compacted_revision
            continue
        pages = feed_of(engine, store.revision, asked)
        found = [change for page in pages for change in page.changes]
        assert found == expected(model, asked)
        passed = after
        for page in pages:
            # No revision is split across two pages.
            assert all(passed < change.revision <= page.revision for change in page.changes)
            passed = page.revision
    for key in KEYS:
        found_last = last_change(engine, store.revision, store.compacted_revision, LastChange(key))
        item = model.items.get(key)
        last = max((change.revision for change in model.changes if change.key == key), default=0)
        if item is None and last <= store.compacted_revision:
            assert found_last.changed_at in (0, last)  # 0 if already swept
        else:
            assert found_last.changed_at == last
        assert found_last.item == item


@pytest.mark.parametrize("kind", ENGINES)
def test_feed_is_complete_for_any_page_size(kind: str) -> None:
    @settings(DETERMINISTIC, max_examples=150 if kind == "memory" else 40)
    @given(st.lists(commands, max_size=14), queries)
    def run(content: list[Command], requested: ChangesAfter) -> None:
        with open_engine(kind) as engine:
            check(engine, content, requested)

    run()


@pytest.mark.parametrize("kind", ENGINES)
def test_feed_continues_from_the_compacted_revision(kind: str) -> None:
    @settings(DETERMINISTIC, max_examples=100 if kind == "memory" else 30)
    @given(st.lists(commands, max_size=10), st.integers(0, 9), st.booleans(), queries)
    def run(
        content: list[Command], compacted: int, is_swept: bool, requested: ChangesAfter
    ) -> None:
        with open_engine(kind) as engine:
            tail: list[Command] = [Compact(compacted), *[Sweep(1000)] * is_swept]
            check(engine, [*content, *tail, Put(b"a", b"later"), Delete(b"a")], requested)

    run()


@pytest.mark.parametrize("kind", ENGINES)
def test_split_pages_add_up_to_whole_revisions(kind: str) -> None:
    @settings(DETERMINISTIC, max_examples=100 if kind == "memory" else 30)
    @given(st.lists(commands, max_size=14), queries, st.sets(bounds), st.sets(bounds))
    def run(content, requested, excluded, with_previous) -> None:
        with open_engine(kind) as engine:
            store = Store(engine)
            store.apply([entry(1, *content, *(Put(key, b"") for key in KEYS))])
            store.apply([entry(2, DeleteRange(b"", None, 50))])
            asked = replace(requested, revision=store.compacted_revision)
            whole = replace(asked, records_max=999, bytes_max=1 << 30, with_previous=True)
            wanted = [
                change if change.key in with_previous else replace(change, previous=None)
                for change in read_changes(engine, store.revision, whole).changes
                if change.key not in excluded
            ]
            asked = replace(
                asked,
                may_split=True,
                selects_key=lambda key: key not in excluded,
                with_previous=with_previous.__contains__,
            )
            found = []
            while asked.revision < store.revision:
                page = read_changes(engine, store.revision, asked)
                assert len(page.changes) <= asked.records_max
                found += page.changes
                complete = [change for change in wanted if change.revision <= page.revision]
                assert found[: len(complete)] == complete
                assert page.resume is not None or found == complete
                asked = replace(asked, revision=page.revision, resume=page.resume)
            assert found == wanted

    run()


def test_part_of_a_revision_is_read_again_by_its_positions() -> None:
    with open_engine("memory") as engine:
        store = Store(engine)
        store.apply([entry(1, *(Put(b"%d" % n, b"v") for n in range(9)))])
        store.apply([entry(2, DeleteRange(b"", None, 50), Put(b"x", b""))])
        page = read_changes(engine, store.revision, ChangesAfter(9))
        again = ChangesAfter(9, resume=page.positions[3], last=page.positions[5])
        assert read_changes(engine, store.revision, again).changes == page.changes[3:6]
        # Records beyond the store's revision belong to a command that is still being applied.
        assert read_changes(engine, 10, ChangesAfter(9)).changes == page.changes[:-1]


@pytest.mark.parametrize("kind", ENGINES)
def test_quiet_ranges_skip_the_changes_of_other_keys(kind: str) -> None:
    noise = [Put(b"m%d" % n, b"") for n in range(500)]
    quiet = [Put(b"a", b"1"), Put(b"z", b"1"), Put(b"a", b"2"), Delete(b"z")]
    with open_engine(kind) as engine:
        store = Store(engine)
        for index, command in enumerate(quiet, start=1):
            store.apply([entry(index, *noise, command)])
        store.apply([entry(5, *noise)])
        engine.set_budget(Budget(8))
        asked = ChangesAfter(
            0,
            records_max=2,
            selects_key=lambda key: key in (b"a", b"z"),
            ranges=((b"a", b"b"), (b"z", None)),
        )
        pages = feed_of(engine, store.revision, asked)
    revisions = [[change.revision for change in page.changes] for page in pages]
    assert revisions == [[501], [1002], [1503], [2004], []]


def test_a_range_with_many_versions_is_scanned() -> None:
    with open_engine("memory") as engine:
        store = Store(engine)
        store.apply([entry(1, *(Put(b"k%03d" % (999 - n), b"") for n in range(600)))])
        pages = feed_of(engine, store.revision, ChangesAfter(0, b"k", b"l", records_max=50))
    assert [change.revision for page in pages for change in page.changes] == [*range(1, 601)]


def test_revision_is_never_split() -> None:
    with open_engine("memory") as engine:
        store = Store(engine)
        store.apply([entry(1, *(Put(b"%d" % n, b"v") for n in range(50)))])
        store.apply([entry(2, DeleteRange(b"", None, 50), Put(b"x", b""))])
        asked = ChangesAfter(50, records_max=1, bytes_max=1, with_previous=True)
        page = read_changes(engine, store.revision, asked)
        assert (len(page.changes), page.revision) == (50, 51)
        assert {change.previous.value for change in page.changes if change.previous} == {b"v"}
        page = read_changes(engine, store.revision, replace(asked, revision=51))
        assert (len(page.changes), page.revision) == (1, 52)


def test_a_transaction_that_writes_a_key_twice_is_seen_twice() -> None:
    with open_engine("memory") as engine:
        store = Store(engine)
        store.apply([entry(1, Txn((), (Put(b"k", b"1"), Put(b"k", b"2"), Delete(b"k")), (), 9, 9))])
        changes = read_changes(engine, 1, ChangesAfter(0, with_previous=True)).changes
        assert [
            (
                change.revision,
                change.item.value if change.item else None,
                change.previous.value if change.previous else None,
            )
            for change in changes
        ] == [(1, b"1", None), (1, b"2", b"1"), (1, None, b"2")]


def test_revisions_without_a_key_change_are_skipped() -> None:
    with open_engine("memory") as engine:
        store = Store(engine)
        store.apply([entry(1, GrantLease(1000, 9), Put(b"k", b""), GrantLease(1000, 9))])
        assert store.revision == 3
        page = read_changes(engine, 3, ChangesAfter(0, records_max=1))
        assert ([change.revision for change in page.changes], page.revision) == ([2], 3)
        assert read_changes(engine, 3, ChangesAfter(3)) == Changes((), 3, 3)


def test_a_key_that_never_existed_has_no_last_change() -> None:
    with open_engine("memory") as engine:
        store = Store(engine)
        store.apply([entry(1, Put(b"a", b""), Put(b"c", b""), Delete(b"c"))])
        assert last_change(engine, 3, 0, LastChange(b"b")) == LastChanged(None, 0, 3, 0)
        assert last_change(engine, 3, 0, LastChange(b"c")) == LastChanged(None, 3, 3, 0)
