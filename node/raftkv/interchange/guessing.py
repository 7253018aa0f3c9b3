"""Reading a configuration file whose format neither its name nor the user has given.

The first line decides. But `subject=Your order #42` is valid both as `.env`, where `#` starts a
comment, and as properties, where it does not. So the other formats are tried too, and the file is
refused if the choice matters.
"""

import re
from itertools import starmap
from typing import BinaryIO, Final

from raftkv.interchange.records import Format, FormatError, Record, Source, quoted
from raftkv.interchange.tree_model import ProfilesError
from raftkv.interchange.trees import read_tree

_STARTS: Final = {
    Format.JSON: re.compile(r"\{|/\*"),
    Format.ENV: re.compile(r"[\w./-]+="),
    Format.YAML: re.compile(r"---|%YAML|[^=:]+:"),
}
_SIMILAR: Final = {
    Format.ENV: (Format.PROPERTIES, Format.TOML),
    Format.YAML: (Format.PROPERTIES,),
}
_FILE_FORMATS: Final = ", ".join(each for each in Format if each is not Format.DIR)
# A section or a comment. INI has no standard: its parsers disagree on quotes and comments.
_INI_STARTS: Final = ("[", ";")
_INI_HINT: Final = (
    ". INI is not supported: to read such a file as toml, put its values in quotes and start its"
    " comments with #"
)


def read_by_guess(file: BinaryIO, start: str) -> Source:
    """Read a file, given its start without comment lines and white space."""
    if not start:
        raise FormatError("the input is empty")
    formats = _FILE_FORMATS + (_INI_HINT if start.startswith(_INI_STARTS) else "")
    guess = next((each for each, regex in _STARTS.items() if regex.match(start)), None)
    if guess is None:
        raise FormatError(f"unknown format; specify --format with one of {formats}")
    try:
        values = read_tree(file, guess)
    except FormatError as error:
        hint = f"assuming the {guess} format; use --format for another: {formats}"
        raise FormatError(f"{error} ({hint})") from None
    for other in _SIMILAR.get(guess, ()):
        if (key := _first_difference(file, other, guess, values)) is not None:
            raise FormatError(
                f"the format is unclear, and {guess} and {other} read {quoted(key)} differently;"
                " specify the format with --format"
            )
    return Source(guess, lambda: starmap(Record, values.items()))


def _first_difference(
    file: BinaryIO, other: Format, guess: Format, values: dict[bytes, bytes]
) -> bytes | None:
    """Return a key that the other format reads differently, unless the file cannot have it."""
    try:
        other_values = read_tree(file, other)
    except ProfilesError as error:
        return error.key if error.key in values else None
    except FormatError:
        return None
    # A file can be valid in a format that it does not have, and then yields odd names: YAML's `-`
    # and a shell's `export` as properties, and `db/port` for `db.port` as TOML. But `.env` also
    # misreads the names of real properties, such as `url:h2?a=b`, so there only `export` counts.
    odd_names = other_values.keys() - values.keys()
    if (guess, other) == (Format.ENV, Format.PROPERTIES):
        odd_names &= {b"export"}
    if odd_names:
        return None
    return next((key for key, value in values.items() if other_values.get(key) != value), None)
