"""A client refuses to run in another event loop or after a fork, before it touches a socket."""

import asyncio
import gc
import io
import subprocess
import sys
import textwrap
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import make_dataclass
from typing import Any

import pytest

from raftkv.client import Client, op
from tests.support.embedded import embedded_node
from tests.support.waiting import until

ELSEWHERE = r"opened in another event loop.*open one with `async with Client\(\.\.\.\)`"

CALLS: dict[str, Callable[[Client], Any]] = {
    "aclose": lambda client: client.aclose(),
    "get": lambda c: c.get(b"k"),
    "wait_for_change": lambda c: c.wait_for_change(b"k", after=1),
    "put": lambda c: c.put(b"k", b"v"),
    "append": lambda c: c.append(b"k", b"v"),
    "increment": lambda c: c.increment(b"k"),
    "delete": lambda c: c.delete(b"k"),
    "list": lambda c: c.list(),
    "range": lambda c: c.range(),
    "count": lambda c: c.count(),
    "stream": lambda c: c.stream(),
    "delete_range": lambda c: c.delete_range(b"k"),
    "delete_prefix": lambda c: c.delete_prefix(b"k"),
    "batch": lambda c: c.batch(),
    "writer": lambda c: c.writer(),
    "txn": lambda c: c.txn().then(op.get(b"k")).commit(),
    "commit_txn": lambda c: c.commit_txn(b"{}"),
    "watch": lambda c: c.watch(key=b"k"),
    "cache": lambda c: c.cache(b"k"),
    "settings": lambda c: c.settings(b"k", make_dataclass("Config", [])),
    "lease": lambda c: c.lease(5),
    "grant_lease": lambda c: c.grant_lease(5),
    "keep_lease_alive": lambda c: c.keep_lease_alive("1"),
    "revoke_lease": lambda c: c.revoke_lease("1"),
    "get_lease": lambda c: c.get_lease("1"),
    "list_leases": lambda c: c.list_leases(),
    "lock": lambda c: c.lock("jobs"),
    "semaphore": lambda c: c.semaphore("jobs", 2),
    "acquire_lock": lambda c: c.acquire_lock("jobs", 5, owner="me"),
    "keep_lock_alive": lambda c: c.keep_lock_alive("jobs", 1),
    "release_lock": lambda c: c.release_lock("jobs", 1),
    "get_lock": lambda c: c.get_lock("jobs"),
    "list_locks": lambda c: c.list_locks(),
    "register": lambda c: c.register("k"),
    "election": lambda c: c.election("k").leader(),
    "status": lambda c: c.status(),
    "cluster": lambda c: c.cluster(),
    "members": lambda c: c.members(),
    "add_member": lambda c: c.add_member("1", name="n", peer_url="h:1", client_url="h:2"),
    "promote_member": lambda c: c.promote_member("1"),
    "replace_member": lambda c: c.replace_member("1", by="2"),
    "remove_member": lambda c: c.remove_member("1"),
    "transfer_leader": lambda c: c.transfer_leader(),
    "snapshot": lambda c: c.snapshot(c.endpoints[0]),
    "compact": lambda c: c.compact(1),
    "hold_upgrade": lambda c: c.hold_upgrade(),
    "resume_upgrade": lambda c: c.resume_upgrade(),
    "finalize_upgrade": lambda c: c.finalize_upgrade(),
    "backup": lambda c: c.backup(),
    "restore": lambda c: c.restore(c.endpoints[0], io.BytesIO(b"a backup"), cluster_id="c2"),
}


async def used(made: Any) -> None:
    """Run the first step of an awaitable, context manager or iterator."""
    if isinstance(made, Awaitable):
        await made
    elif hasattr(made, "__aenter__"):
        await made.__aenter__()
    else:
        await anext(aiter(made))


@pytest.fixture(scope="module")
def shared_node():
    """One node for all tests that send nothing."""
    with embedded_node() as node:
        yield node


@pytest.fixture
def leaks() -> Iterator[None]:
    """Collect deliberately unclosed objects while their warnings are still ignored."""
    yield
    gc.collect()


@pytest.fixture
def home() -> Iterator[asyncio.Runner]:
    """The loop in which the client is opened."""
    with asyncio.Runner() as runner:
        yield runner


def test_every_client_method_is_covered() -> None:
    values = {"endpoints", "revision"}
    assert CALLS.keys() == {name for name in dir(Client) if name[0] != "_"} - values


@pytest.mark.parametrize("name", CALLS)
def test_calls_from_another_loop_send_nothing(shared_node, home: asyncio.Runner, name: str) -> None:
    shared_node.relay.requests.clear()
    client = Client([shared_node.url])
    home.run(client.__aenter__())
    with pytest.raises(RuntimeError, match=ELSEWHERE):
        asyncio.run(used(CALLS[name](client)))
    assert not shared_node.relay.requests
    home.run(client.__aexit__(None, None, None))


@pytest.mark.usefixtures("leaks")
@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_client_can_be_reopened_in_a_new_loop(node) -> None:
    client = Client([node.url], timeout_seconds=60)

    async def increment() -> int:
        async with client:
            return await client.increment(b"n")

    assert [asyncio.run(increment()) for _ in range(3)] == [1, 2, 3]

    # This also works if it was left open in a loop that is now closed.
    async def leave_open() -> None:
        await client.__aenter__()
        await client.increment(b"n")

    asyncio.run(leave_open())
    with pytest.raises(RuntimeError, match=ELSEWHERE):
        asyncio.run(used(client.increment(b"n")))
    assert asyncio.run(increment()) == 5


def test_client_cannot_be_reopened_while_its_loop_is_alive(node, home: asyncio.Runner) -> None:
    client = Client([node.url], timeout_seconds=60)
    home.run(client.__aenter__())
    for step in (client.__aenter__, lambda: client.__aexit__(None, None, None)):
        with pytest.raises(RuntimeError, match=ELSEWHERE):
            asyncio.run(step())
    assert home.run(client.increment(b"n")) == 1
    home.run(client.__aexit__(None, None, None))


def watch_last_write(client):
    return client.watch(prefix=b"", from_revision=client.revision - 1)


USES: dict[str, tuple[Callable[[Client], Any], Callable[[Any], Any]]] = {
    "watch": (watch_last_write, lambda it: anext(aiter(it))),
    "groups": (watch_last_write, lambda it: anext(it.groups())),
    "cache": (lambda c: c.cache(b""), lambda it: it.wait_for(1000)),
    "batch.put": (lambda c: c.batch(), lambda it: it.put(b"k", b"v")),
    "batch.delete": (lambda c: c.batch(), lambda it: it.delete(b"k")),
    "batch.flush": (lambda c: c.batch(), lambda it: it.flush()),
    "writer.put": (lambda c: c.writer(), lambda it: it.put(b"k", b"v")),
    "writer.append": (lambda c: c.writer(), lambda it: it.append(b"k", b"v")),
    "writer.increment": (lambda c: c.writer(), lambda it: it.increment(b"k")),
    "writer.delete": (lambda c: c.writer(), lambda it: it.delete(b"k")),
    "backup": (lambda c: c.backup(), lambda it: anext(aiter(it))),
    "lock": (lambda c: c.lock("jobs", 600), None),
    "lease": (lambda c: c.lease(600), None),
}  # type: ignore[dict-item]


@pytest.mark.parametrize("name", USES)
def test_objects_opened_in_one_loop_raise_in_another(node, home: asyncio.Runner, name: str) -> None:
    make, use = USES[name]
    client = Client([node.url], prefer_leader=False, timeout_seconds=60)
    home.run(client.__aenter__())
    home.run(client.put(b"k", b"v"))
    made = make(client)
    entered = home.run(made.__aenter__())
    if name == "cache":  # its watch request may still be in flight
        home.run(until(lambda: node.relay.requests[-1].path == "/v1/watch", 60, what="a watch"))
    asked = len(node.relay.requests)

    async def resume() -> None:
        await (use(entered) if use else made.__aexit__(None, None, None))

    if name != "backup":  # a plain generator, which is closed with its loop
        with pytest.raises(RuntimeError, match=ELSEWHERE):
            asyncio.run(made.__aexit__(None, None, None))
    with pytest.raises(RuntimeError, match=ELSEWHERE):
        asyncio.run(resume())
    assert len(node.relay.requests) == asked
    home.run(made.__aexit__(None, None, None))
    home.run(client.__aexit__(None, None, None))


@pytest.mark.parametrize("name", ["range", "stream"])
def test_iterator_raises_in_another_loop_instead_of_ending_early(node, name: str) -> None:
    client = Client([node.url], prefer_leader=False, timeout_seconds=60)
    items: list[AsyncIterator[Any]] = []

    async def start() -> None:
        async with client:
            for key in (b"a", b"b", b"c"):
                await client.put(key, b"")
            items.append(getattr(client, name)())
            assert (await anext(items[0])).key == b"a"

    async def resume() -> list[Any]:
        async with client:  # reopened, but not in the iterator's loop
            return [item async for item in items[0]]

    asyncio.run(start())
    with pytest.raises(RuntimeError, match=ELSEWHERE):
        asyncio.run(resume())


def test_forked_child_does_not_disturb_parent_connections(node) -> None:
    """The child exits normally, running all finalizers, and the parent's loop still works."""
    program = textwrap.dedent(
        """
        import asyncio, os, sys, threading
        from raftkv.client import Client

        client = Client([sys.argv[1]], prefer_leader=False, timeout_seconds=60)
        loop = asyncio.new_event_loop()
        threading.Thread(target=loop.run_forever, daemon=True).start()
        run = lambda call: asyncio.run_coroutine_threadsafe(call, loop).result(60)
        run(client.__aenter__())
        lock = client.lock("jobs", 600)
        run(lock.__aenter__())
        child = os.fork()
        if not child:
            for call in (client.put(b"k", b"w"), lock.__aexit__(None, None, None)):
                try:
                    asyncio.run(call)
                except RuntimeError as error:
                    print(error, flush=True)
            asyncio.run(client.__aexit__(None, None, None))
            sys.exit(7)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
        assert run(client.get_lock("jobs"))
        print(run(client.increment(b"n")))
        """
    )
    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", program, node.url],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    refused, total = done.stdout.splitlines()
    assert "open one with `async with Client(...)` in each process" in refused
    assert total == "1"
    assert node.get("k") is None
