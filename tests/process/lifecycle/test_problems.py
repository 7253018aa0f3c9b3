"""A node reports its problems in its status, and the reason for a failed exit in a file."""

import subprocess
import sys

import pytest

from raftkv.client import Client, RequestFailedError
from tests.support.cluster import Cluster
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.process]

WITH_TERMINATION_LOG = """
import pathlib
from raftkv.__main__ import main
from raftkv.server.process import exit_reason
exit_reason.TERMINATION_LOG = pathlib.Path("termination-log")
main()
"""


async def wait_for_problems(cluster, *expected):
    async def poll():
        status = await cluster.status(cluster.nodes[0])
        found = status and [(each["code"], each["severity"]) for each in status["problems"]]
        return status if found == list(expected) else None

    return await until(poll, 30, what=f"the problems are {expected}")


@pytest.mark.parametrize("value_bytes", [2_000, 300_000])
async def test_a_full_quota_is_an_error_until_keys_are_deleted(tmp_path, value_bytes):
    quota = str(4 * value_bytes - value_bytes // 4)
    async with Cluster(tmp_path, 1, ("--quota-bytes", quota)) as cluster:
        await wait_for_problems(cluster)
        async with Client(cluster.urls, timeout_seconds=10) as client:
            for key in (b"a", b"b", b"c"):
                await client.put(key, bytes(value_bytes))
            with pytest.raises(RequestFailedError, match="quota"):
                await client.put(b"d", bytes(value_bytes))
            await wait_for_problems(cluster, ("QuotaExceeded", "error"))
            await client.delete(b"a")
            await wait_for_problems(cluster)


async def test_a_rejected_file_is_a_problem_and_still_a_warning(tmp_path):
    access = tmp_path / "access.json"
    access.write_text('{"tls": {"step": 0, "clients": "Disabled"}}')
    async with Cluster(tmp_path, 1, ("--access-file", str(access))) as cluster:
        access.write_text("{")
        status = await wait_for_problems(cluster, ("AccessFileRejected", "warning"))
        assert status["warnings"] == [status["problems"][0]["message"]]


@pytest.mark.parametrize(
    ("flags", "file", "expected"),
    [
        (("--quota-bytes", "much"), "", "InvalidSettings: Invalid value for '--quota-bytes'"),
        (("--heartbeat-ms", "1"), "", "InvalidSettings: --heartbeat-ms must be"),
        (("--auth-token-file", "missing"), "", "CannotStart: "),
        ((), "identity", "NodeFailed: identity: not an identity file"),
        (
            (),
            "wal/level-9.needs-raftkv-1.2-or-later.do-not-remove",
            "DataTooNew: the data needs raftkv 1.2 or later",
        ),
    ],
)
def test_the_reason_for_an_exit(tmp_path, flags, file, expected):
    (tmp_path / "termination-log").touch()
    if file:
        (tmp_path / "data" / "wal").mkdir(parents=True)
        (tmp_path / "data" / file).touch()
    addresses = ("--addr", f"127.0.0.1:{free_port()}", "--peer-addr", f"127.0.0.1:{free_port()}")
    command = (sys.executable, "-c", WITH_TERMINATION_LOG, "node", "--data", "data", *addresses)
    assert subprocess.run([*command, *flags], cwd=tmp_path, check=False, timeout=100).returncode
    assert (tmp_path / "termination-log").read_text().startswith(expected)
