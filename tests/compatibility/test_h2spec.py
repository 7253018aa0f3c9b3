"""h2spec, the conformance suite for HTTP/2 and HPACK, against a node's client port."""

from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from tests.compatibility.programs import require, run
from tests.support.cluster import Cluster

pytestmark = [pytest.mark.process, pytest.mark.long]

ACCEPTED = {
    # The port also serves HTTP/1.1, so an invalid preface gets a 400 response before the close.
    "Sends invalid connection preface",
    # The server asks for a table size of 0 but tolerates the default. h2spec's own generic tests
    # depend on that: they send a larger size whatever the server has asked for.
    "Sends a dynamic table size update larger than the value of SETTINGS_HEADER_TABLE_SIZE",
}


async def test_http2_server_conforms(tmp_path: Path) -> None:
    h2spec, report = require("h2spec"), tmp_path / "h2spec.xml"
    # To exceed the stream limit, h2spec sends that many requests without reading a response. The
    # default limit follows the memory, and is so high that it would be dropped as a stalled client.
    async with Cluster(tmp_path, 1, ["--max-watchers", "10000"]) as cluster:
        port = str(cluster.nodes[0].port)
        _, output = await run(h2spec, "-h", "127.0.0.1", "-p", port, "-j", str(report))
        cluster.check_alive(cluster.nodes)
    cases = list(ET.parse(report).iter("testcase"))
    failed = {
        case.get("classname")
        for case in cases
        if case.find("failure") is not None or case.find("error") is not None
    }
    assert len(cases) > 140
    assert failed == ACCEPTED, output[output.find("Failures:") :]
