"""TOML and `.properties` files, and `.env` values that continue on the next line."""

import tomllib

import pytest
from hypothesis import example, given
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


def test_toml_1_1_is_read(read_file):
    text = rb"""limits = {
      cpu = "1",  # a comment
      memory = "1Gi",
    }
    bold = "\e[1m\xe9"
    at = [07:32, 1979-05-27 07:32Z]"""
    assert read_file("a.toml", text) == {
        "limits/cpu": "1",
        "limits/memory": "1Gi",
        "bold": "\x1b[1mé",
        "at": '["07:32", "1979-05-27 07:32Z"]',
    }


# Many of these differ only in their spelling, or in digits that Python's times cannot hold.
CLOCKS = st.sampled_from(["", ":00", ":00.0", ":00.1234561", ":00.1234562"]).map("07:32{}".format)
TIMES = CLOCKS | st.builds(
    "1979-05-27{}{}{}".format,
    st.sampled_from("Tt "),
    CLOCKS,
    st.sampled_from(["", "Z", "z", "+00:00", "-07:00"]),
)
# Places for a time: a line, and the key and value that it defines.
PLACES = [
    ("k = TIME", "k", "TIME"),
    ("k=TIME#'", "k", "TIME"),
    ('k = [TIME,1979-05-27] # "TIME', "k", '["TIME", "1979-05-27"]'),
    ("k.1979-05-27 = {a = TIME}", "k/1979-05-27/a", "TIME"),
    ("k.'TIME' = TIME", "k/TIME", "TIME"),
    (r'k = "\" # TIME \\"', "k", '" # TIME \\'),
    (r"k = ['\', TIME, '']", "k", r'["\\", "TIME", ""]'),
    ('k = """"TIME""\\"\\\n TIME"""""', "k", '"TIME"""TIME""'),
    ("k = ''''TIME''\nTIME\\'''''", "k", "'TIME''\nTIME\\''"),
    ('k = ["""a"""", TIME, ""]', "k", r'["a\"", "TIME", ""]'),
    ("k = ['''a'''', TIME, '']", "k", """["a'", "TIME", ""]"""),
]


@given(st.lists(st.tuples(st.sampled_from(PLACES), TIMES), min_size=1, max_size=8))
@example([(place, "07:32") for place in PLACES])
def test_toml_time_is_stored_as_written_whatever_the_other_lines_hold(entries):
    lines, expected = [], {}
    for number, (place, time) in enumerate(entries):
        line, key, value = (each.replace("TIME", time) for each in place)
        lines.append(f"n{number}{line}")
        expected[f"n{number}{key}".encode()] = value.encode()
    assert read("\n".join(lines), Format.TOML) == expected


def test_similar_times_keep_their_own_digits(read_file):
    values = read_file("a.toml", b"a = 07:32:00.1234561\nb = 07:32:00.1234562")
    assert values == {"a": "07:32:00.1234561", "b": "07:32:00.1234562"}


@pytest.mark.parametrize("name", EXPECTED)
def test_dump_is_detected_whatever_its_name(read_file, name):
    assert read_file(name, write({b"a": b"1"}, Format.RAFTKV)) == {"a": "1"}


@pytest.mark.parametrize(
    ("name", "data", "message"),
    [
        ("a.toml", b"a = 1\nb = text\n", "TOML.*line 2"),
        ("a.toml", b"a = 1\na = 2\n", "TOML.*line 2"),
        ("a.toml", b"a = 07:32:00\nb = 25:00:00\n", "TOML.*line 2"),
        ("a.toml", b"07:32:00 = 1\n", "TOML.*line 1"),
        ("a.toml", b"a = " + b"[" * 5000, "nested"),
        ("a.example", b"a=1\nb: 2\n", "line 2: .*assuming the env format.*--format"),
        ("a.example", b"a=Gr\xfc\xdfe\n", "line 1 is not UTF-8"),
        ("a.properties", b"a=1\\\n2\nb=C:\\users\n", r"line 3: \\users"),
        ("a.properties", b"a=1\nb=\\ud800\n", "line 2.*surrogate"),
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
