"""Data directories written by earlier versions can still be read."""

from pathlib import Path

import aiohttp
import pytest

from tests.process.upgrades.old_data import ask, read_old, unpack
from tests.support.cluster import Cluster

pytestmark = pytest.mark.process

KEPT = sorted(Path(__file__).with_name("testdata").glob("*.json"))


def test_there_is_old_data() -> None:
    assert KEPT


@pytest.mark.long
@pytest.mark.parametrize("path", KEPT, ids=lambda path: path.stem)
async def test_a_data_directory_of_an_earlier_version_is_read(path: Path, tmp_path: Path) -> None:
    old = read_old(path)
    # Only the log and snapshot are restored; the store is rebuilt from them.
    unpack(old.files, tmp_path / "n1")
    async with Cluster(tmp_path, 1) as cluster, aiohttp.ClientSession() as session:
        (node,) = cluster.nodes
        for key, value in old.keys.items():
            assert await ask(session, node, "GET", f"/v1/kv/{key}") == (200, value)
        for key in old.deleted:
            assert (await ask(session, node, "GET", f"/v1/kv/{key}"))[0] == 404
        _, page = await ask(session, node, "GET", "/v1/kv?limit=100")
        assert {item["key"]: item["value"] for item in page["items"]} == old.keys
        assert page["revision"] == old.revision
        lock = (await ask(session, node, "GET", f"/v1/locks/{old.lock}"))[1]
        assert lock["token"] == old.lock_token
        # Retrying an old request replays its response without applying it again.
        once = {"Idempotency-Key": old.idempotency_key}
        _, counted = await ask(session, node, "POST", old.increment_target, headers=once)
        assert str(counted["value"]) == old.increment_value
        assert (await ask(session, node, "PUT", "/v1/kv/new", data=b"1"))[0] == 201
