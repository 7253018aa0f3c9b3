"""The store uses LMDB 0.9, whichever of its bundled versions py-lmdb prefers."""

import os
import subprocess
import sys

import lmdb
import pytest

from raftkv.kv.copies import encode_preamble
from raftkv.kv.engine import EngineError
from raftkv.lmdb_store.engine import NAME, LmdbEngine

WRITE_FILES = """
import sys, lmdb
from raftkv.lmdb_store.engine import LmdbEngine

assert lmdb.version()[0] == 1, "the default has not changed"
engine = LmdbEngine(sys.argv[1])
with open(f"{sys.argv[1]}/copy", "wb", buffering=0) as file:
    engine.start_copy().write_to(file)
"""


def test_the_store_and_its_copies_do_not_follow_the_default_version(tmp_path):
    environment = os.environ | {"LMDB_DEFAULT_LIB_VERSION": "1"}
    subprocess.run([sys.executable, "-c", WRITE_FILES, tmp_path], env=environment, check=True)
    copy = tmp_path / "copy"
    copy.write_bytes(copy.read_bytes()[len(encode_preamble(NAME)) :])
    for name in ("data.mdb", "copy"):
        with lmdb.open(str(tmp_path / name), subdir=False, readonly=True, lock=False) as env:
            assert env.lib_version()[:2] == (0, 9)


def test_a_store_of_another_version_is_refused(tmp_path):
    lmdb.open(str(tmp_path), lib_version=1).close()
    with pytest.raises(EngineError, match="LMDB in"):
        LmdbEngine(str(tmp_path))
