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
from raftkv.client.loop_thread import ClosedError
from raftkv.client.transport import NotSentError
from tests.addresses import REFUSED
from tests.certificates import Authority
from tests.cli.conftest import in_a_thread
from tests.client.contract_server import Fault, contract_server
from tests.client.test_identity import context
from tests.client.test_sync import run, until


@pytest.fixture(autouse=True)
def environment(monkeypatch):
    for name in ("ENDPOINTS", "TOKEN", "TOKEN_FILE", "CACERT", "CERT", "KEY"):
        monkeypatch.delenv(f"RAFTKV_{name}", raising=False)


@pytest.fixture
def server():
    with in_a_thread(contract_server) as served:
        yield served


@pytest.fixture
def client(server):
    with SyncClient(server.url, prefer_leader=False, timeout_seconds=0.2) as opened:
        yield opened


@pytest.mark.timeout(30)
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
    with in_a_thread(lambda: contract_server(context(ca))) as server:
        monkeypatch.setenv(
            "RAFTKV_ENDPOINTS", f"\ufeff{REFUSED.replace('p:', 'ps:')}, {server.url}"
        )
        monkeypatch.setenv("RAFTKV_CACERT", str(ca.cert))
        monkeypatch.setenv("RAFTKV_TOKEN", "from-variable\r\n")

        def token(**options):
            with SyncClient(**options) as client:
                client.get("a")
            return server.requests[-1].headers["Authorization"].removeprefix("Bearer ")

        assert token() == "from-variable"
        monkeypatch.setenv("RAFTKV_TOKEN_FILE", str(tmp_path / "token"))
        with pytest.raises(ValueError, match="RAFTKV_TOKEN_FILE"):
            token()
        (tmp_path / "token").write_text("from-file\r\nmore", "utf-16")
        assert token() == "from-file"
        assert token(token="given") == "given"


def test_explicit_endpoints_do_not_get_the_environments_token(server, monkeypatch):
    monkeypatch.setenv("RAFTKV_TOKEN", "for-another-cluster")
    with SyncClient(server.url) as client:
        client.get("a")
    assert "Authorization" not in server.requests[-1].headers


@pytest.mark.parametrize(
    "fault", [Fault(before=True), Fault(status=503, code="no_leader")], ids=["down", "no leader"]
)
@pytest.mark.parametrize("fail_fast", [False, True])
async def test_lock_waiter_outlives_an_outage(fault, fail_fast, monkeypatch, caplog):
    monkeypatch.setattr("raftkv.client.lock_queue._WAIT_SECONDS_MAX", 0.05)
    monkeypatch.setattr("raftkv.client.lock_queue._RETRY_SECONDS", 0.01)
    async with (
        contract_server() as server,
        Client(server.url, timeout_seconds=0.1, fail_fast=fail_fast) as client,
    ):
        await client.acquire_lock("jobs", 60, owner="other")

        def faults(_request):
            if "still waiting" in caplog.text:  # a whole call has failed
                server.locks.pop("jobs", None)
                server.faults = lambda _: None
                return None
            return fault if len(server.requests) > 2 else None

        server.faults = faults
        async with client.lock("jobs", owner="me") as lock:
            assert server.locks["jobs"]["token"] == lock.token
        assert "still waiting" in caplog.text


def test_lock_wait_ends_on_permanent_errors_and_at_its_deadline(server, client):
    server.faults = lambda _: Fault(status=403, code="forbidden", retryable=False)
    with pytest.raises(AccessError), client.lock("jobs"):
        pass
    server.faults = lambda _: Fault(status=503, code="no_leader")
    with pytest.raises(ClientError) as caught, client.lock("jobs", wait_seconds=0.2):
        pass
    assert (caught.value.code, caught.value.is_transient) == ("no_leader", True)
    with SyncClient(REFUSED, fail_fast=True) as lost, pytest.raises(UnreachableError):
        lost.lock("jobs").__enter__()


async def test_fail_fast_does_not_end_a_wait_that_has_reached_a_node(monkeypatch):
    """`raftkv lock acquire --wait` must outlive a node that drains and then refuses connections."""
    async with contract_server() as server, Client(server.url, fail_fast=True) as client:
        once = client._transport.once
        refusals = [NotSentError("connection refused")] * 2

        async def restarting(*arguments):
            if server.requests and refusals:
                raise refusals.pop()
            return await once(*arguments)

        monkeypatch.setattr(client._transport, "once", restarting)
        server.faults = lambda _: Fault(status=503, code="stopping") if refusals else None
        assert (await client.acquire_lock("jobs", 5, owner="me", wait_seconds=20)).token
        assert not refusals


async def test_streams_do_not_wait_for_a_frozen_node_beyond_the_timeout(monkeypatch):
    for module in ("watch", "ranges"):
        monkeypatch.setattr(f"raftkv.client.{module}._READ_TIMEOUT_SECONDS", 3600)
    # The kernel accepts connections, but nothing ever reads them.
    with socket.create_server(("127.0.0.1", 0)) as listener:
        frozen = f"http://127.0.0.1:{listener.getsockname()[1]}"
        async with (
            contract_server() as server,
            Client(frozen, timeout_seconds=0.1) as alone,
            Client([frozen, server.url], timeout_seconds=2) as with_spare,
            asyncio.timeout(60),
        ):
            *errors, watch = await asyncio.gather(
                alone.watch(prefix="").__aenter__(),
                anext(alone.stream()),
                with_spare.watch(prefix="").__aenter__(),
                return_exceptions=True,
            )
            assert [type(error) for error in errors] == [UnreachableError] * 2
            assert watch.revision == server.revision
            await watch.__aexit__(None, None, None)


def test_lock_can_be_reused_after_a_loss(server, client):
    lock = client.lock("jobs", 0.3, wait_seconds=0)
    lock.__enter__()
    server.locks.clear()
    assert lock.lost.wait(20)
    with pytest.raises(raftkv.client.LockLostError):
        lock.__exit__(None, None, None)
    with lock:
        assert not lock.is_lost


def test_closing_the_client_marks_its_locks_as_lost(client):
    held, refused = client.lock("jobs").__enter__(), client.lock("jobs", wait_seconds=0)
    with pytest.raises(LockHeldError):
        refused.__enter__()
    client.close()
    until(lambda: held.is_lost)
    assert not refused.is_lost


def test_after_a_fork_caches_work_and_the_rest_raises(server):
    program = """
    import dataclasses, queue
    Config = dataclasses.make_dataclass("Config", [("size", int)])
    client.put("app/size", "1")
    changes = queue.SimpleQueue()
    cache = client.cache("app/").open()
    settings = client.settings("app/", Config, on_change=lambda *both: changes.put(both)).open()
    with client.lock("jobs") as lock, client.lease(9) as lease, client.watch(key="a") as watch:
        if os.fork() == 0:
            client.put("app/size", "2")
            print(cache.get("app/size").text, settings.value.size, *changes.get(timeout=10))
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
    code, output, errors = run(server, program)
    assert (code, errors) == (0, "")
    assert output.splitlines() == [
        "2 2 Config(size=1) Config(size=2)",
        "3 live",
        *["True"] * 3,
        "closed",
        "4 False",
    ]
