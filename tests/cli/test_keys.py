"""`put`, `get`, `del`, `append` and `ls`: output formats, exit codes and error messages."""

import io
import json
import os
import subprocess
import sys

import click
import pytest
from click.testing import CliRunner, Result

from raftkv.cli.keys import ls
from raftkv.cli.main import main
from raftkv.cli.support import session
from raftkv.cli.support.printing import printable
from raftkv.client import Page, UnreachableError, defaults
from raftkv.client.ranges import RangeCalls
from raftkv.client.transport.base import Transport
from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.node.messages import Failure, FailureCode
from tests.cli.support import writes_to
from tests.server.http.fake_driver import FakeDriver
from tests.support.dead_addresses import REFUSED

# The discard port, where nothing listens.


def raftkv(*arguments: str, stdin: bytes | None = None) -> Result:
    return CliRunner().invoke(main, arguments, input=stdin, catch_exceptions=False)


def test_put_and_get_through_pipes(node) -> None:
    stored = raftkv("put", "greeting", "hello")
    assert (stored.exit_code, stored.stdout) == (0, "1\n")
    got = raftkv("get", "greeting")
    assert (got.exit_code, got.stdout_bytes) == (0, b"hello")
    assert node.relay.requests[-1].query.get("consistency", "linearizable") == "linearizable"


@pytest.mark.parametrize("arguments", [(), ("-",)])
def test_values_from_standard_input_are_byte_exact(node, arguments: tuple[str, ...]) -> None:
    value = bytes(range(256)) + b"\r\n\n"
    assert raftkv("put", "k", *arguments, stdin=value).exit_code == 0
    assert (node.get("k"), node.revision) == (value, 1)
    assert raftkv("get", "k").stdout_bytes == value


def test_append(node) -> None:
    raftkv("append", "k", "one")
    raftkv("append", "k", stdin=b"two")
    assert raftkv("get", "k").stdout == "onetwo"
    # Each command has its own idempotency key, and sends only the new part.
    sent = {each.headers["Idempotency-Key"]: each.body for each in writes_to(node)}
    assert set(sent.values()) == {b"one", b"two"}


def test_del(node) -> None:
    raftkv("put", "k", "v")
    deleted = raftkv("del", "k")
    assert (deleted.exit_code, deleted.stdout) == (0, "1\n")
    again = raftkv("del", "k")
    assert (again.exit_code, again.stdout) == (3, "0\n")
    assert "'k'" in again.stderr


def test_an_absent_key_exits_with_3(node) -> None:
    got = raftkv("get", "k")
    assert (got.exit_code, got.stdout) == (3, "")
    assert "'k'" in got.stderr


def test_a_failed_condition_exits_with_4(node) -> None:
    assert raftkv("put", "k", "1", "--create-only").exit_code == 0
    for arguments in (
        ("put", "k", "2", "--create-only"),
        ("put", "k", "2", "--if-match", "7"),
        ("append", "k", "2", "--if-match", "7"),
        ("del", "k", "--if-match", "7"),
    ):
        failed = raftkv(*arguments)
        assert failed.exit_code == 4
        assert "revision 1" in failed.stderr
    assert raftkv("put", "k", "2", "--if-match", "1").exit_code == 0
    assert raftkv("del", "k", "--if-match", "2").exit_code == 0
    assert writes_to(node)[-1].headers["If-Match"] == '"2"'


def test_get_local(node) -> None:
    raftkv("get", "k", "--consistency", "local")
    assert node.relay.requests[-1].query["consistency"] == "local"


def test_get_as_of_a_revision(node) -> None:
    raftkv("put", "earlier", "v")
    raftkv("put", "k", "one")
    raftkv("put", "k", "two")
    assert raftkv("get", "k", "--revision", "2").stdout == "one"
    assert raftkv("get", "k", "--revision", "1").exit_code == 3
    future = raftkv("get", "k", "--revision", "4")
    assert future.exit_code == 1
    assert "in the future" in future.stderr


def test_incr(node) -> None:
    assert raftkv("incr", "n").stdout == "1\n"
    assert raftkv("incr", "n", "--by", "-3").stdout == "-2\n"
    assert json.loads(raftkv("incr", "n", "-o", "json").stdout)["value"] == -1
    raftkv("put", "n", "text")
    refused = raftkv("incr", "n")
    assert refused.exit_code == 1
    assert "number" in refused.stderr or "integer" in refused.stderr


def test_incr_with_a_ttl(node) -> None:
    assert [raftkv("incr", "n", "--ttl", ttl).stdout for ttl in ("10m", "1h")] == ["1\n", "2\n"]
    assert [lease["ttl"] for lease in node.json("GET", "/v1/leases")["leases"]] == ["600s"]


def test_ls(node) -> None:
    for key in ("a/1", "a/2", "b"):
        raftkv("put", key, "v")
    assert raftkv("ls").stdout == "a/1\na/2\nb\n"
    assert raftkv("ls", "a/", "--reverse").stdout == "a/2\na/1\n"
    assert raftkv("ls", "--delimiter", "/").stdout == "a/\nb\n"
    assert raftkv("ls", "--revision", "1").stdout == "a/1\n"
    shown = json.loads(raftkv("ls", "-o", "json").stdout)
    assert (shown["revision"], shown["items"][2]["value"]) == (3, "v")
    assert "value" not in json.loads(raftkv("ls", "-o", "json", "--keys-only").stdout)["items"][0]


def test_search(node) -> None:
    for key, value in {"a/port": "80", "b/Port": "[1]*", "b/porter": "x"}.items():
        raftkv("put", key, value)
    assert raftkv("search", "port").stdout == "a/port\nb/porter\n"
    assert raftkv("search", "*/port", "-i").stdout == "a/port\nb/Port\n"
    assert raftkv("search", "ort", "--prefix", "b/", "--limit", "1").stdout == "b/Port\n"
    assert raftkv("search", "[1]*", "--values", "--fixed").stdout == "b/Port\n"
    assert json.loads(raftkv("search", "a*", "-o", "json").stdout)["items"][0]["value"] == "80"
    assert raftkv("search", "80").exit_code == 3


@pytest.mark.parametrize("form", ["raw", "json", "table"])
def test_a_long_list_is_printed_page_by_page(
    node, monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    monkeypatch.setattr(ls, "_PAGE_SIZE", 2)
    monkeypatch.setattr(ls, "_KEYS_PAGE_SIZE", 2)
    for number in range(5):
        raftkv("put", f"k{number}", "v" * number)
    printed: list[int] = []
    list_page = RangeCalls.list

    async def recording_list(*arguments: object, **options: object) -> Page:
        printed.append(len(output.getvalue()))
        return await list_page(*arguments, **options)  # type: ignore[arg-type]

    output = io.BytesIO()
    echo = click.echo

    def recording_echo(message: str | bytes, **options: object) -> None:
        output.write(message if isinstance(message, bytes) else message.encode())
        echo(message, **options)  # type: ignore[arg-type]

    monkeypatch.setattr(click, "echo", recording_echo)
    monkeypatch.setattr(RangeCalls, "list", recording_list)
    listed = raftkv("ls", "-o", form)
    assert listed.exit_code == 0
    assert 0 == printed[0] < printed[1] < printed[2]
    if form == "json":
        items = json.loads(listed.stdout)["items"]
        assert [item["value"] for item in items] == ["", "v", "vv", "vvv", "vvvv"]
    else:
        keys = [line.split()[0] for line in listed.stdout.splitlines()]
        assert keys[-5:] == ["k0", "k1", "k2", "k3", "k4"]


def test_an_empty_list(node) -> None:
    assert raftkv("ls").stdout == ""
    shown = json.loads(raftkv("ls", "-o", "json").stdout)
    assert shown == {"revision": 0, "items": [], "prefixes": []}
    assert raftkv("ls", "-o", "table").stdout == "key  revision  version  value\n"


def test_json_everywhere(node) -> None:
    stored = json.loads(raftkv("put", "k", "-", "-o", "json", stdin=b"\xff").stdout)
    assert stored == {"key": "k", "key_encoding": "utf-8", "revision": 1, "version": 1}
    assert json.loads(raftkv("get", "k", "-o", "json").stdout) == {
        "key": "k",
        "key_encoding": "utf-8",
        "value": "/w==",
        "value_encoding": "base64",
        "create_revision": 1,
        "mod_revision": 1,
        "version": 1,
        "revision": 1,
    }
    deleted = json.loads(raftkv("del", "k", "-o", "json").stdout)
    assert deleted == {"deleted": 1, "revision": 2}


@pytest.mark.usefixtures("terminal")
def test_terminal_output_is_messages_and_tables(node) -> None:
    assert raftkv("put", "k", "v").stdout == "created 'k' at revision 1\n"
    assert raftkv("append", "k", "w").stdout == "stored 'k' at revision 2\n"
    assert raftkv("get", "k").stdout == "vw\n"
    assert raftkv("put", "k", "x", "--prev").stdout.splitlines()[1:] == ["previous value: vw"]
    assert raftkv("del", "k").stdout == "deleted 'k' at revision 4\n"


@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ("x" * 5000, "x" * 5000 + "\n"),
        ("one\ntwo", "one\ntwo\n"),
        ("one\r\n\ttwo\n", "one\r\n\ttwo\n"),
        ("", "\n"),
        ("10\u00a0€ \u3000 \U0001f468\u200d\U0001f469", None),
        ("[red]x[/red] :smile: http://x/#y", None),
    ],
)
def test_value_is_printed_whole_and_unchanged(
    node, monkeypatch: pytest.MonkeyPatch, value: str, shown: str | None
) -> None:
    monkeypatch.setenv("COLUMNS", "20")
    raftkv("put", "k", "-", stdin=value.encode())
    got = raftkv("get", "k")
    assert got.stdout_bytes.decode() == (f"{value}\n" if shown is None else shown)
    assert got.stderr == ""


def test_control_characters_are_escaped() -> None:
    assert printable(b"a\x1b[31m\r[bold]\nb\xff") == "a\\x1b[31m\\r[bold]\nb\\xff"
    assert printable("é\u202e\x9b".encode()) == "é\\u202e\\x9b"


@pytest.mark.usefixtures("terminal")
def test_escaped_value_comes_with_a_hint(node) -> None:
    raftkv("put", "k", "-", stdin=b"\x00\x1b[2J\xff")
    got = raftkv("get", "k")
    assert got.stdout == "\\x00\\x1b[2J\\xff\n"
    assert "-o raw" in got.stderr
    assert raftkv("get", "k", "-o", "raw").stdout_bytes == b"\x00\x1b[2J\xff"


def test_details_on_request(node) -> None:
    raftkv("put", "k", "v")
    shown = raftkv("get", "k", "--details").stdout.splitlines()
    assert [line.split() for line in shown] == [
        ["key", "k"], ["revision", "1"], ["created", "at", "1"], ["version", "1"], [], ["v"],
    ]  # fmt: skip


@pytest.mark.usefixtures("terminal")
def test_table_is_never_truncated(node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "20")
    raftkv("put", "a", "one\n" + "x" * 2000)
    raftkv("put", "k" * 300, "v")
    assert [line.split() for line in raftkv("ls").stdout.splitlines()] == [
        ["key", "revision", "version", "value"],
        ["a", "1", "1", "one\\n" + "x" * 2000],
        ["k" * 300, "2", "1", "v"],
    ]


@pytest.mark.usefixtures("terminal")
def test_markup_in_a_value_is_text(node) -> None:
    raftkv("put", "k", "[red]x[/red]")
    assert "[red]x[/red]" in raftkv("get", "k").stdout


def test_keys_that_are_not_text(node) -> None:
    key = os.fsdecode(b"a/../\xff//")
    assert raftkv("put", key, "v").exit_code == 0
    assert list(node.values()) == [b"a/../\xff//"]


def test_an_unknown_outcome_is_reported_as_unknown(driver: FakeDriver) -> None:
    driver.failure = Failure(FailureCode.UNKNOWN, "the leader went away")
    # The write is retried until the timeout, which must let one response arrive on a slow machine.
    for timeout in ("0.3", "3", "30"):
        failed = raftkv("put", "k", "v", "--timeout", timeout)
        if "went away" in failed.stderr:
            break
    assert failed.exit_code == 1
    assert failed.stderr == (
        "Error: the write may or may not have taken effect: the leader went away\n"
    )


@pytest.mark.usefixtures("node")
def test_several_endpoints(monkeypatch: pytest.MonkeyPatch) -> None:
    endpoint = os.environ["RAFTKV_ENDPOINTS"]
    assert raftkv("put", "k", "v", "--endpoint", REFUSED, "--endpoint", endpoint).exit_code == 0
    monkeypatch.setenv("RAFTKV_ENDPOINTS", f"{REFUSED}, {endpoint}")
    assert raftkv("get", "k").stdout == "v"


def test_nothing_listens() -> None:
    failed = raftkv("get", "k", "--endpoint", REFUSED)
    assert failed.exit_code == 1
    assert failed.stderr == f"Error: cannot connect to {REFUSED}: connection refused\n"


def test_endpoint_without_a_port_gets_a_hint(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def refuse(*_: object, **__: object) -> None:
        raise UnreachableError("cannot connect to http://127.0.0.1: connection refused")

    monkeypatch.setattr(Transport, "call", refuse)  # something may listen at port 80
    failed = raftkv("get", "k", "--endpoint", "127.0.0.1")
    assert "http://127.0.0.1:7400" in failed.stderr


@pytest.mark.parametrize("command", [("get", "k"), ("status",)])
def test_default_endpoints_suggest_raftkv_local(
    monkeypatch: pytest.MonkeyPatch, command: tuple[str, ...]
) -> None:
    monkeypatch.delenv("RAFTKV_ENDPOINTS", raising=False)
    for module in (defaults, session):
        monkeypatch.setattr(module, "LOCAL_ENDPOINTS", (REFUSED,))
    failed = raftkv(*command)
    assert failed.exit_code == 1
    assert "`raftkv local`" in failed.stderr
    assert "--endpoint" in failed.stderr


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (("put",), "KEY"),
        (("get", "k", "--no-such-flag"), "--no-such-flag"),
        (("get", "k", "--endpoint", "ftp://x"), "ftp://x"),
        (("get", "k", "-o", "yaml"), "yaml"),
        (("get", "k", "--timeout", "0"), "--timeout"),
        (("get", "k", "--consistency", "strong"), "strong"),
        (("put", "k", "v", "--create-only", "--if-match", "7"), "--create-only and --if-match"),
        (("put", "k", "v", "--if-match", "x"), "--if-match"),
        (("put", "k", "v", "--ttl", "0s"), "ttl_seconds"),
        (("put", "k", "v", "--idempotency-key", "ü"), "idempotency_key"),
        (("no-such-command",), "no-such-command"),
    ],
)
def test_wrong_usage_exits_with_2(arguments: tuple[str, ...], named: str) -> None:
    failed = raftkv(*arguments)
    assert failed.exit_code == 2
    assert named in failed.stderr


def test_invalid_key_is_a_one_line_error(node) -> None:
    failed = raftkv("get", "x" * (KEY_BYTES_MAX + 1))
    assert failed.exit_code == 1
    (line,) = failed.stderr.splitlines()
    assert str(KEY_BYTES_MAX + 1) in line
    assert str(KEY_BYTES_MAX) in line
    assert raftkv("get", "").exit_code == 1


def test_help_and_version() -> None:
    text = raftkv("--help").stdout
    for word in ("raftkv local", "put", "get", "del", "append", "status", "node"):
        assert word in text
    assert raftkv("--version").stdout.startswith("raftkv, version ")


def test_process_prints_only_the_value(node) -> None:
    node.put(b"k", b"\x00\xff\n")
    done = subprocess.run(
        [sys.executable, "-m", "raftkv", "get", "k"],
        capture_output=True,
        timeout=30,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, b"\x00\xff\n", b"")
