"""Archives of 0.4 and 0.5, whose segments may lack their last change, restore completely."""

import json
import shutil
from io import BytesIO
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from raftkv.backup.data_directory import opened_store
from raftkv.backup.encryption import NO_KEYS, Keys
from raftkv.backup.repository import Repository
from raftkv.backup.source import open_source
from raftkv.cli.main import main
from raftkv.kv.archive import Segment, read_segments
from raftkv.kv.commands import Delete, GrantLease, Put
from raftkv.kv.store import Store
from raftkv.times import format_time, parse_time
from tests.backup.support import back_up, restored_store
from tests.kv.memory_engine import MemoryEngineFactory
from tests.kv.support import archived, run
from tests.support.keys import add_key

# Written by the archiver of 0.5.0, with shorter intervals. `history.jsonl` is what a watch of the
# cluster delivered: the revision, the key, and its value, create revision and version, or null.
RELEASED = Path(__file__).with_name("testdata") / "archive-0.5"
MISPLACED = (37, 44, 65)  # a delete, and two puts with a TTL
HISTORY = [json.loads(line) for line in (RELEASED / "history.jsonl").read_text().splitlines()]
NEW_NODE = ("--id", "r1", "--peer-url", "127.0.0.1:1", "--client-url", "http://127.0.0.1:2")

START_MS = parse_time("2025-01-01T00:00:00Z")
KEYS = (b"a", b"b", b"c")


# ---- an archive of the release --------------------------------------------------------------


def restore(source, data, before_ms=None):
    before = () if before_ms is None else ("--before", format_time(before_ms))
    command = ["restore", str(source), "--data", str(data), *NEW_NODE, *before]
    return CliRunner().invoke(main, command, catch_exceptions=False)


def assert_state(data, revision):
    expected = {key: item for number, key, item in HISTORY if number <= revision}
    with opened_store(data) as store:
        for key in {key for _, key, _ in HISTORY}:
            item = store.get(key.encode())
            found = item and [item.value.decode(), item.create_revision, item.version]
            assert found == expected.get(key), key


def segment_ending_at(folder, revision):
    return next(each for each in Repository(str(folder)).scan().segments if each.last == revision)


def test_the_released_archive_has_the_fault():
    segments = [next(read_segments(BytesIO(f.read_bytes()))) for f in RELEASED.rglob("*.changes")]
    misplaced = [r.number for each in segments for r in each.revisions if r.number <= each.after]
    assert tuple(sorted(misplaced)) == MISPLACED


def test_the_newest_state_of_the_released_archive_is_complete(tmp_path):
    done = restore(RELEASED, tmp_path / "new")
    assert (done.exit_code, done.stderr) == (0, "")
    assert_state(tmp_path / "new", HISTORY[-1][0])


@pytest.mark.parametrize("revision", MISPLACED)
def test_the_time_of_a_segment_includes_its_misplaced_change(tmp_path, revision):
    at_ms = segment_ending_at(RELEASED, revision).until_ms
    assert restore(RELEASED, tmp_path / "new", at_ms).exit_code == 0
    assert_state(tmp_path / "new", revision)


def test_a_misplaced_change_keeps_its_ttl():
    source = open_source(str(RELEASED), segment_ending_at(RELEASED, 44).until_ms)
    with source.content:
        *_, last = source.segments
    assert last.revisions[-1].changes == ((b"k/16", b"16"),)
    assert dict(last.ttls)[last.revisions[-1].leases[0]] == 616_000


def test_segments_that_follow_their_backup_in_one_file_are_complete(tmp_path):
    files = [*RELEASED.rglob("*.backup"), *sorted(RELEASED.rglob("*.changes"))]
    (tmp_path / "all").write_bytes(b"".join(each.read_bytes() for each in files))
    assert restore(tmp_path / "all", tmp_path / "new").exit_code == 0
    assert_state(tmp_path / "new", HISTORY[-1][0])


@pytest.mark.parametrize(("revision", "is_in_doubt"), [(44, True), (50, False)])
def test_the_time_before_a_damaged_segment_stays_restorable(tmp_path, revision, is_in_doubt):
    folder = shutil.copytree(RELEASED, tmp_path / "archive")
    (damaged,) = folder.rglob(f"*Z-r{revision}-r*.changes")
    damaged.write_bytes(damaged.read_bytes()[:-1])
    at_ms = segment_ending_at(folder, revision).until_ms
    refused = restore(folder, tmp_path / "new")
    assert refused.exit_code == 1
    assert f"The last restorable time before it is {format_time(at_ms)}" in refused.stderr
    done = restore(folder, tmp_path / "new", at_ms)
    assert done.exit_code == 0
    assert (f"may lack a change at revision {revision}" in done.stderr) == is_in_doubt
    assert_state(tmp_path / "new", revision - is_in_doubt)


# ---- generated archives ---------------------------------------------------------------------


class World:
    """A store that makes one revision each second, and the repository of its backups."""

    def __init__(self, folder):
        self.repository = Repository(str(folder))
        self.store = Store(MemoryEngineFactory().open())
        self.states = {}  # by revision
        self.apply(Put(b"a", b""))
        self.back_up()

    def apply(self, command):
        run(self.store, command)
        self.states[self.store.revision] = state_of(self.store)

    def back_up(self):
        back_up(self.store, self.repository, time_of(self.store.revision))

    def follow(self, cuts, is_misplaced=lambda: False):
        """Archive the revisions between the ``cuts``, and return the time of each segment."""
        changes = [replace(r, at_ms=time_of(r.number)) for r in archived(self.store, 0).revisions]
        carried, times = [], []
        for index, (after, last) in enumerate(pairwise(cuts)):
            until_ms = time_of(last) + index
            held = [each for each in changes if after < each.number <= last]
            is_final = index == len(cuts) - 2
            if last > after or is_final or not is_misplaced():  # or it passes an empty segment
                held, carried = carried + held, []
            if held and held[-1].number == last > after and not is_final and is_misplaced():
                carried = [replace(held.pop(), at_ms=until_ms + 14_000)]
            self.repository.put_segment(Segment("c", after, last, tuple(held)), until_ms)
            times.append(until_ms)
        return times


def time_of(revision):
    return START_MS + revision * 1000


def state_of(store):
    """The versions in it would show a change that was applied twice."""
    return [store.get(key) for key in KEYS]


@pytest.mark.parametrize(
    "seed", [*range(6), *(pytest.param(n, marks=pytest.mark.long) for n in range(6, 30))]
)
def test_archivers_overlap_and_backups_lie_in_between(tmp_path, seed):
    random, world = Random(seed), World(tmp_path)
    while world.store.revision < 30:
        key = random.choice(KEYS)
        put = Put(key, random.randbytes(2))
        world.apply(random.choice((put, put, Delete(key), GrantLease(9, 9))))
        if random.random() < 0.05:
            world.back_up()
    cuts = [1, *sorted(random.choices(range(1, 31), k=15)), 30]
    times = world.follow(cuts, lambda: random.random() < 0.7)
    for _ in range(seed % 3):  # another archiver starts where a segment ends
        start = random.choice(cuts)
        others = [start, *sorted(random.choices(range(start, 31), k=6))]
        times += world.follow(others, lambda: random.random() < 0.7)
    assert state_of(restored_store(str(tmp_path), None)) == world.states[30]
    for at_ms in {*times, *(each - 500 for each in times if each > time_of(2))}:
        revision = (at_ms - START_MS) // 1000
        assert state_of(restored_store(str(tmp_path), at_ms)) == world.states[revision], revision


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_the_search_downloads_no_segment_twice_and_no_empty_one_but_the_last(
    tmp_path, monkeypatch, is_encrypted
):
    """Every segment ends with a lease, and then the cluster is idle."""
    world, paths, read = World(tmp_path), [], Repository.read
    keys = world.repository.keys = Keys(add_key(tmp_path / "keys")) if is_encrypted else NO_KEYS
    for _ in range(10):
        world.apply(Put(b"a", b""))
        world.apply(GrantLease(9, 9))
    world.follow([1, *(last for last in range(3, 22, 2) for _ in range(5))])
    monkeypatch.setattr(Repository, "read", lambda *call: paths.append(call[1]) or read(*call))
    assert state_of(restored_store(str(tmp_path), None, keys)) == world.states[21]
    assert len(paths) == len(set(paths)) == 11  # the last one has the users


def test_the_plain_part_of_an_archive_needs_no_key(tmp_path):
    """Its last segment ends with a lease, so the replay searches the segments that touch it."""
    world = World(tmp_path)
    for command in (Put(b"b", b""), GrantLease(9, 9), Put(b"c", b"")):
        world.apply(command)
    (plain_until,) = world.follow([1, 3])
    world.repository.keys = Keys(add_key(tmp_path / "keys"))
    world.follow([3, 3, 3, 4])
    assert state_of(restored_store(str(tmp_path), plain_until)) == world.states[3]


def test_an_encrypted_segment_supplies_the_change_that_a_plain_one_lacks(tmp_path):
    world = World(tmp_path)
    for key in KEYS:
        world.apply(Put(key, b"new"))
    until_ms, _ = world.follow([1, 3, 4], lambda: True)
    (tmp_path / segment_ending_at(tmp_path, 4).path).unlink()
    keys = world.repository.keys = Keys(add_key(tmp_path / "keys"))
    world.follow([2, 4])
    assert state_of(restored_store(str(tmp_path), until_ms, keys)) == world.states[3]
