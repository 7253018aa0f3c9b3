"""A process that applies entries and reports its progress until it is killed.

`python -m tests.lmdb_store.kill_child PATH RUNTIME_DIR` opens the store there, continues after its
last entry, and prints the index of each applied slice. Entry ``n`` is `entry_number` of n.
"""

import sys

from raftkv.kv.commands import Append, Delete, Put
from raftkv.kv.store import Store
from raftkv.lmdb_store.environment import LmdbEngineFactory
from raftkv.raft.messages import Entry
from tests.kv.support import entry

KEY_COUNT = 20


def entry_number(index: int) -> Entry:
    """Build an entry that creates, overwrites, appends and deletes, to change every table."""
    key = b"key/%d" % (index % KEY_COUNT)
    last = b"key/%d" % ((index + 7) % KEY_COUNT)
    return entry(
        index,
        Put(b"index", b"%d" % index),
        Append(key, b"%d," % index, 1 << 20),
        Put(last, bytes(index % 5000)),
        Delete(key) if index % 3 == 0 else Put(key, b"x"),
    )


def main() -> None:
    path, runtime_dir = sys.argv[1:]
    store = Store(LmdbEngineFactory(path, runtime_dir).open())
    while True:
        first = store.applied_index + 1
        store.apply([entry_number(index) for index in range(first, first + 4)])
        print(store.applied_index, flush=True)  # noqa: T201 - the parent reads it


if __name__ == "__main__":
    main()
