"""Escaping of text that could control a terminal or appear in a misleading order."""

import re
from typing import Final

# C0 and C1 controls except tab and line endings, bidirectional overrides and isolates, and the
# surrogates that stand for undecodable bytes.
_CONTROLS: Final = (
    "[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]|\r(?!\n)"
)
# Directional marks, Unicode line separators and invisible characters. Joiners are not included,
# because emoji and several scripts need them.
_INVISIBLE: Final = "[\u061c\u200b\u200e\u200f\u2028\u2029\u2060\u206a-\u206f\ufeff\ufff9-\ufffb]"

_UNSAFE: Final = re.compile(f"{_CONTROLS}|{_INVISIBLE}")
_UNSAFE_IN_PIPE: Final = re.compile(_CONTROLS)


def escape(text: str, *, for_pipe: bool = False) -> str:
    """Replace unsafe characters with backslash escapes, keeping tabs and line endings.

    With ``for_pipe``, invisible characters are kept too: scripts parse those lines.
    """
    pattern = _UNSAFE_IN_PIPE if for_pipe else _UNSAFE
    return pattern.sub(lambda match: ascii(match[0])[1:-1], text)


def escape_json(document: str) -> str:
    """Return equivalent JSON in which unsafe characters are written as escapes."""
    return _UNSAFE.sub(lambda match: f"\\u{ord(match[0]):04x}", document)
