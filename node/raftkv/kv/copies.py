"""The preamble of an engine copy, which names the engine and the record format.

It keeps a node from opening a snapshot that it cannot read, such as one from another version or
from the other engine. Each engine defines the remainder of its copies.
"""

import struct
from typing import BinaryIO, Final

from raftkv.kv.engine import EngineError
from raftkv.kv.records import FORMAT, OLD_FORMAT

_MAGIC: Final = b"RKVCOPY1"
_PREAMBLE: Final = struct.Struct(">8s8sI4x")  # magic, name of the engine, `records.FORMAT`

PREAMBLE_BYTES: Final = _PREAMBLE.size


def encode_preamble(engine_name: str) -> bytes:
    """Return the preamble for an engine, whose name is up to 8 ASCII characters."""
    return _PREAMBLE.pack(_MAGIC, engine_name.encode().ljust(8), FORMAT)


def read_preamble(file: BinaryIO, size: int, engine_name: str) -> tuple[int, int]:
    """Consume the preamble. Return the record format, and how many of the ``size`` bytes follow.

    Raise `EngineError` if the copy has an unknown record format or comes from another engine.
    """
    data = file.read(PREAMBLE_BYTES) if size >= PREAMBLE_BYTES else b""
    if len(data) < PREAMBLE_BYTES:
        raise EngineError(f"{size} bytes are too few for an engine copy")
    magic, name, record_format = _PREAMBLE.unpack(data)
    if magic != _MAGIC:
        raise EngineError(f"not an engine copy: it starts with {magic!r}")
    if name.rstrip() != engine_name.encode():
        raise EngineError(f"the copy is from the engine {name.rstrip()!r}, not {engine_name!r}")
    if record_format not in (OLD_FORMAT, FORMAT):
        raise EngineError(f"the copy has record format {record_format}; this version has {FORMAT}")
    return record_format, size - PREAMBLE_BYTES
