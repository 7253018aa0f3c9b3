"""Runs each file in `examples/` against a real node."""

import importlib
import runpy
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from raftkv.client import ClientError, ConditionFailedError, SyncClient
from raftkv.client.sync import SyncLock
from tests.cli.conftest import in_a_thread
from tests.process.cluster import Cluster

pytestmark = pytest.mark.process

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    directory = tmp_path_factory.mktemp("node")
    with in_a_thread(lambda: Cluster(directory, count=1)) as cluster:
        yield cluster.urls[0]


@pytest.fixture
def client(node: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[SyncClient]:
    """A client of an empty store. The examples find the node through the environment."""
    monkeypatch.setenv("RAFTKV_ENDPOINTS", node)
    with SyncClient(node) as opened:
        opened.delete_range(all_keys=True)
        yield opened


@pytest.fixture(autouse=True)
def programs() -> Iterator[None]:
    """Close the module-level clients of the examples that a test imported."""
    yield
    for name in ("flask_app", "django_app"):
        if program := sys.modules.get(name):
            program.client.close()


@pytest.fixture
def other(node: str) -> Iterator[SyncClient]:
    """A second client, standing in for another process."""
    with SyncClient(node) as opened:
        yield opened


def example(name: str) -> ModuleType:
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(EXAMPLES)
        return importlib.import_module(name)


def started(function: Callable[..., object], *args: object) -> threading.Thread:
    thread = threading.Thread(target=function, args=args, daemon=True)
    thread.start()
    return thread


def until(holds: Callable[[], object]) -> None:
    """Poll until another thread makes the condition true."""
    for _ in range(1000):
        if holds():
            return
        threading.Event().wait(0.02)
    raise AssertionError("not within 20 s")


# ---- programs ------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["script", "script_asyncio"])
def test_scripts(client: SyncClient, capsys: pytest.CaptureFixture[str], name: str) -> None:
    client.put("greetings/dutch", "hallo")
    runpy.run_path(str(EXAMPLES / f"{name}.py"), run_name="__main__")
    assert capsys.readouterr().out == (
        "hello\ngreetings/dutch = hallo\ngreetings/english = hello\n"
    )


@pytest.mark.usefixtures("client")
def test_flask() -> None:
    browser = example("flask_app").app.test_client()
    assert browser.get("/notes/today").status_code == 404
    assert browser.put("/notes/today", data="buy milk").json == {"version": 1}
    assert browser.get("/notes/today").data == b"buy milk"
    assert browser.put(f"/notes/{'x' * 600}", data="").status_code == 503


@pytest.mark.usefixtures("client")
def test_django() -> None:
    example("django_app")
    from django.test import Client as Browser  # noqa: PLC0415 - needs the settings

    browser = Browser()
    assert browser.get("/notes/today").status_code == 404
    assert browser.put("/notes/today", "buy milk").json() == {"version": 1}
    assert browser.get("/notes/today").content == b"buy milk"


async def call_asgi(app: Any, method: str, path: str, body: bytes = b"") -> tuple[int, bytes]:
    """Call an ASGI application, and return the response's status and body."""
    sent: list[dict[str, Any]] = []

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": body, "more_body": False}

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)

    scope = {"type": "http", "method": method, "path": path, "query_string": b"", "headers": []}
    await app(scope, receive, send)
    return sent[0]["status"], b"".join(message.get("body", b"") for message in sent)


@pytest.mark.usefixtures("client")
async def test_fastapi() -> None:
    app = example("fastapi_app").app
    async with app.router.lifespan_context(app):
        assert (await call_asgi(app, "GET", "/notes/today"))[0] == 404
        assert await call_asgi(app, "PUT", "/notes/today", b"buy milk") == (200, b'{"version":1}')
        assert await call_asgi(app, "GET", "/notes/today") == (200, b"buy milk")


# ---- recipes -------------------------------------------------------------------------------


def test_leader_election(client: SyncClient, other: SyncClient) -> None:
    """There is one leader at a time, and a deposed leader's writes are fenced."""
    lead = example("leader_election").lead
    leaders: list[SyncLock] = []
    may_finish = threading.Event()

    def work(lock: SyncLock) -> None:
        leaders.append(lock)
        may_finish.wait(20)

    threads = [started(lead, each, "mail", work) for each in (client, other)]
    until(lambda: leaders)
    until(lambda: client.get_lock("leader/mail").waiters)
    (first,) = leaders
    client.release_lock(first.name, first.token)  # as if it had been paused for too long
    until(lambda: len(leaders) == 2)
    assert leaders[1].token > first.token
    with pytest.raises(ConditionFailedError):
        client.put("mail/sent", "1", fence=first.fence)
    client.put("mail/sent", "1", fence=leaders[1].fence)
    may_finish.set()
    for thread in threads:
        thread.join(20)
        assert not thread.is_alive()


def test_service_registry(client: SyncClient, other: SyncClient) -> None:
    """A running instance registers again after losing its lease; a stopped one is removed."""
    registry = example("service_registry")
    running = {"a:80", "b:80"}
    threads = [
        started(registry.register, each, "web", address, lambda a=address: a in running)
        for each, address in ((client, "a:80"), (other, "b:80"))
    ]
    until(lambda: registry.instances(client, "web") == ["a:80", "b:80"])
    running.remove("a:80")
    until(lambda: registry.instances(client, "web") == ["b:80"])
    (lease,) = client.list_leases()
    client.revoke_lease(lease.id)
    until(lambda: not registry.instances(client, "web"))
    until(lambda: registry.instances(client, "web") == ["b:80"])
    running.clear()
    for thread in threads:
        thread.join(20)
        assert not thread.is_alive()


def test_cached_settings(client: SyncClient, other: SyncClient) -> None:
    with client.cache("settings/") as cache:
        settings = example("cached_settings").Settings(cache)
        assert settings.get("colour", "blue") == "blue"
        cache.wait_for(other.put("settings/colour", "red").revision)
        assert settings.get("colour", "blue") == "red"


def test_counter(client: SyncClient, other: SyncClient) -> None:
    counter = example("counter")
    assert [counter.count(each, "a") for each in (client, other, client)] == [1, 1, 1]
    assert counter.count(client, "b") == 2
    assert [counter.count_durably(each, "c") for each in (client, other)] == [True, False]
    assert client.get("orders/count").value == b"3"


def test_work_queue(client: SyncClient, other: SyncClient) -> None:
    """Every task runs, and a task whose worker lost the lock runs again."""
    queue = example("work_queue")
    done: list[str] = []
    assert not queue.work_one(client, "mail", done.append)
    for number in range(10):
        queue.add(client, "mail", str(number))

    def lose_the_first(task: str) -> None:
        if not done:
            (lock,) = client.list_locks()
            client.release_lock(lock.name, lock.token)
        done.append(task)

    assert queue.work_one(client, "mail", lose_the_first)
    assert done == ["0", "1"]

    def work(each: SyncClient) -> None:
        with suppress(RuntimeError, ClientError):  # runs until its client is closed
            queue.work(each, "mail", done.append)

    for each in (client, other):
        started(work, each)
    until(lambda: client.count("mail/tasks/") == 0)
    queue.add(client, "mail", "late")  # idle workers pick up new tasks
    until(lambda: "late" in done)
    assert sorted(done[1:-1]) == [str(number) for number in range(10)]  # task 0 ran twice
