"""Commands whose node is away: at their start, or while they run."""

import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from click.testing import CliRunner

from raftkv.cli.coordination import leases
from raftkv.cli.main import main
from raftkv.cli.support.session import Session
from raftkv.cli.support.streams import OutputFormat
from raftkv.client.protocol.retries import NotSentError
from tests.client.support import WAIT_SECONDS
from tests.support.http_relay import Fault, refusal
from tests.support.ports import free_port
from tests.support.waiting import until_sync

pytestmark = pytest.mark.long


def raftkv(line):
    return CliRunner().invoke(main, line.split(), catch_exceptions=False)


def in_background(line):
    result = Future()
    threading.Thread(target=lambda: result.set_result(raftkv(line)), daemon=True).start()
    return result


@pytest.fixture
def refusals(node, monkeypatch):
    """The failed connection attempts. Commands bypass the relay, which would accept them."""
    monkeypatch.setenv("RAFTKV_ENDPOINTS", node.direct_url)
    seen, create = [], NotSentError.__init__

    def record(error, *arguments):
        seen.append(error)
        create(error, *arguments)

    monkeypatch.setattr(NotSentError, "__init__", record)
    return seen


@contextmanager
def outage(node, refusals):
    """Stop the node, and start it once the block has tried to connect several times."""
    has_ended = threading.Event()

    def restart():
        until_sync(lambda: len(refusals) > 2 or has_ended.is_set())
        node.start()

    node.stop()
    with ThreadPoolExecutor(1) as pool:
        restarting = pool.submit(restart)
        try:
            yield
        finally:
            has_ended.set()
        restarting.result()


@pytest.mark.parametrize("line", ["get k {}", "status {}", "lock n --ttl 1h {} true"])
def test_given_timeout_outlasts_a_restart(node, refusals, line):
    node.put("k", b"v")
    with outage(node, refusals):
        done = raftkv(line.format("--timeout 40s"))
    assert done.exit_code == 0, done.stderr


def test_wrong_endpoint_fails_at_once_or_at_the_given_timeout(node, refusals, tmp_path):
    node.stop()
    for line in (
        "get k {}",
        "lease keepalive 00000000000000aa --forever {}",
        "lock n {} true",
        "snapshot {}",
        "top --once {}",
        f"backup follow --to {tmp_path} {{}}",
        f"restore run --from {tmp_path} {{}}",
    ):
        refusals.clear()
        assert "cannot connect" in raftkv(line.format("")).stderr
        assert len(refusals) <= 2, line
        started_at = time.monotonic()
        assert raftkv(line.format("--timeout 100ms")).exit_code == 1
        if line.startswith(("snapshot", "top", "backup", "restore")):  # these retry by themselves
            assert time.monotonic() - started_at >= 0.1, line


def test_command_retries_once_it_has_reached_a_node(node, refusals):
    async def call(client):
        await client.put("k", "v")
        with outage(node, refusals):
            return await client.get("k")

    assert Session((node.direct_url,), WAIT_SECONDS, OutputFormat.RAW).run(call).value == b"v"


@pytest.fixture
def keepalive(node, monkeypatch):
    """A `lease keepalive --forever` that has renewed its lease, and the ID of that lease."""
    monkeypatch.setattr("raftkv.client.keepalive._RENEWALS_PER_TTL", 360_000)
    monkeypatch.setattr("raftkv.client.keepalive.retry_seconds_for", lambda _: 0.05)
    lease = node.json("POST", "/v1/leases", {"ttl": "1h"})["id"]
    running = in_background(f"lease keepalive {lease} --forever")
    until_sync(lambda: any("X-RaftKV-Epoch" in each.headers for each in node.relay.requests))
    return running, lease


def test_keepalive_outlasts_an_outage_and_ends_with_its_lease(node, keepalive, monkeypatch):
    running, lease = keepalive
    notes = []
    monkeypatch.setattr(leases, "print_note", notes.append)
    # A refusal that the client does not retry by itself, which would take until its timeout.
    refused = refusal(503, "no_leader", retryable=False)
    # A single refusal could go unnoticed: if it is slow, a hedged attempt succeeds first.
    node.relay.faults = lambda _request: None if notes else refused
    until_sync(lambda: notes or running.done())
    node.stop()
    node.start()
    node.wait_ready()
    count = len(node.relay.requests)
    until_sync(lambda: (len(node.relay.requests) > count + 2 and len(notes) > 1) or running.done())
    assert "renewed again" in notes[1]
    assert not running.done()
    node.json("DELETE", f"/v1/leases/{lease}")
    assert running.result(WAIT_SECONDS).exit_code == 3


def test_keepalive_does_not_adopt_the_lease_of_another_cluster(node, keepalive):
    running, lease = keepalive
    node.relay.faults = lambda _request: Fault(before=True)
    node.restart_empty()
    assert node.json("POST", "/v1/leases", {"ttl": "1h"})["id"] == lease
    node.relay.faults = lambda _request: None
    assert running.result(WAIT_SECONDS).exit_code == 3


def test_snapshot_names_the_nodes_that_failed(node):
    done = raftkv(f"snapshot --endpoint {node.url},http://127.0.0.1:{free_port()}")
    assert done.exit_code == 0
    assert "1 of 2 nodes failed" in done.stderr
