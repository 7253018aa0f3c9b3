"""With TLS enabled, the load uses HTTPS while control requests use plain HTTP."""

from pathlib import Path

import aiohttp
import pytest

from benchmarks.systems import Etcd, RaftKV, SystemType
from raftkv.client import ssl_context

pytestmark = pytest.mark.process


@pytest.mark.long
@pytest.mark.parametrize(
    "system",
    [
        RaftKV,
        pytest.param(Etcd, marks=pytest.mark.skipif(Etcd.binary() is None, reason="no etcd here")),
    ],
)
async def test_encrypted_system_serves_load_over_tls(tmp_path: Path, system: SystemType) -> None:
    async with system(tmp_path, is_encrypted=True) as running, aiohttp.ClientSession() as session:
        assert running.trusted is not None
        trust = ssl_context(cacert=running.trusted)
        put = running.api.put("a", "1")
        for node in running.nodes:
            url = running.load_url(node)
            assert url.startswith("https:")
            async with session.request(put.method, url + put.path, data=put.body, ssl=trust) as got:
                assert got.status < 300, await got.text()
        assert await running.count("a") == 1  # over plain HTTP
