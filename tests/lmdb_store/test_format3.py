"""Conversions to format 3 in several threads. `test_released_bytes.py` checks their content."""

from concurrent.futures import ThreadPoolExecutor

from raftkv.lmdb_store.compat.format3 import downgraded
from tests.kv.memory_engine import MemoryEngine


def test_a_conversion_can_start_while_another_one_ends(tmp_path):
    """File systems such as ext4 give a new file the inode number that was just freed."""

    def convert(_):
        with MemoryEngine().read() as reader, downgraded(reader, str(tmp_path), 1 << 20) as env:
            return env.stat()["entries"]

    with ThreadPoolExecutor(8) as threads:
        assert set(threads.map(convert, range(1000))) == {10}
    assert list(tmp_path.iterdir()) == []
