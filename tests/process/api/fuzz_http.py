"""Fuzzes real nodes with schemathesis, using their own OpenAPI document.

No request may get a 500 or an undocumented response. The document is narrowed so that little time
is spent waiting, and calls that are endless or take the node out of service are excluded.

    python -m tests.process.api.fuzz_http --seconds 600
"""

import argparse
import asyncio
import json
import sys
import tempfile
from pathlib import Path
from typing import Any

import aiohttp

from tests.support.cluster import Cluster

_CHECKS = (
    "not_a_server_error", "status_code_conformance", "content_type_conformance",
    "response_headers_conformance", "response_schema_conformance",
)  # fmt: skip
_SHORT: dict[str, Any] = {"type": "string", "enum": ["1ms", "20ms", "0.05s"]}
_TAG: dict[str, Any] = {"type": "string", "enum": ["*", '"7"', '"7-j", "9"']}
# Limits for parameters that would otherwise make most requests wait or fail early.
_NARROWED: dict[str, dict[str, Any]] = {
    "wait": _SHORT,
    "timeout": {"type": "string", "enum": ["5s", "1m", "10000ms"]},
    "If-Match": _TAG,
    "If-None-Match": {"type": "string", "enum": ["*"]},
}
# Random values mostly name another cluster or an unreachable revision, giving only 421 and 504.
_DROPPED = frozenset({"X-RaftKV-Cluster", "min_revision"})
# IDs are reused from earlier responses, so the fuzzer could remove the node under test.
_LEFT_OUT = r"^/v1/(watch|maintenance/drain|cluster/members/\{id\}(/replace)?)$"


def narrowed(document: Any) -> Any:
    """Return the document with narrower ranges for some parameters, and exact responses."""
    for schema in document["components"]["schemas"].values():
        if schema["type"] == "object":
            schema["additionalProperties"] = False
    for error in document["components"]["responses"].values():
        (body,) = error["content"].values()
        codes = {"properties": {"code": {"enum": error["x-codes"]}}}
        body["schema"] = {"allOf": [body["schema"], codes]}
    for methods in document["paths"].values():
        for described in methods.values():
            described["parameters"] = [
                {**each, "schema": _NARROWED.get(each["name"], each["schema"])}
                for each in described["parameters"]
                if each["name"] not in _DROPPED
            ]
    acquire = document["components"]["schemas"]["AcquireBody"]["properties"]
    acquire["wait"] = _SHORT
    acquire_call = document["paths"]["/v1/locks/{name}"]["post"]
    acquire_call["requestBody"]["content"]["application/json"]["example"]["wait"] = "20ms"
    return document


async def fuzz(url: str, directory: Path, *options: str) -> tuple[int, str]:
    """Fuzz the node at ``url``; return the exit code and output of schemathesis."""
    async with aiohttp.ClientSession() as session, session.get(f"{url}/openapi.json") as response:
        document = narrowed(await response.json())
    path = directory / "openapi.json"
    path.write_text(json.dumps(document))
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "schemathesis.cli", "run", str(path), "--url", url),
        *("--checks", ",".join(_CHECKS), "--exclude-path-regex", _LEFT_OUT),
        *("--request-timeout", "70", "--continue-on-failure", "--no-color", *options),
        cwd=directory,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        output, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode is not None
    return process.returncode, output.decode(errors="replace")


async def _main(seconds: int, seed: int) -> int:
    with tempfile.TemporaryDirectory() as name:
        async with Cluster(Path(name)) as cluster:
            # The fuzzer adds members that never start, which would keep the cluster at level 0.
            leader = await cluster.wait_leader()
            options = ("--max-time", str(seconds), "--max-examples", "200", "--seed", str(seed))
            code, output = await fuzz(leader.url, Path(name), *options)
            cluster.check_alive(cluster.nodes)
    print(output)  # noqa: T201 the report
    return code


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--seconds", type=int, default=600)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    sys.exit(asyncio.run(_main(arguments.seconds, arguments.seed)))
