"""Runs each file in `examples/` against a real node."""

import gc
import importlib
import os
import runpy
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from raftkv.client import ClientError, SyncClient, SyncTerm
from tests.examples.support import EXAMPLES
from tests.support.timing import time_limit
from tests.support.waiting import until_sync

pytestmark = pytest.mark.process


@pytest.fixture
def client(raftkv_client: SyncClient) -> SyncClient:
    """A client of an empty store. The examples find the node through the environment."""
    return raftkv_client


@pytest.fixture
def programs() -> Iterator[None]:
    """Close the clients that the web applications created during a test."""
    yield
    if program := sys.modules.get("django_app"):
        program.store.cache_clear()
    gc.collect()


@pytest.fixture
def other(raftkv_server) -> SyncClient:
    """A second client, standing in for another process."""
    return raftkv_server.client()


def example(name: str) -> ModuleType:
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(EXAMPLES)
        return importlib.import_module(name)


def started(function: Callable[..., object], *args: object) -> threading.Thread:
    thread = threading.Thread(target=function, args=args, daemon=True)
    thread.start()
    return thread


def worker(client: SyncClient, done: list[str]) -> threading.Thread:
    """Start a worker for the queue "mail" that exits when it gets the task "stop"."""

    def do(task: str) -> None:
        if task == "stop":
            raise EOFError
        done.append(task)

    def work() -> None:
        with suppress(EOFError):
            queue.work(client, "mail", do)

    queue = example("work_queue")
    return started(work)


# ---- programs ------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["script", "script_asyncio"])
def test_scripts(client: SyncClient, capsys: pytest.CaptureFixture[str], name: str) -> None:
    client.put("greetings/dutch", "hallo")
    runpy.run_path(str(EXAMPLES / f"{name}.py"), run_name="__main__")
    assert capsys.readouterr().out == (
        "hello\ngreetings/dutch = hallo\ngreetings/english = hello\n"
    )


@pytest.mark.usefixtures("client", "programs")
def test_flask() -> None:
    browser = example("flask_app").create_app().test_client()
    assert browser.get("/notes/today").status_code == 404
    assert browser.put("/notes/today", data="buy milk").json == {"version": 1}
    assert browser.get("/notes/today").data == b"buy milk"
    assert browser.put(f"/notes/{'x' * 9000}", data="").status_code == 503


@pytest.mark.usefixtures("client", "programs")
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


@contextmanager
def running(name: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, str(EXAMPLES / f"{name}.py"), *arguments]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as it:
        try:
            yield it
        finally:
            it.kill()


@pytest.mark.long
def test_leader_election(client: SyncClient) -> None:
    with client.election("leader/ticks").observe() as leaders, running("leader_election") as first:
        assert leaders.get(60).text.endswith(f":{first.pid}")
        with running("leader_election") as second:
            until_sync(lambda: client.get("ticks") and client.get_lock("leader/ticks").waiters, 20)
            first.terminate()
            assert first.wait(time_limit(30)) == 143
            assert leaders.get(60).text.endswith(f":{second.pid}")


@pytest.mark.long
@pytest.mark.usefixtures("client")
def test_service_registry() -> None:
    with running("service_registry", "a:80") as first:
        assert first.stdout.readline() == "a:80\n"
        with running("service_registry", "b:80") as second:
            assert first.stdout.readline() == "a:80 b:80\n"
            second.stdin.close()
            assert first.stdout.readline() == "a:80\n"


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

    workers = [worker(each, done) for each in (client, other)]
    until_sync(lambda: client.count("mail/tasks/") == 0, 20)
    queue.add(client, "mail", "late")  # idle workers pick up new tasks
    until_sync(lambda: "late" in done, 20)
    assert sorted(done[1:-1]) == [str(number) for number in range(10)]  # task 0 ran twice

    def have_stopped() -> bool:
        queue.add(client, "mail", "stop")
        return not any(thread.is_alive() for thread in workers)

    until_sync(have_stopped, 20)


@pytest.mark.long
def test_every_recipe_survives_an_outage(raftkv_cluster, monkeypatch, caplog) -> None:
    """The majority stays down until each recipe has seen a whole call fail."""
    monkeypatch.setattr("raftkv.client.locks.waiter._WAIT_SECONDS_MAX", 0.3)
    queue = example("work_queue")
    monkeypatch.setattr(queue, "TTL_SECONDS", 2.0)
    client, admin = raftkv_cluster.client(timeout_seconds=0.5), raftkv_cluster.client()
    finished = threading.Event()
    tokens: list[int] = []
    done: list[str] = []

    def lead(term: SyncTerm) -> None:
        tokens.append(term.token)
        while not finished.wait(0.05):
            client.increment("ticks", fence=term.fence)

    election = client.election("leader/cron")
    leaders = [started(lambda: election.run(lead, ttl_seconds=2)) for _ in range(2)]
    others = [worker(client, done)]
    registration = client.register("services/a", ttl_seconds=2).open()
    cache = client.cache("settings/").open()
    settings = example("cached_settings").Settings(cache)
    until_sync(
        lambda: tokens and admin.get_lock("leader/cron").waiters and admin.count("services/"), 20
    )

    for node in raftkv_cluster.nodes[:2]:
        node.stop()
    with pytest.raises(ClientError):
        example("counter").count(client, "a")
    for warning in ("no longer the leader", "still waiting", "retrying", "will be retried"):
        until_sync(lambda warning=warning: warning in caplog.text, 20)
    assert settings.get("colour", "blue") == "blue"
    raftkv_cluster.nodes[0].start()

    assert all(thread.is_alive() for thread in leaders + others)
    assert example("counter").count(admin, "a") == 1
    queue.add(admin, "mail", "after")
    admin.put("settings/colour", "red")
    until_sync(lambda: "after" in done and settings.get("colour", "blue") == "red", 20)
    until_sync(lambda: registration.is_registered and admin.count("services/") == 1, 20)
    finished.set()
    until_sync(lambda: not any(thread.is_alive() for thread in leaders), 20)
    assert len(tokens) >= 3  # both led again after the first term was interrupted
    queue.add(admin, "mail", "stop")
    until_sync(lambda: not others[0].is_alive(), 20)


@pytest.mark.long
def test_lock_command_waits_through_an_outage(raftkv_server, raftkv_client) -> None:
    held = raftkv_client.acquire_lock("jobs", 600, owner="other")
    program = "import raftkv.client.locks.waiter as locks, raftkv.__main__ as cli\n"
    program += "locks._WAIT_SECONDS_MAX = 1; cli.main()"
    command = [
        sys.executable,
        "-c",
        program,
        "lock",
        "jobs",
        "--timeout",
        "1s",
        "--",
        "echo",
        "ran",
    ]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as waiter:
        try:
            until_sync(lambda: raftkv_client.get_lock("jobs").waiters, 20)
            raftkv_server.nodes[0].stop()
            assert "still waiting" in waiter.stderr.readline()
            raftkv_server.nodes[0].start()
            raftkv_client.release_lock("jobs", held.token)
            assert (waiter.communicate(timeout=time_limit(30))[0], waiter.returncode) == (
                "ran\n",
                0,
            )
        finally:
            waiter.kill()


@pytest.mark.long
def test_shop_passes_its_own_tests(tmp_path: Path) -> None:
    shutil.copytree(EXAMPLES / "shop", tmp_path / "shop")
    command = [sys.executable, "-m", "pytest", "-Werror", "-praftkv.pytest_plugin", "shop"]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)
