"""This store and the released ones agree on what a log does, and on copies of the result."""

import io
import os
import subprocess
import sys
from contextlib import closing

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftkv.kv.commands import RaiseLevel
from raftkv.kv.store import Store
from raftkv.levels import LEVELS
from raftkv.lmdb_store.environment import LmdbEngineFactory
from tests.kv.random_logs import apply_entry, random_log
from tests.kv.support import DETERMINISTIC, all_commands, dump, entry, open_engine, pausing_store
from tests.process.upgrades.released import check_out
from tests.releases import LIVE_RELEASES, each_live_release, each_release_with_etcd

pytestmark = pytest.mark.long

# For each log: apply it, and take a copy in the middle. If it gets our copy, it checks the format
# that a header would name, installs the copy, and applies the rest again.
RELEASED = """
import io, os, sys
import msgspec
from raftkv.kv import records
from raftkv.kv.store import Store
from raftkv.raft.messages import Entry, EntryType
if os.path.exists(records.__file__.replace("records", "lmdb_environment")):  # before 0.3
    from raftkv.kv.lmdb_environment import LmdbEngineFactory
else:
    from raftkv.lmdb_store.environment import LmdbEngineFactory

assert records.__file__.startswith(os.getcwd())

def call(instance, action):
    name = "start_" + action
    return getattr(instance, name if hasattr(instance, name) else "begin_" + action)()

def hashes(store, batches):
    for data in batches:
        store.apply([Entry(1, store.applied_index + 1, EntryType.NORMAL, data)])
        yield store.chain_hash

factory = LmdbEngineFactory(os.path.abspath("theirs"), os.getcwd())
results = []
requests = msgspec.msgpack.decode(sys.stdin.buffer.read())
for first, second, our_copy, header_format, level in requests:
    store = Store(factory.rebuild("the next log"))
    own = list(hashes(store, first))
    copy, file = call(store.engine, "copy"), io.BytesIO()
    copy.write_to(file)
    copy.close()
    own += hashes(store, second)
    again = None
    if our_copy is not None:
        from raftkv.levels import SNAPSHOT_FORMATS
        assert header_format in SNAPSHOT_FORMATS
        install = factory.start_install()
        install.read_from(io.BytesIO(our_copy), len(our_copy))
        store = Store(install.finish())
        assert store.command_level.number == level
        again = list(hashes(store, second))
    results.append((own, file.getvalue(), again))
sys.stdout.buffer.write(msgspec.msgpack.encode(results))
"""


def hashes(store, log):
    found = []
    for next_entry in log:
        apply_entry(store, next_entry)
        found.append(store.chain_hash)
    return found


def logs_from_strategies(count, level):
    logs = []

    @settings(DETERMINISTIC, max_examples=count, suppress_health_check=list(HealthCheck))
    @given(st.lists(all_commands, min_size=30, max_size=30))
    def collect(commands):
        commands = [RaiseLevel(level), *commands] if level else commands
        logs.append([entry(index, command) for index, command in enumerate(commands, start=1)])

    collect()
    return logs


@each_release_with_etcd
def test_hashes_and_copies_agree_with_the_released_store(tmp_path, release):
    """The copies of a release at level 0 have format 3."""
    compare(tmp_path, release, release.level)


@each_live_release
def test_a_copy_at_level_0_keeps_that_level_in_the_released_store(tmp_path, release):
    compare(tmp_path, release, 0)


def compare(tmp_path, release, level):
    check_out(release, tmp_path / "released")
    is_live = release in LIVE_RELEASES
    logs = [random_log(seed, 300, level=level) for seed in range(20)]
    logs += logs_from_strategies(20, level)
    requests, ours = [], []
    for log in logs:
        first, second = log[: len(log) // 2], log[len(log) // 2 :]
        with open_engine("lmdb") as engine:
            store, file = Store(engine), io.BytesIO()
            expected = hashes(store, first)
            with closing(engine.start_copy()) as copy:
                copy.write_to(file)
            in_the_middle = dump(engine)
            expected += hashes(store, second)
            ours.append((second, expected, in_the_middle, dump(engine)))
        with open_engine("lmdb") as engine:
            assert hashes(pausing_store(engine, chunk_keys=1), log) == expected
        batches = [e.data for e in first], [e.data for e in second]
        our_copy = file.getvalue() if is_live else None
        requests.append((*batches, our_copy, LEVELS[level].snapshot_format, level))

    done = subprocess.run(
        [sys.executable, "-c", RELEASED],
        input=msgspec.msgpack.encode(requests),
        stdout=subprocess.PIPE,
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(tmp_path / "released" / "node")},
        check=True,
    )

    factory = LmdbEngineFactory(str(tmp_path / "ours"), str(tmp_path))
    factory.open()
    for (second, expected, in_the_middle, at_the_end), (theirs, their_copy, from_our_copy) in zip(
        ours, msgspec.msgpack.decode(done.stdout), strict=True
    ):
        assert theirs == expected
        assert from_our_copy == (expected[-len(second) :] if is_live else None)
        install = factory.start_install()
        install.read_from(io.BytesIO(their_copy), len(their_copy))
        engine = install.finish()
        assert dump(engine) == in_the_middle
        assert hashes(Store(engine), second) == expected[-len(second) :]
        assert dump(engine) == at_the_end
    factory.close_clean(engine)
