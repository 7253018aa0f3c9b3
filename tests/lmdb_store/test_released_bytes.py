"""The bytes of store format 4, as the release that introduced it writes them.

If one of these tests fails, existing stores and snapshots can no longer be read. Do not update the
expected values.
"""

from raftkv.kv import commands as c
from raftkv.kv.engine import Table
from raftkv.kv.store import Store
from raftkv.lmdb_store.compat import format3
from raftkv.lmdb_store.tables import DATABASES
from tests.kv.support import open_engine, run

COMMANDS = (
    c.RaiseLevel(2),
    c.EnableEtcd(),
    c.SetAlarm(7, is_raised=True),
    c.GrantLease(1000, 5),
    c.Put(b"a\0", b"1"),
    c.Put(b"a\0", b"2", None, 1),
    c.Put(b"b", b"3"),
    c.Delete(b"b"),
    c.AcquireLock(b"l", b"x", 2000, 0, 2),
    c.AcquireLock(b"l", b"y", 2000, 500, 2),
    c.Once(b"o", b"f" * 16, 3000, c.Put(b"c", b"4")),
)
# Each record is the name of a database, a key, and a value with its checksum. Indented lines
# continue the previous one. A record of a long key is its digest, its key's size, and its value.
RECORDS = """
meta 616c61726d73 00000000000000074a3592cd
meta 65746364 310f1d6b04
meta 6c6576656c 02d5d9419f
meta 7374617465 000000000000000b0000000000000008000000000000000200000000000001336909bd67c8
        1fbe66ed7391ca1fc6c540f5b9f9b5434e1c421b43484010b6543f000000000000000000000000000000000000
        0000000000000000000000000000000200000000000000010000000000000001000000000000002657c6ff2c
cur 6100 0000000000000003000000000000000000030000000000000001000000000000000066c1580a
cur 63 0000000000000008000000000000000000080000000000000001000000000000000058df9946
rev 00000000000000030000
        0100000000000000030000000000000001000000000000000000026100311476f977
rev 00000000000000040000
        01000000000000000400000000000000010000000000000000000162333b41c3bc
rev 00000000000000050000 00000000000000000000000000000000000000000000000000000162516d407c
rev 00000000000000080000
        0100000000000000080000000000000001000000000000000000016334fe169039
lease 0000000000000002 00000000000003e800000000000003e80005000000d39e59f1
lease 0000000000000006 00000000000007d000000000000007d027100000006cfe3ea70f
deadline 00000000000003e80000000000000002 e7627345
deadline 00000000000007d00000000000000006 89c6eb86
lock 6c 9506c40178cd07d006919407c40179cd07d0cd01f42554a01f
once 6f 0000000000000bb86666666666666666666666666666666693010801d86a0245
once_end 0000000000000bb86f 3a8936eb
deleted 62000000000000000000050000
        000000000000000400000000000000000004000000000000000100000000000000008f9474eb
"""
LONG_KEY_RECORDS = [
    ("5f6c422ded71589f698b39d1a9d9f222", 115, "76ddb172a8"),
    ("73bf9ca4669fbbdefef556373ee213c7", 511, "222783db"),
    ("a90e84ef3928784ff6e0f0d1f1e63d82", 511, "8923ca72"),
]


def stored(engine, name):
    return list(engine._txn.cursor(engine.databases[DATABASES.index(name)]))


def test_tables_keep_their_numbers_and_names():
    assert DATABASES[:13] == (
        "meta", "cur", "rev", "lease", "attached", "deadline", "lock", "once", "once_end",
        "replaced", "deleted", "undo", "long",
    )  # fmt: skip
    assert all(DATABASES[table] == table.name.lower() for table in Table)


def test_format_3_keeps_its_tables():
    assert tuple(map(int, format3._SAME_TABLES)) == (0, 1, 2, 3, 4, 5, 6, 7, 8)


def test_records_keep_their_bytes():
    with open_engine("lmdb") as engine:
        store = Store(engine)
        for command in COMMANDS:
            run(store, command)
        found = [
            f"{name}{key.hex()}{value.hex()}"
            for name in DATABASES
            for key, value in stored(engine, name)
        ]
    assert found == RECORDS.replace("\n ", "").replace(" ", "").split()


def test_long_keys_keep_their_digests():
    with open_engine("lmdb") as engine:
        with engine.write() as writer:
            writer.put(Table.CUR, b"k" * 1600, b"v")
        found = [(key[:16].hex(), len(key), value.hex()) for key, value in stored(engine, "long")]
    assert found == LONG_KEY_RECORDS
