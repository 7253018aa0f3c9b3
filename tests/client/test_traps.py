"""Common mistakes fail loudly, and a client without arguments behaves like the command line."""

import asyncio
import copy
import inspect
import pickle
import socket

import pytest

import raftkv.client
from raftkv.client import (
    AccessError,
    Client,
    ClientError,
    Item,
    LockHeldError,
    SyncClient,
    UnreachableError,
    compare,
    errors,
    op,
    sync,
)
from raftkv.client.defaults import LOCAL_ENDPOINTS
from raftkv.client.runtime.threads import ClosedError
from tests.client.locking import queued
from tests.client.support import (
    break_lock,
    hold_lock,
    lock_tokens,
    node_with_tokens,
    renew_often,
    requests_to,
    run,
    shown,
    skippable_clock,
    tls_flags,
)
from tests.support.certificates import Authority
from tests.support.dead_addresses import REFUSED
from tests.support.embedded import embedded_cluster
from tests.support.http_relay import Fault, in_turn, refusal
from tests.support.timing import IS_TIMED
from tests.support.waiting import until_sync


@pytest.fixture(autouse=True)
def environment(monkeypatch):
    for name in ("ENDPOINTS", "TOKEN", "TOKEN_FILE", "CACERT", "CERT", "KEY"):
        monkeypatch.delenv(f"RAFTKV_{name}", raising=False)


@pytest.fixture
def client(node):
    with SyncClient(node.url, prefer_leader=False, timeout_seconds=60) as opened:
        yield opened


def test_wrong_arguments_raise_in_the_calling_thread(client):
    with client.batch() as batch, client.writer() as writer, client.cache("") as cache:
        for call in (client.put, client.get, client.status, batch.put, writer.put, cache.wait_for):
            with pytest.raises(TypeError, match="ttl"):
                call("a", ttl=5)
        with pytest.raises(TypeError, match="value"):
            client.put("a")
    assert client.increment("n") == 1


ERRORS = [kind for _, kind in inspect.getmembers(errors, inspect.isclass)]


@pytest.mark.parametrize("kind", [*ERRORS, ClosedError])
def test_errors_survive_pickling(kind):
    error = kind("reason")
    error.status = 599
    for rebuilt in (pickle.loads(pickle.dumps(error)), copy.copy(error)):
        assert (type(rebuilt), rebuilt.args, vars(rebuilt)) == (kind, error.args, vars(error))
    assert str(kind(*error.args)) == str(error)  # as Celery's JSON serializer rebuilds it


def test_every_blocking_wrapper_is_exported():
    assert {name for name in vars(sync) if name.startswith("Sync")} <= set(raftkv.client.__all__)


def test_testing_a_result_warns_and_stays_true(client):
    failed = client.txn().when(compare.exists("a")).otherwise(op.get("a"), op.delete("a")).commit()
    results = [client.delete("a"), client.list("a"), failed, *failed.results, client.lock("a").lost]
    attributes = ["deleted", "items", "succeeded", "item", "deleted", "is_set"]
    for result, attribute in zip(results, attributes, strict=True):
        with pytest.warns(RuntimeWarning, match=rf"\.{attribute}") as caught:
            assert bool(result) is True
        assert caught[0].filename == __file__


def test_item_text_and_json():
    def item(value):
        return Item(b"k", value, 1, 1, 1, 1)

    assert item("größe\n".encode()).text == "größe\n"
    assert item('{"a": [1]}'.encode("utf-8-sig")).json() == {"a": [1]}
    with pytest.raises(ValueError, match="b'k'"):
        item(b"{").json()
    with pytest.raises(UnicodeDecodeError):
        _ = item(b"\xff").text


def test_default_endpoints_are_those_of_raftkv_local(monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", " ")
    assert tuple(map(str, Client().endpoints)) == LOCAL_ENDPOINTS


def test_client_without_endpoints_uses_the_environment(monkeypatch, tmp_path):
    ca = Authority(tmp_path / "ca")
    with node_with_tokens(tmp_path, "from-variable", "from-file", "given", **tls_flags(ca)) as node:
        monkeypatch.setenv("RAFTKV_ENDPOINTS", f"\ufeff{REFUSED.replace('p:', 'ps:')}, {node.url}")
        monkeypatch.setenv("RAFTKV_CACERT", str(ca.cert))
        monkeypatch.setenv("RAFTKV_TOKEN", "from-variable\r\n")

        def write_as(name, **options):
            with SyncClient(timeout_seconds=60, **options) as client:
                client.put(f"{name}/a", "")

        write_as("from-variable")
        monkeypatch.setenv("RAFTKV_TOKEN_FILE", str(tmp_path / "token"))
        with pytest.raises(ValueError, match="RAFTKV_TOKEN_FILE"):
            write_as("from-file")
        (tmp_path / "token").write_text("from-file\r\nmore", "utf-16")
        write_as("from-file")
        write_as("given", token="given")


def test_explicit_endpoints_do_not_get_the_environments_token(node, monkeypatch):
    monkeypatch.setenv("RAFTKV_TOKEN", "for-another-cluster")
    with SyncClient(node.url, timeout_seconds=60) as client:
        client.get("a")
    assert shown(node) == {None}


# A Retry-After beyond the client's timeout makes each call fail without delay.
NO_LEADER = refusal(503, "no_leader", headers={"Retry-After": "3600"})


@pytest.mark.parametrize("fault", [Fault(before=True), NO_LEADER], ids=["down", "no leader"])
@pytest.mark.parametrize("fail_fast", [False, True])
async def test_lock_waiter_outlives_an_outage(node, fault, fail_fast, monkeypatch, caplog):
    monkeypatch.setattr("raftkv.client.locks.waiter._RETRY_SECONDS", 0.01)
    skip = skippable_clock()

    async def wait():
        async with client.lock("jobs", 3600, owner="me") as lock:
            assert lock_tokens(node) == {"jobs": lock.token}

    def is_retrying():
        assert not waiting.done(), waiting.exception()
        return sum(each.method == "POST" for each in requests_to(node, "/v1/locks/jobs")) > 2

    hold_lock(node, "jobs")
    async with Client(node.url, timeout_seconds=60, fail_fast=fail_fast) as client:
        waiting = asyncio.create_task(wait())
        await queued(client, "jobs", 1)
        node.relay.faults = lambda _: fault
        node.relay.requests.clear()
        node.relay.disconnect()
        await asyncio.to_thread(until_sync, is_retrying)
        if fault is not NO_LEADER:
            skip(100)  # beyond the deadline of the call
        await asyncio.to_thread(
            until_sync, lambda: "still waiting" in caplog.text
        )  # a call has failed
        break_lock(node, "jobs")
        node.relay.faults = lambda _: None
        await waiting


def test_lock_wait_ends_on_permanent_errors_and_at_its_deadline(tmp_path):
    with (
        node_with_tokens(tmp_path, "elsewhere") as node,
        SyncClient(node.url, token="elsewhere", timeout_seconds=60) as client,
        pytest.raises(AccessError) as denied,
    ):
        client.lock("jobs").__enter__()
    assert denied.value.status == 403
    with embedded_cluster(2) as (node, other), SyncClient(node.url, timeout_seconds=0.5) as client:
        other.stop()
        until_sync(lambda: node.json("GET", "/v1/cluster")["leader"] is None)
        with pytest.raises(ClientError) as caught, client.lock("jobs", wait_seconds=0.2):
            pass
    assert caught.value.is_transient
    # The last attempt has about a second. If this process pauses for longer, it gets no response.
    unanswered = () if IS_TIMED else ("unreachable", "unknown")
    assert caught.value.code in ("no_leader", *unanswered), caught.value
    with SyncClient(REFUSED, fail_fast=True) as lost, pytest.raises(UnreachableError):
        lost.lock("jobs").__enter__()


async def test_fail_fast_does_not_end_a_wait_that_has_reached_a_node(node, monkeypatch):
    """`raftkv lock acquire --wait` must outlive a node that drains and then refuses connections."""
    connect, refusals = socket.socket.connect, [ConnectionRefusedError()] * 2

    def connect_during_restart(opened, address):
        if node.relay.requests and refusals:
            raise refusals.pop()
        connect(opened, address)

    node.relay.faults = in_turn(refusal(503, "stopping", headers={"Connection": "close"}))
    monkeypatch.setattr(socket.socket, "connect", connect_during_restart)
    async with Client(node.url, fail_fast=True, timeout_seconds=60) as client:
        held = await client.acquire_lock("jobs", 600, owner="me", wait_seconds=60)
    assert not refusals
    assert lock_tokens(node) == {"jobs": held.token}


async def test_streams_do_not_wait_for_a_frozen_node_beyond_the_timeout(node, monkeypatch):
    for name in ("watch._READ_TIMEOUT", "ranges._READ_TIMEOUT", "transport.streams._QUICK"):
        monkeypatch.setattr(f"raftkv.client.{name}_SECONDS", 3600)
    skip = skippable_clock()
    # The kernel accepts connections, but nothing ever responds.
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        frozen = f"http://127.0.0.1:{listener.getsockname()[1]}"
        async with Client([frozen, node.url], timeout_seconds=600) as with_spare:
            opening = asyncio.create_task(with_spare.watch(prefix="").__aenter__())
            connection, _ = await asyncio.get_running_loop().sock_accept(listener)
            with connection:
                await asyncio.get_running_loop().sock_recv(connection, 1)  # the request has begun
                skip(400)
                watch = await opening
            assert watch.revision == node.revision
            await watch.__aexit__(None, None, None)
        async with Client(frozen, timeout_seconds=0.1) as alone:
            errors = await asyncio.gather(
                alone.watch(prefix="").__aenter__(), anext(alone.stream()), return_exceptions=True
            )
        assert [type(error) for error in errors] == [UnreachableError] * 2


def test_lock_can_be_reused_after_a_loss(node, client, monkeypatch):
    renew_often(monkeypatch)
    lock = client.lock("jobs", 600, wait_seconds=0)
    lock.__enter__()
    break_lock(node, "jobs")
    assert lock.lost.wait(60)
    with pytest.raises(raftkv.client.LockLostError):
        lock.__exit__(None, None, None)
    with lock:
        assert not lock.is_lost


def test_closing_the_client_marks_its_locks_as_lost(client):
    held, refused = client.lock("jobs", 600).__enter__(), client.lock("jobs", wait_seconds=0)
    with pytest.raises(LockHeldError):
        refused.__enter__()
    client.close()
    until_sync(lambda: held.is_lost)
    assert not refused.is_lost


def test_after_a_fork_caches_work_and_the_rest_raises(node):
    program = """
    import dataclasses, queue, raftkv.client.sync
    raftkv.client.sync._RESUME_DELAY_SECONDS = 3600  # so that the first use reopens the settings
    raftkv.client.cache._RESUME_SECONDS = 3600  # and waits for that, however slow the machine is
    Config = dataclasses.make_dataclass("Config", [("size", int)])
    client.put("app/size", "1")
    changes = queue.SimpleQueue()
    cache = client.cache("app/").open()
    settings = client.settings("app/", Config, on_change=lambda *both: changes.put(both)).open()
    with client.lock("j", 600) as lock, client.lease(600) as lease, client.watch(key="a") as watch:
        if os.fork() == 0:
            client.put("app/size", "2")
            print(cache.get("app/size").text, settings.value.size, *changes.get(timeout=60))
            settings.wait_for(client.put("app/size", "3").revision)
            print(settings.value.size, settings.state)
            for use in (lambda: lock.is_lost, lease.lost.is_set, lambda: next(iter(watch))):
                try:
                    use()
                except RuntimeError as error:
                    print("forked" in str(error))
            cache.close()
            print(cache.state, flush=True)
            os._exit(0)
        os.wait()
        cache.wait_for(client.put("app/size", "4").revision)
        print(cache.get("app/size").text, lock.is_lost)
    """
    code, output, errors = run(node, program)
    assert (code, errors) == (0, "")
    assert output.splitlines() == [
        "2 2 Config(size=1) Config(size=2)",
        "3 live",
        *["True"] * 3,
        "closed",
        "4 False",
    ]
