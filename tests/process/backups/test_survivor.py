"""After two of three members are permanently lost, the third continues as a new cluster."""

from pathlib import Path

import aiohttp
import pytest

from tests.support.cluster import Cluster, NodeProcess
from tests.support.waiting import until

pytestmark = pytest.mark.process
KEYS = 40


async def recover(
    session: aiohttp.ClientSession, node: NodeProcess, lost: str | None, new: str = "new"
) -> tuple[int, str]:
    headers = {} if lost is None else {"X-RaftKV-Cluster": lost}
    url = f"{node.url}/v1/cluster/recover"
    async with session.post(url, json={"cluster_id": new}, headers=headers) as response:
        return response.status, await response.text()


@pytest.mark.long
async def test_survivor_continues_alone(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, aiohttp.ClientSession() as session:
        survivor, *others = cluster.nodes
        for number in range(KEYS):
            url = f"{others[0].url}/v1/kv/k{number}"
            async with session.put(url, data=b"%d" % number) as response:
                assert response.status == 201
        before = await cluster.status(survivor)
        assert before is not None
        lost = before["cluster_id"]
        status, text = await recover(session, survivor, lost)
        assert (status, "had a leader" in text) == (409, True)

        for node in others:
            node.kill()
        assert (await recover(session, survivor, None))[0] == 400
        assert (await recover(session, survivor, "another"))[0] == 421
        assert (await recover(session, survivor, lost, "two words"))[0] == 400

        async def take_leave() -> bool:
            return (await recover(session, survivor, lost))[0] == 200

        await until(take_leave, 60, what="the leader is long gone")
        assert await survivor.wait_exit(30) == 0
        survivor.start()
        await cluster.wait_ready([survivor])
        after = await cluster.status(survivor)
        assert after is not None
        assert (after["cluster_id"], after["keys"]) == ("new", KEYS)
        async with session.put(f"{survivor.url}/v1/kv/later", data=b"1") as response:
            assert response.status == 201

        # A returning member finds none of its old cluster and changes nothing.
        others[0].start()

        async def answers() -> str | None:
            found = await cluster.status(others[0])
            return None if found is None or found["cluster_id"] is None else found["cluster_id"]

        assert await until(answers, 60, what="it is back") == lost
        async with session.put(f"{others[0].url}/v1/kv/x?timeout=2s", data=b"1") as response:
            assert response.status == 503
        async with session.get(f"{survivor.url}/v1/cluster") as response:
            assert len((await response.json())["members"]) == 1
