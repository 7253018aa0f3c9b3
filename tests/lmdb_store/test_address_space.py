"""The store's memory map in a process whose address space is limited."""

import resource
import sys

import psutil
import pytest

from raftkv.kv.engine import EngineError
from raftkv.lmdb_store.engine import LmdbEngine, check_copied


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces the limit")
def test_a_map_that_does_not_fit_names_the_limit(tmp_path):
    LmdbEngine(str(tmp_path)).close()
    data = tmp_path / "data.mdb"
    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (psutil.Process().memory_info().vms + (8 << 30), hard))
    try:
        check_copied(str(data), data.stat().st_size)  # maps only the file
        with pytest.raises(EngineError, match=r"64 GiB of address space.*ulimit -v"):
            LmdbEngine(str(tmp_path))
    finally:
        resource.setrlimit(resource.RLIMIT_AS, (soft, hard))


def test_other_errors_do_not_blame_the_address_space(tmp_path):
    (tmp_path / "data.mdb").write_bytes(b"x" * 100_000)
    with pytest.raises(EngineError) as raised:
        LmdbEngine(str(tmp_path))
    assert "address space" not in str(raised.value)
