"""Reading every record of a store, a few at a time, so that the engine verifies them."""

from typing import Final

from raftkv.kv.budget import Budget
from raftkv.kv.engine import EngineReader, Table

# The most that one step reads, which sets the pace for large values.
_STEP_BYTES: Final = 192 << 10
_SMALL_VALUES: Final = (Table.CUR, Table.REPLACED, Table.DELETED, Table.DEADLINE, Table.ONCE_END)


class Scrub:
    """One pass over all tables. The store may change between steps."""

    def __init__(self) -> None:
        self._tables = tuple(Table)  # immutable, so that a copy can step ahead
        self._start = b""

    def step(self, reader: EngineReader, records_max: int, budget: Budget) -> bool:
        """Verify the next records, and return whether the pass is complete.

        Raises:
            DamagedError: A record is damaged.
        """
        while self._tables:
            resume = _verify(reader, self._tables[-1], self._start, records_max, budget)
            self._start = resume or b""
            if resume is not None:
                return False
            self._tables = self._tables[:-1]
        return True


def _verify(
    reader: EngineReader, table: Table, start: bytes, records_max: int, budget: Budget
) -> bytes | None:
    """Verify records from ``start``, and return the key to resume at, if any."""
    if table in _SMALL_VALUES:
        return reader.chunk(table, start, None, records_max).resume
    bytes_left = _STEP_BYTES
    for count, (key, value) in enumerate(reader.scan(table, start, None), start=1):
        bytes_left -= len(value)
        if count == records_max or bytes_left <= 0 or budget.is_spent():
            return key + b"\0"
    return None
