"""Parsing and writing of the configuration file."""

from pathlib import Path

import pytest

from raftkv.server.config.declaration import Value
from raftkv.server.config.file import ConfigError, Entry, parse_config, write_config
from raftkv.server.config.flags import SETTINGS, Flags


def test_entries_have_the_names_of_flags() -> None:
    text = """# a comment
addr = "0.0.0.0:7400"
"quota-bytes" = 4_294_967_296

  drain_seconds = 3   # seconds
rebuild=true
'data' = '/var/lib/raftkv'
"""
    assert parse_config(text) == {
        "addr": Entry("0.0.0.0:7400", 2),
        "quota_bytes": Entry(4_294_967_296, 3),
        "drain_seconds": Entry(3, 5),
        "rebuild": Entry(True, 6),
        "data": Entry("/var/lib/raftkv", 7),
    }
    assert parse_config("") == {}


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("addr", "TOML: .*line 1"),
        ("\naddr = 'a'\naddr = 'b'", "TOML: .*line 3"),
        ("\nadress = 'a:1'", "line 2: unknown setting 'adress'"),
        ("config = 'a'", "line 1: unknown setting 'config'"),
        ("print-config = true", "line 1: unknown setting 'print-config'"),
        ("\n\n[node]\naddr = 'a:1'", "line 3: unknown setting 'node'"),
        ("--addr = 'a:1'", "unknown setting '--addr'"),
        ("addr = 7400", "line 1: addr must be a string, not an integer"),
        ("addr = ['a:1']", "line 1: addr must be a string, not a list"),
        ("addr.port = 1", "line 1: addr must be a string, not a table"),
        ("addr = 2026-01-01", "line 1: addr must be a string, not a date or time"),
        ("quota-bytes = '2 bags'", "line 1: quota-bytes: '2 bags' is not a size such as"),
        ("\nelection-ms = 'soon'", "line 2: election-ms: 'soon' is not a time such as"),
        ("quota-bytes = 1e9", "line 1: quota-bytes must be an integer, not a number"),
        ("quota-bytes = true", "line 1: quota-bytes must be an integer, not true or false"),
        ("drain-seconds = true", "line 1: drain-seconds must be a number, not true or false"),
        ("rebuild = 1", "line 1: rebuild must be true or false, not an integer"),
        ("rebuild = 'true'", "line 1: rebuild must be true or false, not a string"),
        ("log-level = 'info'\nlog_level = 'info'", "line 2: log_level is given twice"),
    ],
)
def test_invalid_entry_is_rejected_with_its_line(text: str, says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        parse_config(text)


def test_toml_1_1_is_read() -> None:
    assert parse_config(r'data = "/srv/caf\xe9"') == {"data": Entry("/srv/café", 1)}


def test_durations_and_sizes_are_parsed_like_flags() -> None:
    text = """
quota-bytes = "4Gi"
max_value_bytes = "2MiB"
election-ms = "1s"
heartbeat-ms = "100"
drain-seconds = "5s"
history-keep = 600
"""
    assert {name: entry.value for name, entry in parse_config(text).items()} == {
        "quota_bytes": 4 << 30,
        "max_value_bytes": 2 << 20,
        "election_ms": 1000,
        "heartbeat_ms": 100,
        "drain_seconds": 5.0,
        "history_retention": "600",
    }


def test_every_flag_has_a_type() -> None:
    kinds = {name: setting.syntax.kind for name, setting in SETTINGS.items()}
    assert set(kinds) == set(Flags.__slots__)
    assert kinds["data"] is kinds["tls_ca"] is Path
    assert kinds["peers"] is str
    assert kinds["heartbeat_ms"] is int
    assert kinds["drain_seconds"] is float
    assert kinds["rebuild"] is bool


def test_written_file_round_trips() -> None:
    values: dict[str, Value] = {
        "id": 'n"1\\ \x7f\t\x01 ü 😀',
        "quota_bytes": 2**40,
        "drain_seconds": 8.0,
        "rebuild": False,
    }
    text = write_config({name: (value, "default") for name, value in values.items()})
    assert {name: entry.value for name, entry in parse_config(text).items()} == values
    assert write_config({"tls_cert": (None, "default")}) == "# tls-cert is not set\n"
