"""The table of command levels, against the releases that introduced them."""

import pytest

from raftkv import __version__
from raftkv.kv.engine import StoreError, Table
from raftkv.kv.records import FORMAT, LEVEL_KEY, OLD_FORMAT
from raftkv.kv.store import Store
from raftkv.levels import LATEST_LEVEL, LEVELS, SNAPSHOT_FORMATS
from tests.kv.memory_engine import MemoryEngineFactory
from tests.releases import LIVE_RELEASES, RELEASES


def test_each_level_names_the_first_live_release_that_reads_it():
    assert {release.level for release in RELEASES} | {LATEST_LEVEL.number} == LEVELS.keys()
    for level in LEVELS.values():
        readers = [each.version for each in LIVE_RELEASES if each.level >= level.number]
        assert [*readers, __version__][0] == f"{level.first_release}.0"


def test_each_raised_level_has_a_new_snapshot_format_and_the_old_one_is_read():
    formats = [level.snapshot_format for level in sorted(LEVELS.values())]
    assert formats[:2] == [FORMAT, FORMAT]
    assert formats[1:] == sorted(set(formats))
    assert OLD_FORMAT in SNAPSHOT_FORMATS


def test_a_store_of_a_later_level_is_not_opened():
    engine, later = MemoryEngineFactory().open(), LATEST_LEVEL.number + 1
    with engine.write() as writer:
        writer.put(Table.META, LEVEL_KEY, bytes((later,)))
    with pytest.raises(StoreError, match=f"command level {later}, which needs a later release"):
        Store(engine)
