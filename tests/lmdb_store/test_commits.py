"""The size of a commit, which blocks the event loop and must fit on the volume."""

from contextlib import closing, nullcontext

import pytest

from raftkv.kv.engine import Table
from raftkv.lmdb_store.engine import LmdbEngine


def test_appended_keys_count_toward_the_next_commit(tmp_path):
    with closing(LmdbEngine(str(tmp_path))) as engine:
        for batch in range(20):
            keys = ((b"%02d/%03d" % (batch, each)).ljust(500) for each in range(1000))
            with engine.write() as writer:
                writer.append(Table.CUR, [(key, b"") for key in keys])
            assert engine.used_bytes() - engine.size_bytes() < 8 << 20


@pytest.mark.parametrize("value_bytes", [100, 1400, 2100, 4100, 70_000])
def test_the_guard_is_told_the_size_of_the_appended_pages(tmp_path, value_bytes):
    estimates = []

    def guard(size_bytes):
        estimates.append(size_bytes)
        return nullcontext()

    with closing(LmdbEngine(str(tmp_path), guard=guard)) as engine:
        empty_bytes, numbers = engine.size_bytes(), range((1 << 20) // value_bytes)
        with engine.write() as writer:
            writer.append(Table.CUR, [(b"%08d" % each, bytes(value_bytes)) for each in numbers])
        engine.commit()
        assert sum(estimates) >= 0.99 * (engine.size_bytes() - empty_bytes)
