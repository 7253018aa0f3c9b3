"""The sample applications follow an `apply` in every worker of real servers."""

import json
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.cli.support import raftkv
from tests.examples.support import EXAMPLES
from tests.support.waiting import until_sync

pytestmark = [pytest.mark.long, pytest.mark.process]

GUNICORN = "gunicorn flask_app:create_app() --bind fd://{fd} --worker-class"
SERVERS = {
    "sync": f"{GUNICORN} sync --preload",
    "gthread": f"{GUNICORN} gthread --threads 4",
    "gevent": f"{GUNICORN} gevent",
    "gevent, preloaded": f"{GUNICORN} gevent --preload",
    "uvicorn": "uvicorn fastapi_app:app --fd {fd} --no-access-log --timeout-worker-healthcheck 60",
}


@pytest.mark.parametrize("server", SERVERS)
def test_every_worker_follows_an_apply(raftkv_server, tmp_path, server):
    log = tmp_path / "log"

    def request(method, path, body=None):
        with closing(HTTPConnection(*listener.getsockname(), timeout=60)) as connection:
            connection.request(method, path, body)
            return json.loads(connection.getresponse().read())

    def workers_with(title):
        found = set()

        def both_responded():
            pages = pool.map(request, ["GET"] * 8, ["/"] * 8)
            found.update(page["process"] for page in pages if page["title"] == title)
            return len(found) == 2

        with ThreadPoolExecutor(4) as pool:
            until_sync(both_responded, what=f"both workers respond; see {log}")
        return found

    def apply(title):
        done = raftkv("apply", "-", "--prefix", "notes-settings", stdin=f"title: {title}")
        assert done.exit_code == 0, done.stderr

    with socket.create_server(("127.0.0.1", 0)) as listener, log.open("w") as output:
        command = SERVERS[server].format(fd=listener.fileno()).split()
        # A host name makes the client resolve it, which needs another thread.
        endpoint = raftkv_server.url.replace("127.0.0.1", "localhost")
        with subprocess.Popen(
            [sys.executable, "-m", *command, "--workers", "2"],
            cwd=EXAMPLES,
            env={**os.environ, "RAFTKV_ENDPOINTS": endpoint, "HOME": str(tmp_path)},
            pass_fds=[listener.fileno()],
            stdout=output,
            stderr=output,
        ) as process:
            try:
                workers = workers_with("Notes")
                apply("Errands")
                reports = [f"process {worker} has the title Errands" for worker in workers]
                until_sync(lambda: all(report in log.read_text() for report in reports))
                assert workers_with("Errands") == workers
                with ThreadPoolExecutor(8) as pool:
                    written = pool.map(request, ["PUT"] * 16, ["/notes/a"] * 16, ["x"] * 16)
                    assert sorted(each["version"] for each in written) == list(range(1, 17))
            finally:
                process.terminate()
    assert "Traceback" not in log.read_text()
