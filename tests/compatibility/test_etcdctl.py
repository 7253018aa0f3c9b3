"""A real etcdctl against three real nodes: the commands of docs/etcd-api.md, and administration."""

import json
import re
from pathlib import Path

import pytest

from tests.compatibility.programs import require, run
from tests.support.cluster import Cluster
from tests.support.ports import free_port

pytestmark = [pytest.mark.process, pytest.mark.long]

PAGE = Path(__file__).parents[2] / "docs" / "etcd-api.md"
# A command, with its continuation lines, and the output that the page shows below it.
_EXAMPLE = re.compile(r"^    \$ ((?:.*\\\n)*.*)\n((?:    [^$\s].*\n)*)", re.MULTILINE)


def examples() -> list[tuple[str, str]]:
    """Return the page's etcdctl and curl commands with their output.

    The section on migration is left out, because it needs a second server.
    """
    sections = re.split(r"^## ", PAGE.read_text(), flags=re.MULTILINE)
    text = "".join(section for section in sections if not re.match("Mov|Migrat", section))
    return [
        (command, " ".join(output.split()))
        for command, output in _EXAMPLE.findall(text)
        if command.startswith(("etcdctl ", "curl "))
    ]


async def test_commands_of_the_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    require("etcdctl", "version", (3, 6))
    commands = examples()
    assert len(commands) >= 10
    monkeypatch.chdir(tmp_path)
    async with Cluster(tmp_path) as cluster:
        ports = dict(zip(("7400", "7410", "7420"), cluster.nodes, strict=True))
        url = cluster.nodes[0].url
        for written, expected in commands:
            command = re.sub(
                r"(?<=127\.0\.0\.1:)74[012]0", lambda m: str(ports[m[0]].port), written
            )
            if command.startswith("curl"):
                command = command.replace("curl", "curl --fail-with-body -sS", 1)
            elif "--endpoints" not in command:
                command = command.replace("etcdctl", f"etcdctl --endpoints={url}", 1)
            if "$RAFTKV_TOKEN" in command:
                await run(
                    "etcdctl", f"--endpoints={url}", "--user=ann:PASSWORD", "put", "shop/a", "1"
                )
                login = json.dumps({"name": "ann", "password": "PASSWORD"})
                _, body = await run("curl", "-sS", "-d", login, f"{url}/v3/auth/authenticate")
                monkeypatch.setenv("RAFTKV_TOKEN", json.loads(body)["token"])
            code, output = await run("sh", "-c", command)
            assert code == 0, f"{written}\n{output}"
            assert expected in " ".join(output.split()), written


async def test_administration(tmp_path: Path) -> None:
    program = require("etcdctl", "version", (3, 6))
    async with Cluster(tmp_path) as cluster:

        async def etcdctl(line: str, stdin: str = "") -> str:
            endpoints = ",".join(cluster.urls[:1] if "snapshot" in line else cluster.urls)
            code, output = await run(
                program, f"--endpoints={endpoints}", *line.split(), stdin=stdin
            )
            assert code == 0, f"{line}\n{output}"
            return output

        async def members() -> dict[str, dict]:
            listed = json.loads(await etcdctl("member list -w json"))
            return {member["name"]: member for member in listed["members"]}

        await etcdctl("put a 1")
        assert "SUCCESS" in await etcdctl("txn", 'value("a") = "1"\n\nput a 2\n\n\n')
        assert await etcdctl("get a --rev 2 --print-value-only") == "1\n"
        assert await etcdctl("lock job echo locked") == "locked\n"
        lease = (await etcdctl("lease grant 60")).split()[1]
        assert "TTL(60)" in await etcdctl(f"lease keep-alive --once {lease}")
        assert "compacted revision 3" in await etcdctl("compaction 3")
        assert (await etcdctl("endpoint health --cluster")).count("is healthy") == 3
        hashes = json.loads(await etcdctl("endpoint hashkv --cluster --rev 3 -w json"))
        assert len({each["HashKV"]["hash"] for each in hashes}) == 1
        assert (await etcdctl("defrag --cluster")).count("Finished") == 3
        assert await etcdctl("alarm list") == ""
        await etcdctl(f"snapshot save {tmp_path / 'snapshot.db'}")
        assert (tmp_path / "snapshot.db").stat().st_size > 0

        leader = await cluster.wait_leader()
        target = next(node for node in cluster.nodes if node is not leader)
        target_id = (await members())[target.name]["ID"]
        await etcdctl(f"move-leader {target_id:x}")
        statuses = json.loads(await etcdctl("endpoint status --cluster -w json"))
        assert target_id in {each["Status"]["leader"] for each in statuses}

        new = cluster.new_node("n4", (free_port(), free_port()), ())
        new.start()
        try:
            await cluster.wait_recovered(new)
            await etcdctl(f"member add n4 --learner --peer-urls=http://127.0.0.1:{new.peer_port}")
            added = (await members())["n4"]
            assert added["isLearner"]
            await cluster.wait_ready([new])
            await etcdctl(f"member promote {added['ID']:x}")
            assert "isLearner" not in (await members())["n4"]
            await etcdctl(f"member remove {added['ID']:x}")
            assert set(await members()) == {"n1", "n2", "n3"}
        finally:
            new.kill()
