"""`watch`, `txn`, `lease`, `lock`, and options that need a full server."""

import json
import shlex
import signal
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftkv.cli.main import main
from tests.cli.support import RAFTKV, keys_of, restore_signals, writes_to
from tests.client.support import WAIT_SECONDS, break_lock, lock_tokens, write_token_file
from tests.support.embedded import embedded_node
from tests.support.waiting import until_sync

pytestmark = pytest.mark.long


def raftkv(*arguments: str, stdin: str | None = None) -> Result:
    return CliRunner().invoke(main, arguments, input=stdin, catch_exceptions=False)


# ---- flags of writes ------------------------------------------------------------------------


def test_options_map_to_api_parameters(node) -> None:
    raftkv("put", "k", "v", "--ttl", "1m30s", "--prev")
    assert "ttl=90000ms" in node.relay.requests[-1].target
    lease = node.json("POST", "/v1/leases", {"ttl": "1h"})["id"]
    raftkv("put", "k", "v", "--lease", lease, "--idempotency-key", "job-7")
    assert f"lease={lease}" in node.relay.requests[-1].target
    assert node.relay.requests[-1].headers["Idempotency-Key"] == "job-7"
    raftkv("put", "k", "v", "--fence", "a b:42")
    assert node.relay.requests[-1].headers["X-RaftKV-Fence"] == "a%20b:42"
    raftkv("put", "k", "v", "--if-match", "*")
    assert node.relay.requests[-1].headers["If-Match"] == "*"
    raftkv("put", "k", "v", "--if-none-match")
    assert node.relay.requests[-1].headers["If-None-Match"] == "*"
    at = str(node.revision)
    raftkv("get", "k", "--consistency", "bounded", "--max-stale", "5s", "--min-revision", at)
    path = node.relay.requests[-1].target
    assert f"consistency=bounded&max_stale=5000ms&min_revision={at}" in path


def test_previous_value(node) -> None:
    start = node.revision
    assert raftkv("put", "k", "one", "--prev").stdout == ""
    assert raftkv("put", "k", "two", "--prev").stdout == "one"
    assert json.loads(raftkv("del", "k", "--prev", "-o", "json").stdout)["prev"]["value"] == "two"
    assert node.revision == start + 3


def test_a_lost_fence_exits_with_4(node) -> None:
    failed = raftkv("put", "k", "v", "--fence", "jobs:42")
    assert failed.exit_code == 4
    assert failed.stderr == "Error: the lock is not currently held with this token\n"
    assert not keys_of(node)


def test_idempotency_key_applies_a_write_once(node) -> None:
    start = node.revision
    for _ in range(2):
        assert raftkv("incr", "n", "--idempotency-key", "job-7").stdout == "1\n"
    assert (node.get("n"), node.revision) == (b"1", start + 1)


# ---- access ---------------------------------------------------------------------------------


def test_tokens(node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def sent() -> str | None:
        return node.relay.requests[-1].headers.get("Authorization")

    raftkv("get", "k")
    assert sent() is None
    raftkv("get", "k", "--token", "a")
    assert sent() == "Bearer a"
    monkeypatch.setenv("RAFTKV_TOKEN", "b")
    raftkv("get", "k")
    assert sent() == "Bearer b"
    file = tmp_path / "token"
    file.write_text("c\nanother line\n")
    raftkv("get", "k", "--token-file", str(file))
    assert sent() == "Bearer c"


def test_missing_token_gets_a_hint(tmp_path):
    with embedded_node(
        auth_token_file=write_token_file(tmp_path / "tokens", secret="read")
    ) as node:
        status, problem = node.call("GET", "/v1/kv/k")
        failed = raftkv("get", "k", "--endpoint", node.url)
    assert status == 401
    assert failed.exit_code == 1
    assert failed.stderr.splitlines() == [
        f"Error: {json.loads(problem)['detail']}",
        "Provide a token with --token-file or RAFTKV_TOKEN.",
    ]


# ---- txn ------------------------------------------------------------------------------------

SALE = """
    # one left, and not sold yet
    if value stock = 1
    if absent sold
    then delete stock
    then put sold 'ann and bob'
    then increment count 2
    else get sold
"""


def test_txn(node) -> None:
    stocked = node.put("stock", b"1")
    done = raftkv("txn", "-o", "json", stdin=SALE)
    assert done.exit_code == 0
    assert json.loads(done.stdout) == {
        "succeeded": True,
        "revision": stocked + 1,
        "replayed": False,
        "results": [{"deleted": 1}, {"version": 1}, {"value": 2, "version": 1}],
    }
    again = raftkv("txn", stdin=SALE)
    assert (again.exit_code, again.stdout) == (4, "ann and bob\n")
    assert "comparison failed" in again.stderr


@pytest.mark.usefixtures("terminal")
def test_txn_on_a_terminal(node) -> None:
    start = node.revision
    shown = raftkv("txn", stdin="then put k v\nthen get k\nthen incr n\nthen del k").stdout
    assert shown.splitlines()[0] == f"succeeded at revision {start + 1}"
    assert "incremented to 1" in shown
    assert len({write.body for write in writes_to(node)}) == 1


def test_txn_from_json(node) -> None:
    request_body = {"compare": [], "success": [{"op": "put", "key": "k", "value": "v"}]}
    assert raftkv("txn", stdin=json.dumps(request_body)).exit_code == 0
    assert keys_of(node) == ["k"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("when x", "line 1: expected if, then or else, not 'when'"),
        ("then put k v\n\nthen put k", "line 3: 'put k' is not an operation"),
        ("if value k ~ 1", "line 1: expected ="),
        ("if version k = many", "line 1: 'many' is not an integer"),
        ("then put k 'v", "line 1: unterminated '"),
        ("# nothing", "empty"),
        ("then", "line 1: '' is not an operation"),
    ],
)
def test_invalid_script_is_not_sent(node, text: str, message: str) -> None:
    failed = raftkv("txn", stdin=text)
    assert failed.exit_code == 2
    assert message in failed.stderr
    assert not node.relay.requests


# ---- watch ----------------------------------------------------------------------------------


def watches_of(node):
    return [request for request in node.relay.requests if request.path == "/v1/watch"]


def test_watch(node) -> None:
    start = node.revision
    raftkv("put", "a/1", "one\ntwo")
    raftkv("put", "b", "other")
    raftkv("put", "a/1", "three")
    raftkv("del", "a/1")
    watched = ("watch", "--prefix", "a/", "--from", str(start), "--count", "3")
    assert raftkv(*watched).stdout.splitlines() == [
        f"{start + 1} put a/1 = one\\ntwo",
        f"{start + 3} put a/1 = three",
        f"{start + 4} delete a/1",
    ]
    lines = raftkv(*watched, "--prev", "-o", "json").stdout.splitlines()
    events = [json.loads(line) for line in lines]
    assert [event["event"] for event in events] == ["put", "put", "delete"]
    assert events[1]["value"] == "three"
    assert events[2]["prev"]["value"] == "three"
    single = raftkv("watch", "b", "--from", str(start), "--count", "1")
    assert single.stdout == f"{start + 2} put b = other\n"
    assert [request.headers["Last-Event-ID"] for request in watches_of(node)] == [None] * 3


def test_watch_ends_with_ctrl_c(node) -> None:
    with subprocess.Popen(
        [*RAFTKV, "watch", "--prefix", ""],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        preexec_fn=restore_signals,  # noqa: PLW1509
    ) as process:
        until_sync(lambda: watches_of(node))
        process.send_signal(signal.SIGINT)
        assert process.wait(timeout=WAIT_SECONDS) == 130


def test_watch_of_compacted_history_fails(node) -> None:
    first, _, last = (node.put("k", b"v") for _ in range(3))
    node.json("POST", "/v1/maintenance/compact", {"revision": last})
    failed = raftkv("watch", "k", "--from", str(first))
    assert (failed.exit_code, failed.stderr) == (
        1,
        f"Error: revision {first} is compacted: the oldest that can be read is {last}\n",
    )


@pytest.mark.parametrize("arguments", [("watch",), ("watch", "k", "--prefix", "p")])
def test_watch_needs_one_of_key_and_prefix(arguments: tuple[str, ...]) -> None:
    failed = raftkv(*arguments)
    assert failed.exit_code == 2
    assert "either KEY or --prefix" in failed.stderr


# ---- lease ----------------------------------------------------------------------------------


def test_leases(node) -> None:
    lease = raftkv("lease", "grant", "1h").stdout.strip()
    raftkv("put", "k", "v", "--lease", lease)
    (row,) = raftkv("lease", "list").stdout.splitlines()
    listed, ttl, remaining = row.split("\t")
    assert (listed, ttl) == (lease, "3600")
    assert 3000 < float(remaining) <= 3600
    assert raftkv("lease", "show", lease).stdout == "k\n"
    shown = json.loads(raftkv("lease", "show", lease, "-o", "json").stdout)
    assert shown["keys"] == [{"key": "k", "key_encoding": "utf-8"}]
    assert raftkv("lease", "keepalive", lease).stdout == "3600\n"
    assert raftkv("lease", "revoke", lease).exit_code == 0
    assert not keys_of(node)
    for command in ("show", "keepalive", "revoke"):
        assert raftkv("lease", command, lease).exit_code == 3
    assert raftkv("lease", "grant", "soon").exit_code == 2


# ---- lock -----------------------------------------------------------------------------------


def test_manual_lock_commands(node) -> None:
    token = raftkv("lock", "acquire", "jobs", "--owner", "me", "--ttl", "1h").stdout.strip()
    assert raftkv("lock", "acquire", "jobs", "--owner", "me", "--ttl", "1h").stdout.strip() == token
    assert raftkv("lock", "acquire", "jobs").exit_code == 4
    assert raftkv("lock", "list").stdout.startswith(f"jobs\t{token}\tme\t")
    assert json.loads(raftkv("lock", "show", "jobs", "-o", "json").stdout)["token"] == int(token)
    assert raftkv("put", "k", "v", "--fence", f"jobs:{token}").exit_code == 0
    assert raftkv("lock", "keepalive", "jobs", token).stdout == "3600\n"
    assert raftkv("lock", "release", "jobs", str(int(token) + 1)).exit_code == 4
    assert raftkv("lock", "release", "jobs", token).exit_code == 0
    assert raftkv("lock", "show", "jobs").exit_code == 3
    assert raftkv("put", "k", "v", "--fence", f"jobs:{token}").exit_code == 4
    assert not lock_tokens(node)


def test_default_ttl_of_a_lock(node):
    assert json.loads(raftkv("lock", "acquire", "jobs", "-o", "json").stdout)["ttl_seconds"] == 10


def lock(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*RAFTKV, "lock", *arguments],
        capture_output=True,
        text=True,
        timeout=WAIT_SECONDS,
        check=False,
    )


@pytest.mark.parametrize("form", [(), ("run",)])
def test_lock_runs_a_command_and_passes_its_exit_code_on(node, form: tuple[str, ...]) -> None:
    script = 'echo "$RAFTKV_LOCK_NAME $RAFTKV_LOCK_TOKEN $RAFTKV_FENCE"; exit 7'
    token = node.revision + 1
    done = lock(*form, "jobs", "--ttl", "1h", "--", "sh", "-c", script)
    assert (done.returncode, done.stderr) == (7, "")
    assert done.stdout == f"jobs {token} jobs:{token}\n"
    assert not lock_tokens(node)


def test_writes_of_a_locked_command_are_fenced(node) -> None:
    assert lock("jobs", "--ttl", "1h", "--", *RAFTKV, "put", "k", "v").returncode == 0
    assert any("X-RaftKV-Fence" in request.headers for request in node.relay.requests)
    assert keys_of(node) == ["k"]


def test_a_command_that_dies_of_a_signal(node) -> None:
    assert lock("jobs", "--ttl", "1h", "--", "sh", "-c", "kill -9 $$").returncode == 137
    assert not lock_tokens(node)


def test_a_command_that_cannot_be_run(node) -> None:
    done = raftkv("lock", "jobs", "--ttl", "1h", "--", "/no/such/command")
    assert done.exit_code == 1
    assert done.stderr == "Error: cannot run '/no/such/command': no such file or directory\n"
    assert not lock_tokens(node)


def test_a_lost_lock_ends_the_command(node) -> None:
    with subprocess.Popen(
        [*RAFTKV, "lock", "jobs", "--ttl", "3s", "--", "sleep", "600"],
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        # If slowness lets the lock expire first, it is lost all the same.
        until_sync(lambda: lock_tokens(node) or process.poll() is not None)
        break_lock(node, "jobs")
        _, stderr = process.communicate(timeout=WAIT_SECONDS)
        assert process.returncode == 1
    assert "the lock 'jobs' was lost, and the command was stopped" in stderr


def test_a_limit_runs_the_command_under_a_free_permit(node) -> None:
    raftkv("lock", "acquire", "jobs/semaphore/0", "--ttl", "1h")
    script = f'echo "$RAFTKV_LOCK_NAME"; {shlex.join(RAFTKV)} put k v >/dev/null && exit 7'
    done = lock("jobs", "--limit", "2", "--ttl", "1h", "sh", "-c", script)
    assert (done.returncode, done.stdout, done.stderr) == (7, "jobs/semaphore/1\n", "")
    assert any("X-RaftKV-Fence" in request.headers for request in node.relay.requests)
    assert list(lock_tokens(node)) == ["jobs/semaphore/0"]


@pytest.mark.parametrize(
    ("options", "code", "says"),
    [
        (("--limit", "1", "--wait", "0"), 4, "no permit of the semaphore 'jobs' is available"),
        (("--limit", "1", "--wait", "100ms"), 4, "no permit of the semaphore 'jobs' is available"),
        (("--limit", "0"), 2, "0 is not in the range 1<=x<=1000"),
        (("--limit", "2", "--owner", "me"), 2, "--owner cannot be used with --limit"),
    ],
)
def test_a_limit_that_admits_nobody(node, options: tuple[str, ...], code: int, says: str) -> None:
    raftkv("lock", "acquire", "jobs/semaphore/0", "--ttl", "1h")
    done = raftkv("lock", "jobs", *options, "--", "true")
    assert (done.exit_code, says in done.stderr) == (code, True), done.stderr


def test_a_lock_that_is_held_exits_with_4(node) -> None:
    raftkv("lock", "acquire", "jobs", "--ttl", "1h")
    done = raftkv("lock", "jobs", "--wait", "100ms", "--", "true")
    assert (done.exit_code, done.stderr) == (4, "Error: another owner holds the lock 'jobs'\n")


def test_sigterm_reaches_the_command(node) -> None:
    script = "trap 'exit 5' TERM; echo ready; while :; do sleep 0.1; done"
    with subprocess.Popen(
        [*RAFTKV, "lock", "jobs", "--ttl", "1h", "--", "sh", "-c", script],
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        process.send_signal(signal.SIGTERM)
        assert process.wait(timeout=WAIT_SECONDS) == 5
    assert not lock_tokens(node)
