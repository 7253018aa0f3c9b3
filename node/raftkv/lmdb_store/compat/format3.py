"""Reads snapshots in record format 3, which releases up to 1.0 write at command level 0.

Format 3 has no checksums and no long keys. In place of REPLACED and DELETED, its dup-sorted
database ``hist`` maps each key to the REV keys of its superseded records and its tombstones. All
other records are the same.

The conversion streams, and may run in any thread.
"""

from collections.abc import Iterator
from itertools import chain, groupby, pairwise
from operator import itemgetter
from typing import Any, Final

import lmdb

from raftkv.kv import records
from raftkv.kv.engine import Engine, EngineError, Pair, Table
from raftkv.lmdb_store.pages import LIB_VERSION

type _Handle = Any  # of LMDB, whose type hints allow for buffers that are not used here

_SAME_TABLES: Final = (
    Table.META, Table.CUR, Table.REV, Table.LEASE, Table.ATTACHED, Table.DEADLINE, Table.LOCK,
    Table.ONCE, Table.ONCE_END,
)  # fmt: skip
_DATABASE_COUNT: Final = len(_SAME_TABLES) + 1
_HISTORY: Final = b"hist"
_BATCH_PAIRS: Final = 1000
_BATCH_BYTES: Final = 4 << 20


def upgrade(path: str, engine: Engine) -> None:
    """Fill an empty engine from the format 3 data file at ``path``."""
    try:
        with lmdb.open(
            path,
            subdir=False,
            readonly=True,
            lock=False,
            max_dbs=_DATABASE_COUNT,
            lib_version=LIB_VERSION,
        ) as env:
            databases = {table: env.open_db(_name(table), create=False) for table in _SAME_TABLES}
            history = env.open_db(_HISTORY, dupsort=True, create=False)
            with env.begin() as txn:
                _upgrade(txn, databases, history, engine)
    except lmdb.Error as error:
        raise EngineError(f"LMDB in {path}: {error}") from error


def _upgrade(
    txn: _Handle, databases: dict[Table, _Handle], history: _Handle, engine: Engine
) -> None:
    for table, database in databases.items():
        for batch in _batches(iter(txn.cursor(database))):
            with engine.write() as writer:
                (writer.append if table is Table.REV else writer.putmulti)(table, batch)

    def record_at(at: bytes) -> bytes:
        record: bytes | None = txn.get(at, db=databases[Table.REV])
        if record is None:
            raise EngineError("the snapshot's history refers to a missing record")
        return record

    for key, pairs in groupby(txn.cursor(history), itemgetter(0)):
        current = txn.get(key, db=databases[Table.CUR])
        latest = [] if current is None else [records.current_rev_key(current)]
        versions = ((at, record_at(at)) for at in chain((at for _, at in pairs), latest))
        for (at, record), (next_at, next_record) in pairwise(versions):
            if not records.is_tombstone(record):
                table = Table.DELETED if records.is_tombstone(next_record) else Table.REPLACED
                with engine.write() as writer:
                    superseded = records.current_of_record(at, record)
                    writer.put(table, records.history_key(key, next_at), superseded)


def _batches(pairs: Iterator[Pair]) -> Iterator[list[Pair]]:
    batch: list[Pair] = []
    size_bytes = 0
    for pair in pairs:
        batch.append(pair)
        size_bytes += len(pair[1])
        if len(batch) == _BATCH_PAIRS or size_bytes > _BATCH_BYTES:
            yield batch
            batch, size_bytes = [], 0
    if batch:
        yield batch


def _name(table: Table) -> bytes:
    return table.name.lower().encode()
