"""TOML and `.properties` files, and `.env` values that continue on the next line."""

import tomllib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.interchange.records import Format, FormatError
from tests.interchange.support import ENCODINGS, TEXT, TEXT_KEYS, read, write

PROPERTIES = r"""# settings
! a comment that ends in a backslash \
url=jdbc\:postgresql\://db\:5432/shop
folder = C\:\\data
greeting: Gr\u00fc\u00dfe aus München \ud83d\ude00
subject Your order #42
title="Shop"
db.hosts=a,\
    b
two\ words=007
empty
"""
TOML = r"""title = "Shop #1" # a comment
ratio = 1.10
size = 1_000
debug = false
folder = 'C:\temp'
at = 1979-05-27 07:32:00.123456789Z
day = 1979-05-27
[db]
city.name = "München"
ports = [1, "2", +1_0.50, true, 07:32:00.5]
[[user]]
name = "ann"
"""
EXPECTED = {
    "a.properties": (
        PROPERTIES,
        {
            "url": "jdbc:postgresql://db:5432/shop",
            "folder": "C:\\data",
            "greeting": "Grüße aus München \U0001f600",
            "subject": "Your order #42",
            "title": '"Shop"',
            "db.hosts": "a,b",
            "two words": "007",
            "empty": "",
        },
    ),
    "a.TOML": (
        TOML,
        {
            "title": "Shop #1",
            "ratio": "1.10",
            "size": "1000",
            "debug": "false",
            "folder": "C:\\temp",
            "at": "1979-05-27 07:32:00.123456789Z",
            "day": "1979-05-27",
            "db/city/name": "München",
            "db/ports": '[1, "2", 10.50, true, "07:32:00.5"]',
            "user": '[{"name": "ann"}]',
        },
    ),
}


@pytest.fixture
def read_file(tmp_path):
    def read_named(name, data):
        (tmp_path / name).write_bytes(data)
        return {key.decode(): value.decode() for key, value in read(tmp_path / name).items()}

    return read_named


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("name", EXPECTED)
def test_file_is_read_by_the_rules_of_its_format(read_file, name, encoding):
    text, values = EXPECTED[name]
    assert read_file(name, ENCODINGS[encoding](text)) == values


def test_properties_may_be_in_latin_1(read_file):
    assert read_file("a.properties", "a=Grüße".encode("latin-1")) == {"a": "Grüße"}


def test_equal_times_do_not_take_each_others_spelling(read_file):
    values = read_file("a.toml", b"a = 07:32:00.1234561\nb = 07:32:00.1234562")
    assert values == {"a": "07:32:00.123456", "b": "07:32:00.123456"}


@pytest.mark.parametrize("name", EXPECTED)
def test_dump_is_detected_whatever_its_name(read_file, name):
    assert read_file(name, write({b"a": b"1"}, Format.RAFTKV)) == {"a": "1"}


@pytest.mark.parametrize(
    ("name", "data", "message"),
    [
        ("a.toml", b"a = 1\nb = text\n", "TOML.*line 2"),
        ("a.toml", b"a = 1\na = 2\n", "TOML.*line 2"),
        ("a.toml", b"a = " + b"[" * 5000, "nested"),
        ("a.properties", b"a=1\\\n2\nb=C:\\users\n", r"line 3: \\users"),
        ("a.properties", b"a=1\nb=\\ud800\n", "line 2.*surrogate"),
        ("a.properties", "a=1\nb=5 €".encode("cp1252"), "line 2 is not UTF-8"),
        ("a.properties", "a=ü\n".encode() + b"b=\xfc", "line 2 is not UTF-8"),
        ("a.env", b"A=1\nOPTS=-Xmx1g \\\n  -Dmode=prod\n", "line 2: .*'OPTS'.*backslash"),
        ("a.env", b"OPTS=-Xmx1g \\ \r\n  -Dmode=prod\r\n", "line 1: .*'OPTS'.*backslash"),
        ("a.env", b"OPTS=a #b\nURL=x\\\nyz\n", "line 2: .*'URL'.*backslash"),
        ("a.env", b'OPTS="-Xmx1g \\\n  -Dmode=prod"\n', "line 1: .*'OPTS'.*backslash"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_invalid_input_names_the_cause(read_file, name, data, message):
    with pytest.raises(FormatError, match=message):
        read_file(name, data)


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("a=C:\\temp\\\n", "C:\\temp\\"),
        ("a=C:\\temp\\\n\nb=1", "C:\\temp\\"),
        ("a=x\\\\\nb=1", "x\\\\"),
        ("a=x # C:\\\nb=1", "x"),
        ("a=C:\\ # the root\nb=1", "C:\\"),
        ("a='x\\\ny'", "x\\\ny"),
        ('a="x\\\\\ny"', "x\\\ny"),
    ],
)
def test_env_backslash_that_continues_nothing_is_kept(read_file, text, value):
    assert read_file("a.env", text.encode())["a"] == value


@pytest.mark.parametrize("name", ["toml", "properties"])
@given(items=st.dictionaries(TEXT_KEYS, TEXT.filter(bool).map(str.encode), max_size=5))
def test_round_trip(name, items):
    assert read(write(items, Format(name)), Format(name)) == items


def test_toml_export_is_a_tree_of_strings():
    text = write({b"db/port": b"007", b"debug": b"false"}, Format("toml")).decode()
    assert tomllib.loads(text) == {"db": {"port": "007"}, "debug": "false"}
