"""Entity tags, If-Match and If-None-Match (RFC 9110, section 13).

A value has the tag `"<mod revision>"` and its JSON form `"<mod revision>-j"`, because two
representations must not share a tag. A write accepts either.

Compressing proxies rewrite tags: nginx turns `"7"` into `W/"7"`, and Apache into `"7-gzip"`. Such
suffixes are stripped. If-None-Match compares weakly, so `W/"7"` matches there, but never in
If-Match.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftkv.kv.commands import Condition
from raftkv.server.problems import BAD_HEADER, Refused

_TAG: Final = re.compile(r'(W/)?"([\x21\x23-\x7e\x80-\U0010ffff]*)"')
# Suffixes that compressing proxies add: "7-gzip", "7--gzip", "7;br".
_CODING: Final = re.compile(
    r"(?:(?:--?|;)(?:x-)?(?:br|bzip2|compress|dcb|dcz|deflate|gzip|lz4|lzma|snappy|xz|zstd))+\Z"
)
_REVISION_TAG: Final = re.compile(r"([1-9][0-9]{0,18})(?:-j)?", re.ASCII)


def etag(mod_revision: int, *, as_json: bool = False) -> str:
    """Return the entity tag of a key's value, or of its JSON item."""
    return f'"{mod_revision}-j"' if as_json else f'"{mod_revision}"'


@dataclass(frozen=True, slots=True)
class EntityTags:
    """The tags in a conditional header."""

    is_any: bool  # "*": any current representation
    strong: tuple[str, ...] = ()  # without quotes
    weak: tuple[str, ...] = ()  # without W/ and quotes

    def matches(self, current: str) -> bool:
        """Compare strongly with the tag of the existing representation, as If-Match does."""
        return self.is_any or current[1:-1] in self.strong

    def matches_weakly(self, current: str) -> bool:
        """Compare weakly, as If-None-Match does."""
        return self.matches(current) or current[1:-1] in self.weak


#: Explains why If-Match can fail although the revision is right.
WEAK_TAG: Final = 'a weak tag such as W/"7" never matches in If-Match: remove the W/'


def parse_tags(name: str, lines: Sequence[str]) -> EntityTags | None:
    """Parse all ``lines`` of the header ``name``. Return None if it is absent."""
    if not lines:
        return None
    text = ",".join(lines).strip()
    if text == "*":
        return EntityTags(is_any=True)
    strong: list[str] = []
    weak: list[str] = []
    rest = text.lstrip(" \t,")
    while rest:
        match = _TAG.match(rest)
        if match is None:
            detail = f'{name} must be * or entity tags in double quotes, as in {name}: "7"'
            raise Refused(BAD_HEADER, detail)
        (weak if match[1] else strong).append(_CODING.sub("", match[2]))
        rest = rest[match.end() :].lstrip(" \t")
        if rest and not rest.startswith(","):
            raise Refused(BAD_HEADER, f"{name}: entity tags must be separated by commas")
        rest = rest.lstrip(" \t,")
    return EntityTags(is_any=False, strong=tuple(strong), weak=tuple(weak))


def write_condition(if_match: Sequence[str], if_none_match: Sequence[str]) -> Condition | None:
    """Return the precondition of a write, given the lines of both headers."""
    existing = parse_tags("If-Match", if_match)
    absent = parse_tags("If-None-Match", if_none_match)
    if existing is not None and absent is not None:
        raise Refused(BAD_HEADER, "If-Match and If-None-Match cannot be combined on a write")
    if existing is not None:
        if existing.is_any:
            return Condition(exists=True)
        matches = filter(None, map(_REVISION_TAG.fullmatch, existing.strong))
        return Condition(revisions=tuple(sorted({int(match[1]) for match in matches})))
    if absent is not None:
        if not absent.is_any:
            raise Refused(BAD_HEADER, "on a write, If-None-Match must be * (create only)")
        return Condition(exists=False)
    return None
