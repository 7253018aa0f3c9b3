"""A short run of `make fuzz-http` against three nodes."""

import re
from pathlib import Path

import pytest

from tests.process.api.fuzz_http import fuzz
from tests.support.cluster import Cluster

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]


@pytest.mark.long
async def test_responses_conform_to_the_openapi_document(tmp_path: Path) -> None:
    pytest.importorskip("schemathesis")
    async with Cluster(tmp_path) as cluster:
        # The fuzzer adds members that never start, which would keep the cluster at level 0.
        leader = await cluster.wait_leader()
        code, output = await fuzz(
            leader.url,
            tmp_path,
            *("--seed", "1", "--generation-deterministic", "--max-examples", "10"),
        )
        assert code == 0, output
        made_up = re.search(r"(\d+) generated", output)
        assert made_up is not None, output
        assert int(made_up[1]) > 1000
        cluster.check_alive(cluster.nodes)
