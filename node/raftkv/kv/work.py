"""What a command's steps cost, so that the store can end a slice or pause an entry in time.

The unit is the write of one small key, which takes about four microseconds. The costs decide only
where a turn ends and never what is stored, so replicas and releases may differ in them.
"""

from typing import Final

#: A sweep removes a record and its entry in REPLACED or DELETED.
UNITS_PER_SWEPT_RECORD: Final = 2

# What one more unit pays for. Bytes are cheap where they are only copied or compared, and expensive
# where they consist of keys, each of which is looked up in a table.
COMPARED_BYTES: Final = 16 << 10
COPIED_BYTES: Final = 4 << 10  # of a record that is written or removed as a whole
TOMBSTONE_BYTES: Final = 512
LISTED_KEY_BYTES: Final = 256  # of the keys of a lease
LISTED_KEYS: Final = 4
UNDONE_BYTES: Final = 64  # of an undo record that is written back
