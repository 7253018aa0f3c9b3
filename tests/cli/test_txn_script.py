"""The script language of `raftkv txn` splits words like a shell."""

import shlex
import subprocess
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.cli.keys.txn_script import ScriptError, parse_script, split_words
from raftkv.client import op
from tests.support.timing import IS_TIMED

SHELL_LINES = [
    "put site http://example/docs#install",
    "put k a#b # a comment",
    "put k a #b",
    "put k 'a'#b",
    'put k "a"#b',
    r"put k \#b",
    r"put k a\ #b",
    "put k '#b'",
    'put k ""#b',
    "put k '' \"\" end",
    "#put k v",
    "  # put k v",
    "put k\t#v",
    "put k 'it'\"'\"'s'",
    r'put k "a \"b\" \\ c"',
    r"put k 'a\b'",
    r"put k a\'b",
    "put k a'b c'd",
    "put k #",
    "put k ## '",
    "put colour '#ff0000'",
]


@pytest.mark.parametrize("line", SHELL_LINES)
def test_words_match_bash(line: str) -> None:
    script = f"words() {{ printf '%s\\0' \"$@\"; }}; words {line}\n"
    done = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=True)
    expected = [] if line.lstrip().startswith("#") else done.stdout.split("\0")[:-1]
    assert list(split_words(line)) == expected


@given(st.lists(st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\r\n"))))
def test_quoted_words_round_trip(words: list[str]) -> None:
    assert list(split_words(shlex.join(words))) == words


@given(st.text("ab '\"\\\t"))
def test_lines_without_a_comment_match_shlex(line: str) -> None:
    try:
        expected = shlex.split(line, comments=True)
    except ValueError:
        with pytest.raises(ValueError, match=r"quote|backslash"):
            list(split_words(line))
    else:
        assert list(split_words(line)) == expected


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_all_line_endings_are_accepted(end: str) -> None:
    text = end.join(["# one", "then put a 1", "", "then put b '2 '", ""])
    assert parse_script(text).then == [op.put(b"a", b"1"), op.put(b"b", b"2 ")]


@pytest.mark.parametrize("character", "\x0b\x0c\x1c\x85\u2028\u2029\xa0\u3000")
def test_no_other_character_ends_a_line_or_a_word(character: str) -> None:
    value = f"a{character}b"
    assert parse_script(f"then put k {value}").then == [op.put(b"k", value.encode())]


def test_long_line_is_parsed_in_linear_time() -> None:
    value = "x#" * 2_000_000
    started_at = time.process_time()
    for written in (value, f"'{value}'", f'"{value}"'):
        assert parse_script(f"then put k {written}").then == [op.put(b"k", value.encode())]
    if IS_TIMED:
        assert time.process_time() - started_at < 5


def test_invalid_utf_8_is_preserved() -> None:
    text = b"then put k '\xff\xfe'".decode(errors="surrogateescape")
    assert parse_script(text).then == [op.put(b"k", b"\xff\xfe")]


def test_unquoted_value_with_spaces_gets_a_hint() -> None:
    with pytest.raises(ScriptError, match=r"line 1: .* quotes"):
        parse_script("then put k two words")
