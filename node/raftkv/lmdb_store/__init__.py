"""The files under the state machine: `raftkv.kv.engine` implemented with LMDB.

`raftkv.kv` decides what is stored and does no I/O. This package stores it:

    tables.py        records within one transaction, with checksums and long keys
    engine.py        transactions, commits and copies of one LMDB environment
    pages.py         verifying the records in a copy
    environment.py   the directory: reusing, rebuilding and replacing the environment
    page_cache.py    warming and prefetching, so that the event loop does not wait for the disk
    write_back.py    when the kernel writes the store's pages to the disk
    compat/          conversion of the snapshots of earlier releases
"""
