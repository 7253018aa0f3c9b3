"""What `LmdbTables` adds to LMDB: keys of any length, and the detection of damaged records."""

from contextlib import closing, suppress
from random import Random

import pytest

from raftkv.kv.budget import Budget
from raftkv.kv.engine import DamagedError, Table
from raftkv.kv.scrub import Scrub
from raftkv.lmdb_store.engine import LmdbEngine
from tests.kv.support import open_engine

# Links end after 511 bytes, and then after every 495.
LENGTHS = (1, 509, 510, 511, 512, 513, 1005, 1006, 1007, 1500, 1501, 1502, 16384)
KEYS = sorted({b"k" * (n - 1) + last for n in LENGTHS for last in (b"\0", b"k", b"\xff")})
MANY_KEYS = [b"%c%04d" % (first, number) for first in b"az" for number in range(600)]


def chunks(reader, table, start, end, limit, *, reverse=False):
    pairs = []
    while True:
        keys, values, resume = reader.chunk(table, start, end, limit, reverse=reverse)
        assert len(keys) <= limit
        pairs += zip(keys, values, strict=True)
        if resume is None:
            return pairs
        assert keys
        start, end = (start, resume) if reverse else (resume, end)


def skimmed(reader, table, start, end, limit):
    found = []
    while start is not None:
        values, start = reader.skim(table, start, end, limit)
        assert len(values) <= limit
        found += values
    return found


def check_range(reader, model, start, end, limit):
    pairs = sorted(pair for pair in model.items() if start <= pair[0])
    pairs = [pair for pair in pairs if end is None or pair[0] < end]
    assert list(reader.scan(Table.CUR, start, end)) == pairs
    assert list(reader.scan(Table.CUR, start, end, reverse=True)) == pairs[::-1]
    assert chunks(reader, Table.CUR, start, end, limit) == pairs
    assert chunks(reader, Table.CUR, start, end, limit, reverse=True) == pairs[::-1]
    for found, (_, value) in zip(skimmed(reader, Table.CUR, start, end, limit), pairs, strict=True):
        assert found.startswith(value)


def stored_count(engine):
    engine.commit()
    with engine.env.begin() as txn:
        return sum(txn.stat(database)["entries"] for database in engine.databases)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("key_bytes_max", [510, 16384])
def test_keys_and_bounds_of_any_length_behave_like_a_sorted_dict(key_bytes_max, seed):
    random, model = Random(seed), {}
    keys = [key for key in KEYS if len(key) <= key_bytes_max]
    with open_engine("lmdb") as engine:
        for step in range(30):
            pairs = [(key, random.choice((b"", b"%d" % step))) for key in random.sample(keys, 6)]
            deleted = random.sample(KEYS, 8)
            with engine.write() as writer:
                writer.put(Table.CUR, *pairs[0])
                writer.putmulti(Table.CUR, pairs[1:])
                writer.delete(Table.CUR, deleted)
                # All tables share the database of remainders.
                writer.put(Table.LOCK, random.choice(keys), b"of another table")
            model = {
                key: value for key, value in (model | dict(pairs)).items() if key not in deleted
            }
            if step % 3 == 0:
                engine.commit()
            with engine.read() as reader:
                assert [reader.get(Table.CUR, key) for key in KEYS] == list(map(model.get, KEYS))
                check_range(reader, model, b"", None, 7)
                for _ in range(5):
                    start, end = random.choice([b"", *KEYS]), random.choice([None, b"", *KEYS])
                    check_range(reader, model, start, end, random.choice((1, 2, 1000)))
        with engine.write() as writer:
            writer.delete(Table.CUR, random.sample(KEYS, len(KEYS)))
            writer.delete(Table.LOCK, KEYS)
        assert stored_count(engine) == 0, "no link is left behind"


@pytest.mark.parametrize("keys", [MANY_KEYS, MANY_KEYS + KEYS], ids=["short", "long"])
@pytest.mark.parametrize("limit", [255, 256, 257, 513, 5000])
def test_ranges_of_many_batches(keys, limit):
    model = {key: b"%d." % number for number, key in enumerate(keys)}
    with open_engine("lmdb") as engine, engine.write() as writer:
        writer.putmulti(Table.CUR, list(model.items()))
        for end in (None, b"a0255", b"a0256", b"a0257", b"a0512", b"k" * 600, b"z0300"):
            check_range(writer, model, b"", end, limit)
        check_range(writer, model, b"k" * 600, None, limit)


# ---- damage ---------------------------------------------------------------------------------


def written(path, table, model):
    """Write ``model`` in one transaction, and return the data file's content."""
    with closing(LmdbEngine(str(path))) as engine:
        with engine.write() as writer:
            writer.putmulti(table, sorted(model.items()))
        engine.commit()
    return (path / "data.mdb").read_bytes()


def flipped(path, data, offset, mask):
    damaged = bytearray(data)
    damaged[offset] ^= mask
    (path / "data.mdb").write_bytes(damaged)
    return closing(LmdbEngine(str(path)))


def check_right_or_damaged(reader, table, model, keys):
    def check(expected, read, *arguments, **options):
        try:
            found = read(*arguments, **options)
            found = list(found) if isinstance(expected, list) else found
        except DamagedError:
            return
        assert found == expected

    for key in keys:
        check(model.get(key), reader.get, table, key)
    for start, end in [(b"", None), *((key, key + b"\0") for key in keys), (keys[0], keys[-1])]:
        pairs = [pair for pair in model.items() if start <= pair[0] and (not end or pair[0] < end)]
        check(pairs, reader.scan, table, start, end)
        check(pairs[::-1], reader.scan, table, start, end, reverse=True)
        check(pairs, chunks, reader, table, start, end, 50)
        check(pairs[::-1], chunks, reader, table, start, end, 50, reverse=True)
        check(len(pairs), lambda *bounds: len(skimmed(reader, table, *bounds, 999)), start, end)


def offsets_of(data, text):
    return [at for at in range(len(data)) if data.startswith(text, at)]


@pytest.mark.parametrize("table", [Table.CUR, Table.REV])
def test_a_flipped_byte_is_never_read_and_the_scrub_finds_it(table, tmp_path):
    keys = [b"key%03d" % number for number in range(0, 600, 2)]
    keys += [b"l" * 505 + b"<link>" + b"remainder%d" % number for number in range(3)]
    model = {key: b"value%03d" % number for number, key in enumerate(keys)}
    data, random = written(tmp_path, table, model), Random(0)
    targets = [
        (key + model[key], key) for key in [keys[0], keys[299], *random.sample(keys[:300], 9)]
    ]
    targets += [(b"remainder1value301", keys[301]), (b"<link>", keys[301])]
    for text, key in targets:
        near = keys[max(keys.index(key) - 3, 0) :][:7]
        # A page split leaves stale bytes behind, so the text may occur more than once.
        starts = offsets_of(data, text)
        for at in (0, 5, len(text) - 1, len(text) + 3):  # the last one is in the checksum
            mask, found_count = random.choice((0x01, 0x02, 0x40, 0xFF)), 0
            for start in starts:
                with flipped(tmp_path, data, start + at, mask) as engine, engine.read() as reader:
                    check_right_or_damaged(reader, table, model, near)
                    scrub = Scrub()
                    try:
                        while not scrub.step(reader, 50, Budget()):
                            pass
                    except DamagedError:
                        found_count += 1
            assert found_count == 1


@pytest.mark.parametrize("mask", [0x01, 0x02, 0x40])
def test_a_flipped_byte_in_a_branch_page_hides_no_key(mask, tmp_path):
    keys = [b"key%03d" % number for number in range(0, 600, 2)]
    model = dict.fromkeys(keys, b"v" * 200)
    data = written(tmp_path, Table.CUR, model)
    separators = [
        (at, data[at : at + 6]) for at in offsets_of(data, b"key") if data[at + 6 : at + 7] != b"v"
    ]
    separators = [(at, key) for at, key in separators if key in model]
    assert separators
    for at, key in separators[:8]:
        with flipped(tmp_path, data, at + 5, mask) as engine, engine.read() as reader:
            check_right_or_damaged(
                reader, Table.CUR, model, keys[max(keys.index(key) - 3, 0) :][:7]
            )
        with (
            flipped(tmp_path, data, at + 5, mask) as engine,
            suppress(DamagedError),
            engine.write() as writer,
        ):
            writer.delete(Table.CUR, [key])
            assert key not in dict(writer.scan(Table.CUR, b"", None))
