"""A node works without the system calls and files that macOS lacks."""

import sys

import aiohttp
import pytest

from raftkv.client import Client
from tests.support.cluster import Cluster

pytestmark = [pytest.mark.long, pytest.mark.process]

AS_ON_MACOS = """
import asyncio, ctypes, fcntl, os, resource, socket, sys, urllib.request, uvloop

for module, names in {
    os: "fdatasync posix_fallocate posix_fadvise memfd_create eventfd sched_getaffinity pipe2",
    fcntl: "F_SETPIPE_SZ",
    resource: "RUSAGE_THREAD",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_INFO",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
os.process_cpu_count = os.cpu_count  # on Linux, Python defines it with sched_getaffinity
sys.platform, sys.modules["caio"] = "darwin", None
ctypes.CDLL.sync_file_range = None

def hide_proc(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(
        ("/proc/", "/sys/", "/dev/shm")
    ):
        raise FileNotFoundError(2, "No such file or directory")

sys.addaudithook(hide_proc)
from raftkv.__main__ import main
main()
"""


async def test_writes_backups_and_a_crash_without_linux(tmp_path):
    cluster = Cluster(tmp_path, 2)
    for node in cluster.nodes:
        node.command = (sys.executable, "-c", AS_ON_MACOS)
    async with cluster, Client(cluster.urls, timeout_seconds=30) as client:
        first = cluster.nodes[0]
        await client.put(b"before", b"1")
        async with aiohttp.request("GET", f"{first.url}/v1/backup") as response:
            assert response.ok
            assert b"before" in await response.read()
        await client.put(b"after", b"2")
        first.kill()
        first.start()
        await cluster.wait_ready()
        async with Client([first.url], timeout_seconds=30) as restarted:
            assert [(await restarted.get(key)).value for key in (b"before", b"after")] == [
                b"1",
                b"2",
            ]
        assert "Traceback" not in first.log.read_text()
