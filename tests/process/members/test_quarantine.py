"""Members whose data directory is an older copy, or is deleted while they run."""

import asyncio
import json
import shutil
import signal
from urllib.request import urlopen

import pytest
from click.testing import CliRunner

from raftkv.backup.data_directory import count_keys
from raftkv.cli.main import main
from raftkv.client import Client, ClientError
from tests.process.backups.archives import restore
from tests.support.cluster import Cluster
from tests.support.users import enable_users
from tests.support.waiting import until

pytestmark = pytest.mark.process

# A leader that is replaced while its follower restarts would not expose the copy.
PATIENT = ("--election-ms", "3000")


async def wait_problem(cluster, node, code):
    async def has_problem():
        status = await cluster.status(node)
        return status and [problem["code"] for problem in status["problems"]] == [code]

    await until(has_problem, 60, what=f"{node.name} reports {code}")


async def raftkv(*arguments):
    return await asyncio.to_thread(CliRunner().invoke, main, list(map(str, arguments)))


@pytest.mark.long
async def test_older_copy_never_votes_but_can_found_a_new_cluster(tmp_path):
    async with Cluster(tmp_path, extra=PATIENT) as cluster:
        leader = await cluster.wait_leader(60)
        reverted, other = (node for node in cluster.nodes if node is not leader)
        async with Client(reverted.url, timeout_seconds=60) as client:
            await client.put("balance", "old")
            await client.get("balance")
        reverted.send_signal(signal.SIGSTOP)
        shutil.copytree(reverted.data, tmp_path / "copy")
        reverted.send_signal(signal.SIGCONT)
        async with Client(leader.url, timeout_seconds=60) as client:
            await client.put("balance", "new")

            async def is_acknowledged():
                return not any(member.lag_entries for member in await client.members())

            await until(is_acknowledged, 60)
            reverted.kill()
            shutil.rmtree(reverted.data)
            shutil.copytree(tmp_path / "copy", reverted.data)
            reverted.start()
            await wait_problem(cluster, reverted, "DataReverted")
            await until(lambda: list(reverted.data.glob("wal/quarantine-*remove")), 60)
            assert "older copy" in (await raftkv("status", "--endpoint", leader.url)).output

        # Clients that list it first use the others.
        async with Client([reverted.url, leader.url], timeout_seconds=60) as client:
            assert (await client.get("balance")).value == b"new"
        async with Client([reverted.url, leader.url], timeout_seconds=60) as client:
            assert (await client.cluster())["leader_name"] == leader.name
        assert "in quarantine (reverted)" in (await raftkv("wal", "dump", reverted.data)).stdout

        for node in (leader, reverted):
            node.kill()
        reverted.start()
        await wait_problem(cluster, reverted, "DataReverted")
        await wait_problem(cluster, other, "QuorumLost")  # one more vote would elect it

        for node in (other, reverted):
            node.kill()
        assert restore(reverted.data, tmp_path / "restored").exit_code == 0
        assert count_keys(tmp_path / "restored") == 1
        command = ("new-cluster", "--data", reverted.data, "--endpoint", reverted.url)
        assert (await raftkv(*command)).exit_code == 0
        reverted.start()
        await cluster.wait_ready([reverted])
        async with Client(reverted.url, timeout_seconds=60) as client:
            assert (await client.get("balance")).value == b"old"
            await client.put("balance", "newer")


def empty(directory):
    for path in directory.iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()


@pytest.mark.parametrize("delete", [shutil.rmtree, empty])
async def test_only_member_without_its_files_refuses_writes_and_saves_its_data(tmp_path, delete):
    async with Cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        async with Client(node.url, timeout_seconds=60) as client:
            for number in range(100):
                await client.put(f"k{number}", bytes(10_000))
        node.send_signal(signal.SIGSTOP)  # or it could create a file during the deletion
        delete(node.data)
        node.send_signal(signal.SIGCONT)
        await wait_problem(cluster, node, "DataDeleted")
        async with Client(node.url, timeout_seconds=1) as client:
            assert (await client.status())["state"] == "failed"
            with pytest.raises(ClientError, match=r"n1: .*raftkv backup --local FILE"):
                await client.put("late", "")

        file = tmp_path / "saved.backup"
        refused = await raftkv("backup", file, "--endpoint", node.url, "--timeout", "1s")
        assert "raftkv backup --local FILE" in refused.stderr
        assert (await raftkv("backup", "--local", file, "--endpoint", node.url)).exit_code == 0
        assert restore(file, tmp_path / "restored").exit_code == 0
        assert count_keys(tmp_path / "restored") == 100

        node.send_signal(signal.SIGINT)
        assert await node.wait_exit(60) == 0
        assert not (node.data / "wal").exists()


async def test_local_backup_without_a_leader_still_needs_a_user(tmp_path):
    async with Cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        await asyncio.to_thread(enable_users, node.url)
        node.data.rename(tmp_path / "moved")
        await until(lambda: "DataDeleted" in node.log.read_text(), 60)
        login = b'{"name": "root", "password": "secret"}'
        with await asyncio.to_thread(urlopen, f"{node.url}/v3/auth/authenticate", login) as reply:
            (tmp_path / "token").write_text(json.load(reply)["token"])
        command = ("backup", "--local", tmp_path / "saved.backup", "--endpoint", node.url)
        assert (await raftkv(*command)).exit_code != 0
        assert (await raftkv(*command, "--token-file", tmp_path / "token")).exit_code == 0


async def test_local_backup_needs_one_endpoint(tmp_path):
    endpoints = ("--endpoint", "127.0.0.1:1,127.0.0.1:2")
    result = await raftkv("backup", "--local", tmp_path / "saved.backup", *endpoints)
    assert "exactly one endpoint" in result.stderr
    assert not list(tmp_path.iterdir())
    async with Client(["127.0.0.1:1", "127.0.0.1:2"]) as client:
        with pytest.raises(ValueError, match="exactly one endpoint"):
            await client.backup(local=True).__aenter__()
