"""Control and bidirectional characters are escaped on a terminal and preserved in pipes."""

import asyncio
import json
import logging

import pytest
from click.testing import CliRunner, Result
from textual.widgets import DataTable, RichLog, Static

from raftkv.cli.cluster.top_app import Top
from raftkv.cli.keys import watch
from raftkv.cli.main import main
from raftkv.cli.support import options, printing
from raftkv.client import RequestFailedError
from raftkv.client.cluster import ClusterCalls
from raftkv.client.keys import KeyCalls
from tests.cli.samples import sample
from tests.support.http_relay import Scripted

UNSAFE = "\x1b\x07\x08\x7f\x9b\r\u061c\u200e\u200f\u2028\u202e\u2066"
TEXT = f"a{UNSAFE}z"


def raftkv(*arguments: str, stdin: str | None = None) -> Result:
    return CliRunner().invoke(main, arguments, input=stdin, catch_exceptions=False, color=True)


def assert_escaped(output: str) -> None:
    assert not set(output) & set(UNSAFE)
    assert "u202e" in output


@pytest.fixture
def tty(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (options, printing, watch):
        monkeypatch.setattr(module, "is_terminal", lambda: True)


@pytest.mark.parametrize("form", ["table", "json"])
def test_results_are_escaped(node, tty: None, form: str) -> None:
    lease = raftkv("lease", "grant", "1h", "-o", "raw").stdout.strip()
    start = str(node.revision)
    for arguments in (
        ("put", TEXT, TEXT, "--lease", lease),
        ("lease", "show", lease),
        ("get", TEXT),
        ("get", TEXT, "--details"),
        ("ls",),
        ("watch", TEXT, "--from", start, "--count", "1"),
        ("put", TEXT, TEXT, "--prev"),
        ("lock", "acquire", TEXT, "--owner", TEXT, "--ttl", "1h"),
        ("lock", "list"),
        ("lock", "show", TEXT),
        ("del", TEXT, "--prev"),
    ):
        result = raftkv(*arguments, "-o", form)
        assert result.exit_code == 0, (arguments, result.stderr)
        assert_escaped(result.output)


@pytest.mark.parametrize("form", ["table", "json"])
def test_members_are_escaped(node, tty, form):
    cluster = node.json("GET", "/v1/cluster")
    # A node accepts no such member.
    cluster["members"][0] |= dict.fromkeys(("name", "peer_url", "client_url", "role"), TEXT)
    node.relay.faults = lambda _: Scripted(200, json.dumps(cluster).encode())
    result = raftkv("members", "list", "-o", form)
    assert result.exit_code == 0, result.stderr
    assert_escaped(result.output)


def test_escaped_json_is_equivalent(node, tty: None) -> None:
    raftkv("put", TEXT, TEXT)
    assert json.loads(raftkv("get", TEXT, "-o", "json").stdout)["value"] == TEXT
    assert json.loads(raftkv("ls", "-o", "json").stdout)["items"][0]["key"] == TEXT


def test_key_cannot_forge_a_line_of_a_transaction_result(node, tty: None) -> None:
    raftkv("put", "a\nb", "v")
    request = json.dumps({"compare": [], "success": [{"op": "get", "key": "a\nb"}]})
    assert raftkv("txn", stdin=request).stdout.splitlines()[1:] == ["  a\\nb = v"]


def test_pipes_are_exact(node) -> None:
    raftkv("put", TEXT, TEXT)
    assert raftkv("get", TEXT).stdout_bytes == TEXT.encode()
    assert raftkv("ls").stdout_bytes == f"{TEXT}\n".encode()
    assert "\u202e" in raftkv("get", TEXT, "-o", "json").stdout
    start = str(node.revision)
    raftkv("put", "k", "\u200f\u05d0")
    assert raftkv("watch", "k", "--from", start, "--count", "1").stdout.endswith("= \u200f\u05d0\n")


@pytest.mark.parametrize("command", ["get k", "status", "snapshot", "top --once", "members list"])
def test_server_errors_are_escaped(
    node, tty: None, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    async def fail(*_: object, **__: object) -> None:
        raise RequestFailedError(TEXT, status=400)

    monkeypatch.setattr(KeyCalls, "get", fail)
    for method in ("status", "snapshot", "cluster", "members"):
        monkeypatch.setattr(ClusterCalls, method, fail)
    result = raftkv(*command.split())
    assert result.exit_code == 1
    assert_escaped(result.output)


@pytest.mark.parametrize(
    "arguments", [("get", "k", TEXT), ("members", "remove", TEXT), (f"--{TEXT}",)]
)
def test_arguments_in_errors_are_escaped(node, arguments: tuple[str, ...]) -> None:
    assert_escaped(raftkv(*arguments).stderr)


def test_argument_that_a_node_quotes_is_escaped(node):
    error = raftkv("lease", "show", TEXT).stderr
    assert not set(error) & set(UNSAFE)
    assert "%E2%80%AE" in error


def test_library_warnings_are_escaped(node) -> None:
    raftkv("ls")
    assert logging.lastResort is not None
    assert_escaped(logging.lastResort.format(logging.makeLogRecord({"msg": TEXT})))


async def test_top_escapes_names_and_errors() -> None:
    change = {"number": 1, "role": "leader", "term": 4, "leader_name": TEXT, "seconds_ago": 1.0}
    polled = sample(TEXT, leader_name=TEXT, role_changes=[change])
    polled.cluster["members"][0]["name"] = TEXT
    app = Top(asyncio.Queue().get)
    async with app.run_test(size=(200, 30)):
        app.show(polled)
        assert_escaped(str(app.query_one("#summary", Static).content))
        assert_escaped(str(app.query_one("#node", Static).content))
        assert_escaped(str(app.query_one("#members", DataTable).get_row_at(0)[0]))
        assert_escaped("".join(line.text for line in app.query_one("#events", RichLog).lines))
        app._failed(RequestFailedError(TEXT))
        assert_escaped(str(app.query_one("#summary", Static).content))
