"""Decoding of text files in UTF-8, UTF-16 or UTF-32, with or without a byte-order mark."""

__lazy_modules__ = ["json"]

import json
from typing import Final

BYTE_ORDER_MARK: Final = "\ufeff"


def decode_text(data: bytes, errors: str = "strict") -> str:
    """Decode a file and strip its byte-order mark. ``errors`` applies only to UTF-8.

    Raises:
        ValueError: The data is invalid in the detected encoding; the message names the line.
    """
    encoding = json.detect_encoding(data)  # works for any text that starts with an ASCII character
    try:
        return data.decode(encoding, errors if encoding.startswith("utf-8") else "strict")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        name = encoding.removesuffix("-sig").upper()
        raise ValueError(f"line {line} is not {name}: save the file as UTF-8") from None
