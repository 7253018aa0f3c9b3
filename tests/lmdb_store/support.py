"""A short log, which tests also apply in child processes."""

from typing import Final

from raftkv.kv.commands import Delete, Put
from tests.kv.support import entry

LOG: Final = [entry(1, Put(b"a", b"1")), entry(2, Put(b"a", b"2")), entry(3, Delete(b"a"))]
