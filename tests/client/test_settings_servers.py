"""Module-level settings of a `SyncClient` work however an ASGI server loads the application."""

import json
import os
import socket
import subprocess
import sys
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection

import pytest

from raftkv.client import SyncClient
from tests.support.waiting import until_sync

pytestmark = pytest.mark.process

APPLICATION = """
import json, os
from dataclasses import dataclass
from raftkv.client import SyncClient

@dataclass
class Config:
    workers: int = 4

client = SyncClient()
settings = client.settings("app/", Config, default=Config()).open()
settings.wait_for(client.put(f"started/{os.getpid()}", "").revision)

async def app(scope, receive, send):
    await send({"type": "http.response.start", "status": 200})
    body = json.dumps([os.getpid(), settings.value.workers]).encode()
    await send({"type": "http.response.body", "body": body})
"""


@dataclass
class Config:
    workers: int = 4


@pytest.mark.long
@pytest.mark.parametrize(("flags", "processes"), [("", 1), ("--workers 2", 2), ("--reload", 1)])
def test_every_process_of_uvicorn_follows_a_change(raftkv_client, tmp_path, flags, processes):
    (tmp_path / "main.py").write_text(APPLICATION)
    log = tmp_path / "log"

    def wait_until_all_have(workers):
        found = set()

        def have_all_responded():
            with closing(HTTPConnection(*listener.getsockname(), timeout=60)) as connection:
                connection.request("GET", "/")
                process, value = json.loads(connection.getresponse().read())
            found.update({process} if value == workers else ())
            return len(found) >= processes

        until_sync(have_all_responded, 90, what=f"all processes have the setting; see {log}")

    with socket.create_server(("127.0.0.1", 0)) as listener, log.open("w") as output:
        command = f"uvicorn main:app --fd {listener.fileno()} --lifespan off --no-access-log"
        with subprocess.Popen(
            [sys.executable, "-m", *f"{command} --timeout-worker-healthcheck 60 {flags}".split()],
            cwd=tmp_path,
            env={**os.environ, "RAFTKV_ENDPOINTS": str(raftkv_client.endpoints[0])},
            pass_fds=[listener.fileno()],
            stdout=output,
            stderr=output,
        ) as server:
            try:
                wait_until_all_have(4)
                raftkv_client.put("app/workers", "8")
                wait_until_all_have(8)
            finally:
                server.terminate()
    assert "Traceback" not in log.read_text()


async def test_settings_open_and_close_in_an_event_loop(raftkv_server):
    """An application factory runs in the server's loop."""
    with SyncClient(raftkv_server.endpoints) as client:
        settings = client.settings("app/", Config).open()
        assert settings.value == Config()
        settings.wait_for(client.put("app/workers", "8").revision)
        assert settings.value.workers == 8
        settings.close()
        assert settings.state == "closed"
