"""A client follows its token file, whether that is mounted or named by RAFTKV_TOKEN_FILE."""

import asyncio
import os
import subprocess
import sys
import threading
from dataclasses import dataclass
from pathlib import Path

import pytest

from raftkv.client import AccessError, Client, SyncClient
from raftkv.client.transport import identity
from tests.client.support import requests_to, shown
from tests.support.http_relay import Fault
from tests.support.rotation import Rotation, node_with_rotation
from tests.support.waiting import until, until_sync


@dataclass
class Clock:
    now: float = 0.0

    def pass_a_minute(self) -> None:
        self.now += identity.READ_AGAIN_SECONDS


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(identity, "monotonic", lambda: clock.now)
    monkeypatch.setattr("raftkv.client.transport.base._RELOAD_WAIT_SECONDS", 60)
    return clock


@pytest.fixture
def unconfigured(tmp_path, monkeypatch):
    with node_with_rotation(tmp_path, monkeypatch) as rotation:
        yield rotation


@pytest.fixture(params=["RAFTKV_TOKEN_FILE", "RAFTKV_IDENTITY"])
def rotation(request, unconfigured, monkeypatch):
    file = unconfigured.file
    monkeypatch.setenv(request.param, str(file if "FILE" in request.param else file.parent))
    return unconfigured


def new_client(kind=SyncClient):
    return kind(timeout_seconds=60, prefer_leader=False)


def sent_by(client: SyncClient, rotation: Rotation) -> list[str]:
    """Make a call that must succeed, and return the token of each of its attempts."""
    requests = rotation.node.relay.requests
    requests.clear()
    client.get("k")
    return [each.headers["Authorization"].removeprefix("Bearer ") for each in requests]


def warnings_in(caplog):
    return [each.getMessage() for each in caplog.records if each.name == "raftkv.client"]


def test_the_file_is_reloaded_every_minute(rotation, clock):
    rotation.allow("first", "second")
    with new_client() as client:
        rotation.file.write_bytes("\ufeffsecond\r\n".encode())
        assert sent_by(client, rotation) == ["first"]
        clock.pass_a_minute()
        assert sent_by(client, rotation) == ["second"]


def test_the_file_is_reloaded_when_a_node_refuses_the_token(rotation, clock):
    with new_client() as client:
        rotation.replace("second")
        assert sent_by(client, rotation) == ["first", "second"]
        rotation.replace("third")
        assert client.status(rotation.node.url)["cluster_id"]
        rotation.replace("fourth")
        assert list(client.stream("")) == []


@pytest.mark.parametrize("retry_writes", [True, False])
def test_a_refused_write_is_applied_once(rotation, retry_writes):
    with SyncClient(timeout_seconds=60, retry_writes=retry_writes) as client:
        rotation.replace("second")
        client.increment("n")
    assert rotation.node.get("n") == b"1"


async def test_a_write_whose_response_was_lost_is_not_applied_again(rotation):
    node = rotation.node
    async with new_client(Client) as client:
        await client.increment("n")
        node.relay.faults = lambda request: Fault(
            after=request.headers["Authorization"] == "Bearer first" and not is_replaced
        )
        is_replaced = False
        writing = asyncio.create_task(client.increment("n"))
        await until(lambda: node.get("n") == b"2", 60)
        await asyncio.to_thread(rotation.replace, "second")
        is_replaced = True
        await writing
    assert node.get("n") == b"2"


def test_a_withdrawn_token_without_a_successor_fails_at_once(rotation):
    with new_client() as client:
        rotation.allow("another")
        with pytest.raises(AccessError):
            client.get("k")
        with pytest.raises(AccessError), client.watch(prefix=""):
            pass
    assert len(rotation.node.relay.requests) == 2


@pytest.mark.parametrize("content", [None, b"", b"sec\xc3", "pipe"], ids=str)
def test_an_unusable_file_keeps_the_previous_token(rotation, clock, caplog, content):
    with new_client() as client:
        rotation.file.unlink()
        if content == "pipe":
            os.mkfifo(rotation.file)
        elif content is not None:
            rotation.file.write_bytes(content)
        for _ in range(2):
            clock.pass_a_minute()
            assert sent_by(client, rotation) == ["first"]
        (warning,) = until_sync(lambda: warnings_in(caplog))
        assert str(rotation.file) in warning
        rotation.replace("second")
        assert sent_by(client, rotation) == ["first", "second"]


def test_a_truncated_token_gives_way_to_the_last_accepted_one(rotation, clock, caplog):
    with new_client() as client:
        rotation.replace("second")
        client.get("k")
        rotation.file.write_text("thi")
        clock.pass_a_minute()
        assert sent_by(client, rotation) == ["thi", "second"]
        assert sent_by(client, rotation) == ["second"]
        (warning,) = warnings_in(caplog)
        assert str(rotation.file) in warning
        rotation.allow("another")
        with pytest.raises(AccessError):
            client.get("k")


@pytest.mark.parametrize("content", [None, b"", b"\nsecond", b"\xff\xfe\xfd", "é".encode()])
def test_an_unusable_file_fails_the_start(tmp_path, monkeypatch, content):
    monkeypatch.setenv("RAFTKV_TOKEN_FILE", str(tmp_path / "token"))
    if content is not None:
        (tmp_path / "token").write_bytes(content)
    with pytest.raises(ValueError, match=r"RAFTKV_TOKEN_FILE \(.*token\)"):
        Client()


def test_a_given_token_is_never_replaced(rotation, clock):
    with SyncClient(token="given", timeout_seconds=60) as client:
        clock.pass_a_minute()
        with pytest.raises(AccessError):
            client.get("k")
    assert shown(rotation.node) == {"Bearer given"}


def test_a_relative_path_survives_a_change_of_directory(unconfigured, monkeypatch):
    monkeypatch.chdir(unconfigured.file.parent)
    monkeypatch.setenv("RAFTKV_TOKEN_FILE", unconfigured.file.name)
    with new_client() as client:
        monkeypatch.chdir("..")
        unconfigured.replace("second")
        assert sent_by(client, unconfigured) == ["first", "second"]


async def test_a_slow_file_holds_neither_the_loop_nor_calls(rotation, monkeypatch):
    readers, may_finish, read_bytes = [], threading.Event(), Path.read_bytes

    def read_slowly(path):
        if path == rotation.file:
            readers.append(threading.current_thread())
            assert may_finish.wait(60)
        return read_bytes(path)

    async with new_client(Client) as client:
        monkeypatch.setattr(Path, "read_bytes", read_slowly)
        monkeypatch.setattr(identity, "READ_AGAIN_SECONDS", 0)
        try:
            for _ in range(3):
                await client.put("k", "v")
            (reader,) = await until(lambda: readers)
            assert reader is not threading.current_thread()
            assert reader.is_alive()
        finally:
            may_finish.set()


def test_long_lived_work_survives_the_withdrawal_of_the_token(rotation):
    node = rotation.node

    def tokens_sent_to(path):
        return [each.headers["Authorization"] for each in requests_to(node, path)]

    def wait_for_lock():
        with client.lock("job", 60, owner="waiter"):
            node.put("done", b"")

    with (
        new_client() as client,
        client.watch(prefix="a/") as watch,
        client.cache("a/") as cache,
        client.register("web/1") as registration,
        client.election("e").campaign(lambda term: term.wait(), ttl_seconds=6) as campaign,
    ):
        until_sync(lambda: campaign.is_leader)
        held = client.acquire_lock("job", 60, owner="holder")
        waiter = threading.Thread(target=wait_for_lock, daemon=True)
        waiter.start()
        until_sync(lambda: client.get_lock("job").waiters)
        term = client.get_lock("e").token
        node.relay.requests.clear()

        rotation.replace("second")
        until_sync(
            lambda: tokens_sent_to("/v1/watch").count("Bearer second") >= 2,
            what="the node has ended the streams, and they have resumed",
        )
        revision = node.put("a/k", b"v")
        assert watch.get(60).revision == revision
        until_sync(lambda: cache.revision >= revision)
        until_sync(
            lambda: "Bearer second" in tokens_sent_to("/v1/locks/e/keepalive"),
            what="the leadership is renewed",
        )
        client.release_lock("job", held.token)
        waiter.join(60)
        assert node.get("done") == b""
        assert (campaign.is_leader, registration.is_registered) == (True, True)
        assert client.get_lock("e").token == term


_WITH_A_PIPE = """
import os, sys
from raftkv.client import SyncClient
from raftkv.client.transport import identity

identity.READ_AGAIN_SECONDS = 0
opened = []
sys.addaudithook(lambda event, args: event == "open" and opened.append(str(args[0])))
client = SyncClient(timeout_seconds=60, prefer_leader=False)
client.increment("n")
client.close()
client.increment("n")
SyncClient(timeout_seconds=60, prefer_leader=False).increment("n")
if (child := os.fork()) == 0:
    os.close(0)  # as a daemon does
    client.increment("n")
else:
    os.waitpid(child, 0)
print(opened.count("/dev/stdin"), flush=True)
"""


@pytest.mark.parametrize("is_redirected", [False, True], ids=["pipe", "redirected file"])
def test_standard_input_is_read_once(unconfigured, is_redirected):
    with unconfigured.file.open() as file:
        done = subprocess.run(
            [sys.executable, "-c", _WITH_A_PIPE],
            env=os.environ | {"RAFTKV_TOKEN_FILE": "/dev/stdin"},
            **({"stdin": file} if is_redirected else {"input": "first\n"}),
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
    assert (done.stdout, done.stderr) == ("1\n1\n", "")
    assert unconfigured.node.get("n") == b"4"


def test_another_pipe_at_the_same_path_is_read(unconfigured, monkeypatch):
    unconfigured.allow("first", "second")
    with Path(os.devnull).open() as placeholder:
        monkeypatch.setenv("RAFTKV_TOKEN_FILE", f"/dev/fd/{placeholder.fileno()}")
        for token in ("first", "second"):
            reading, writing = os.pipe()
            os.write(writing, token.encode())
            os.dup2(reading, placeholder.fileno())
            os.close(writing)
            os.close(reading)
            with new_client() as client:
                assert sent_by(client, unconfigured) == [token]


def test_a_named_pipe_serves_each_new_client(unconfigured, monkeypatch, tmp_path):
    unconfigured.allow("first", "second")
    os.mkfifo(pipe := tmp_path / "pipe")
    monkeypatch.setenv("RAFTKV_TOKEN_FILE", str(pipe))
    for token in ("first", "second"):
        threading.Thread(target=pipe.write_text, args=[token], daemon=True).start()
        with new_client() as client:
            assert sent_by(client, unconfigured) == [token]
