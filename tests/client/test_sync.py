"""The blocking client."""

import asyncio
import contextlib
import gc
import inspect
import logging
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from raftkv.client import (
    Client,
    ConditionFailedError,
    DamagedBackupError,
    Lease,
    Lock,
    LockLostError,
    OutcomeUnknownError,
    RequestFailedError,
    SyncClient,
    UnreachableError,
    compare,
    op,
    sync,
)
from raftkv.client.blocking.closings import Closing
from raftkv.client.blocking.held_blocks import HeldBlock
from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.client.runtime.threads import ClosedError
from tests.client.support import break_lock, hold_lock, lock_tokens, renew_often, requests_to, run
from tests.support.dead_addresses import REFUSED
from tests.support.http_relay import Fault, in_turn
from tests.support.waiting import until_sync


@pytest.fixture
def client(node) -> Iterator[SyncClient]:
    with SyncClient([node.url], prefer_leader=False, timeout_seconds=60) as opened:
        yield opened


_EARLIER_THREADS: set[threading.Thread] = set()


@pytest.fixture(autouse=True)
def _note_earlier_threads() -> None:
    """Other tests in this process may have left a client open."""
    _EARLIER_THREADS.update(threading.enumerate())


def loop_threads() -> int:
    gc.collect()  # closes clients left over from earlier tests
    return sum(thread.name == "raftkv" for thread in set(threading.enumerate()) - _EARLIER_THREADS)


# ---- the same calls ------------------------------------------------------------------------


PAIRS = [
    (Client, SyncClient),
    (sync.Batch, sync.SyncBatch),
    (sync.Writer, sync.SyncWriter),
    (sync.Watch, sync.SyncWatch),
    (sync.Cache, sync.SyncCache),
    (sync.LiveSettings, sync.SyncLiveSettings),
    (Lease, sync.SyncLease),
    (Lock, sync.SyncLock),
    (sync.Backup, sync.SyncBackup),
]


@pytest.mark.parametrize("pair", PAIRS, ids=lambda pair: pair[0].__name__)
def test_methods_and_signatures_match_the_async_client(pair: tuple[type, type]) -> None:
    known, waiting = pair
    calls = {name for name in dir(known) if not name.startswith("_")} - {"aclose"}
    assert calls <= {name for name in dir(waiting) if not name.startswith("_")}
    for name in calls:
        method = getattr(known, name)
        if callable(method):
            ours = inspect.signature(getattr(waiting, name)).parameters
            assert list(ours) == list(inspect.signature(method).parameters), name
            assert getattr(waiting, name).__doc__, name
            assert not inspect.iscoroutinefunction(getattr(waiting, name)), name


def test_keys_ranges_and_transactions(client: SyncClient) -> None:
    written = client.put("users/ann", "1", prev=True)
    assert (written.version, written.prev) == (1, None)
    client.put(b"users/bob", b"2")
    item = client.get("users/ann")
    assert item is not None
    assert item.value == b"1"
    assert client.get("users/eve") is None
    assert [item.key for item in client.range("users/")] == [b"users/ann", b"users/bob"]
    assert [item.key for item in client.stream("users/")] == [b"users/ann", b"users/bob"]
    assert client.count("users/") == 2
    assert client.increment("hits", 5) == 5
    done = client.txn().when(compare.absent("sold")).then(op.put("sold", "ann")).commit()
    assert done.succeeded
    assert client.revision == done.revision
    with pytest.raises(ConditionFailedError):
        client.put("users/ann", "3", if_match=done.revision)


def test_errors_match_the_async_client(node, client: SyncClient) -> None:
    with pytest.raises(TypeError, match="store a number as text"):
        client.put("a", 1)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="at least one endpoint"):
        SyncClient([])
    node.relay.faults = lambda _: Fault(after=True)
    with (
        SyncClient([node.url], retry_writes=False, timeout_seconds=60) as single_attempt,
        pytest.raises(OutcomeUnknownError),
    ):
        single_attempt.put("a", "1")
    with SyncClient(REFUSED, fail_fast=True) as lost, pytest.raises(UnreachableError):
        lost.get("a")


def test_long_range_is_complete(node, client: SyncClient) -> None:
    with client.batch() as batch:
        for number in range(950):
            batch.put(f"k/{number:03}", "x" * 5000)
    assert batch.revision == node.revision
    for items in (client.range("k/", page_size=300), client.stream("k/")):
        assert [item.key.decode() for item in items] == [f"k/{n:03}" for n in range(950)]


def test_items_before_an_error_are_yielded(node, client: SyncClient) -> None:
    for number in range(5):
        client.put(f"k/{number}", "")
    node.relay.faults = lambda request: Fault(before=True) if "cursor" in request.query else None
    items = client.range("k/", page_size=3)
    with ThreadPoolExecutor(1) as pool:
        first_page = pool.submit(lambda: [next(items).key for _ in range(3)])
        until_sync(lambda: first_page.done() or "cursor" in node.relay.requests[-1].query)
        node.json("POST", "/v1/maintenance/compact", {"revision": node.put("k/4", "newer")})
        node.stop()  # until then, the node keeps the revision for the next page
        node.start()
        node.wait_ready()
        node.relay.faults = lambda _: None
        assert first_page.result() == [b"k/0", b"k/1", b"k/2"]
    with pytest.raises(RequestFailedError, match="compacted"):
        next(items)


def test_backup_is_complete_or_raises(node, client: SyncClient, tmp_path: Path) -> None:
    revision = node.put("a", "1")
    while True:  # until the node logs no entry of its own between the backups
        before = node.call("GET", "/v1/backup")
        with client.backup() as backup, (tmp_path / "b").open("wb") as file:
            file.writelines(backup)
        if node.call("GET", "/v1/backup") == before:
            break
    assert backup.revision == revision
    assert (200, (tmp_path / "b").read_bytes()) == before
    node.relay.faults = in_turn(Fault(flipped_byte=1000))
    with pytest.raises(DamagedBackupError, match="damaged"), client.backup() as backup:
        list(backup)


def test_watch_resumes_after_a_broken_connection(node, client: SyncClient) -> None:
    node.relay.faults = in_turn(Fault(after_events=1))
    with client.watch(prefix="a/") as watch:
        for number in range(4):
            client.put(f"a/{number}", "")
        first = next(iter(watch))
        assert (first.kind, first.key) == ("put", b"a/0")
        keys = []
        for event in watch:
            keys.append(event.key)
            if event.key == b"a/3":
                break
        assert keys == [b"a/1", b"a/2", b"a/3"]
        client.txn().then(op.put("a/x", ""), op.put("a/y", "")).commit()
        assert [event.key for event in next(iter(watch.groups()))] == [b"a/x", b"a/y"]
        assert watch.revision == client.revision
    assert "Last-Event-ID" in requests_to(node, "/v1/watch")[-1].headers


def test_cache_reads_send_no_requests(node, client: SyncClient) -> None:
    client.put("a/1", "old")
    with client.cache("a/") as cache:
        until_sync(lambda: requests_to(node, "/v1/watch"))
        written = client.put("a/1", "new")
        cache.wait_for(written.revision)
        asked = len(node.relay.requests)
        item = cache.get("a/1")
        assert item is not None
        assert [item.value for item in cache.items()] == [item.value] == [b"new"]
        assert cache.revision == written.revision
        assert len(node.relay.requests) == asked


# ---- leases and locks ----------------------------------------------------------------------


def test_lock_is_renewed_and_released(node, client: SyncClient, monkeypatch) -> None:
    renew_often(monkeypatch)
    with client.lock("jobs", ttl_seconds=600) as lock, client.lease(600) as lease:
        client.put("report", "1", fence=lock.fence)
        client.put("worker", "1", lease=lease.id)
        until_sync(lambda: len(requests_to(node, "/v1/locks/jobs/keepalive")) > 3)
        assert not lock.is_lost
        assert not lock.lost.wait(0.01)
        assert lock_tokens(node) == {"jobs": lock.token}
    assert not lock_tokens(node)
    assert client.get("worker") is None
    with lock:  # again
        assert lock_tokens(node) == {"jobs": lock.token}


def test_lost_lock_raises_at_the_end_of_the_block(node, client: SyncClient, monkeypatch) -> None:
    renew_often(monkeypatch)

    def work(error: type[Exception] | None = None) -> None:
        with client.lock("jobs", ttl_seconds=600) as lock:
            break_lock(node, "jobs")
            assert lock.lost.wait(60)
            assert lock.is_lost
            with pytest.raises(ConditionFailedError):
                client.put("report", "1", fence=lock.fence)
            if error:
                raise error

    with pytest.raises(LockLostError):
        work()
    with pytest.raises(ZeroDivisionError):  # the block's own exception takes precedence
        work(ZeroDivisionError)
    with client.lock("jobs", ttl_seconds=600, cancel_on_loss=False) as lock:
        break_lock(node, "jobs")
        assert lock.lost.wait(60)


def test_failed_batch_is_not_flushed(node, client: SyncClient) -> None:
    with suppress(KeyboardInterrupt), client.batch() as batch:
        batch.put("a", "1")
        raise KeyboardInterrupt
    with pytest.raises(StopIteration), client.lock("jobs", 600):
        raise StopIteration
    assert node.get("a") is None
    assert not lock_tokens(node)


def test_close_releases_locks_and_interrupts_calls(node, client: SyncClient) -> None:
    lock = client.lock("jobs", 600)
    lock.__enter__()

    def follow() -> None:
        with client.watch(prefix="") as watch:
            list(watch)

    with ThreadPoolExecutor(1) as pool:
        following = pool.submit(follow)
        until_sync(lambda: requests_to(node, "/v1/watch"))
        client.close()
        with pytest.raises(RuntimeError, match="the client was closed"):
            following.result(60)
    assert not lock_tokens(node)
    with pytest.raises(RuntimeError, match="the client was closed"):
        lock.__exit__(None, None, None)
    assert loop_threads() == 0
    assert client.increment("n") == 1  # opens it again


def test_close_interrupts_a_block_that_is_being_entered() -> None:
    entering = threading.Event()

    @contextlib.asynccontextmanager
    async def never_entered():
        entering.set()
        yield await asyncio.Event().wait()

    thread = LoopThread(Client([REFUSED]))
    with ThreadPoolExecutor(1) as pool:
        entered = pool.submit(HeldBlock(thread, never_entered()).enter)
        assert entering.wait(60)
        thread.close(Closing.by_caller())
        assert isinstance(entered.exception(60), ClosedError)


# ---- threads, processes, loops -------------------------------------------------------------


def test_client_is_thread_safe(node, client: SyncClient) -> None:
    with ThreadPoolExecutor(16) as pool, client.writer() as writer:
        sums = list(pool.map(lambda _: client.increment("n"), range(200)))
        versions = list(pool.map(lambda n: writer.put(f"k/{n}", "").version, range(200)))
    assert sorted(sums) == list(range(1, 201))
    assert versions == [1] * 200
    assert loop_threads() == 1


@pytest.mark.long
def test_unreferenced_client_is_closed(node) -> None:
    lock = SyncClient([node.url], timeout_seconds=60).lock("jobs", 600)  # keeps the client alive
    with lock:
        gc.collect()
        assert lock_tokens(node)
    del lock
    gc.collect()
    until_sync(lambda: not loop_threads())


def test_failed_open_is_retried(client: SyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:

        async def fail(_self: Client) -> Client:
            raise ValueError("no such file")

        patch.setattr(Client, "__aenter__", fail)
        for _ in range(2):
            with pytest.raises(ValueError, match="no such file"), client.lease(600):
                pass
    with client.lease(600) as lease:
        assert client.get_lease(lease.id) is not None


async def test_client_works_in_a_running_event_loop(client: SyncClient) -> None:
    with client.watch(prefix="a") as watch, client.lock("jobs", 600) as lock:
        client.put("a1", "fenced", fence=lock.fence)
        with client.batch() as batch:
            batch.put("a2", "batched")
        assert [watch.get().key for _ in range(2)] == [b"a1", b"a2"]
    assert [item.text for item in client.range("a")] == ["fenced", "batched"]
    with client.backup() as backup:
        assert b"batched" in b"".join(backup)
    assert client.get_lock("jobs") is None


@pytest.mark.parametrize("is_shared", [True, False])
async def test_waiting_for_a_task_of_the_blocked_loop_warns(client, is_shared, monkeypatch, caplog):
    monkeypatch.setattr("raftkv.client.locks.deadlocks._WARN_AFTER_SECONDS", 0.05)
    held = client.lock("jobs", 600)

    async def wait() -> None:
        with held if is_shared else client.lock("jobs", 600):
            pass

    def end_the_deadlock() -> None:
        try:
            until_sync(lambda: "deadlock" in caplog.text)
        finally:
            held.release()

    with held:
        rescue = asyncio.get_running_loop().run_in_executor(None, end_the_deadlock)
        await asyncio.create_task(wait())
    await rescue
    assert "still waiting for the lock 'jobs', which this process holds" in caplog.text


def test_own_thread_cannot_wait_for_itself(client: SyncClient) -> None:
    client.put("region", "eu")

    @dataclass
    class Config:
        def __post_init__(self) -> None:  # a validator runs in the client's thread
            with pytest.raises(RuntimeError, match="cannot be used in its own thread"):
                client.lock("jobs").acquire()
            self.region = client.get("region").text  # this call does not need that thread

    with client.settings("app/", Config) as settings:
        assert settings.value.region == "eu"


def test_a_logging_handler_can_store_the_warnings_of_its_client(client, monkeypatch) -> None:
    class Handler(logging.Handler):
        def emit(self, record):
            client.append("log", record.getMessage())

    monkeypatch.setattr("raftkv.client.locks.deadlocks._WARN_AFTER_SECONDS", 0.05)
    monkeypatch.setattr(logging.getLogger("raftkv.client"), "handlers", [Handler(logging.WARNING)])

    def wait() -> None:
        with client.lock("jobs", 600):
            pass

    with ThreadPoolExecutor() as pool:
        with client.lock("jobs", 600):
            waiting = pool.submit(wait)
            until_sync(lambda: client.get("log"))
        waiting.result()
    assert "still waiting for the lock 'jobs'" in client.get("log").text


def test_client_works_after_a_fork(node) -> None:
    done = run(
        node,
        """
        client.increment("n")
        lock = client.lock("jobs", 600)
        with lock:
            child = os.fork()
            if child:
                assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
                assert client.get_lock("jobs")
            print(client.increment("n"), flush=True)
            if not child:
                try:
                    lock.lost.wait(1)
                except RuntimeError as error:
                    print(error, flush=True)
        if child:
            assert client.get_lock("jobs") is None
        """,
    )
    code, output, errors = done
    first, error, second = output.splitlines()
    assert (code, first, second, errors) == (0, "2", "3", "")
    assert "forked" in error


@pytest.mark.long
@pytest.mark.parametrize(
    "waiting",
    [
        "[None for _ in watch]",
        "client.lock('held', owner='me').__enter__()",
        "watch.groups().__next__()",
        "client.lease(600).__enter__().lost.wait()",
    ],
)
def test_ctrl_c_interrupts_blocking_calls(node, waiting: str) -> None:
    hold_lock(node, "held")
    program = f"""
        import threading
        with client.watch(prefix="") as watch, client.lock("jobs", 600):
            threading.Timer(0.3, lambda: print("ready", flush=True)).start()
            {waiting}
        """
    code, _, errors = run(node, program, stop=True)
    assert code in (-signal.SIGINT, 130)
    assert errors.count("Traceback") == 1, errors
    assert errors.endswith("KeyboardInterrupt\n")
    assert list(lock_tokens(node)) == ["held"]


def test_program_exits_without_closing_the_client(node) -> None:
    program = """
        import threading
        client.lock("jobs", 600).__enter__()
        watch = client.watch(prefix="").__enter__()
        threading.Thread(target=list, args=(watch,), daemon=True).start()
        print(client.increment("n"))
        """
    code, output, _ = run(node, program)
    assert (code, output) == (0, "1\n")
    assert not lock_tokens(node)
