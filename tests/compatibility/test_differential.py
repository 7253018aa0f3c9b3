"""The same seeded random requests go to RaftKV and to a real etcd, and the results must match.

The only list of accepted differences is the table in docs/etcd-api.md. `ACCEPTED` says how to
recognize those of its rows that random requests can reach.
"""

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

import grpc
import pytest
from aetcd import rpc
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from tests.compatibility.programs import real_etcd
from tests.compatibility.random_requests import Requests
from tests.support.cluster import Cluster

REQUESTS = 1500
WATCH_EVERY = 40
Result = dict[str, Any]


class Server:
    """Sends requests to one server, and returns the comparable part of each result."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._stubs = {
            name: getattr(rpc, f"{name}Stub")(channel) for name in ("KV", "Lease", "Auth", "Watch")
        }

    async def call(self, method: str, request: Message) -> Result:
        service, name = method.split(".")
        stub = getattr(self._stubs[service], name)
        try:
            if name == "LeaseKeepAlive":
                (response,) = [each async for each in stub([request], timeout=20)]
            else:
                response = await stub(request, timeout=20)
        except grpc.aio.AioRpcError as error:
            return {"code": error.code().name, "error": error.details()}
        result = _comparable(MessageToDict(response, preserving_proto_field_name=True))
        if name == "LeaseTimeToLive" and int(result["TTL"]) > 0:
            result["TTL"] = "remaining"
            result["keys"] = sorted(result.get("keys", []))  # etcd's order is random
        if name == "LeaseLeases":
            result["leases"] = sorted(lease["ID"] for lease in result.get("leases", []))
        return result

    async def watch(self, request: Message, revision: int) -> Result:
        """Return the events up to ``revision``, or the reason why the watch was cancelled."""
        stream = self._stubs["Watch"].Watch(timeout=20)
        await stream.write(rpc.WatchRequest(create_request=request))
        events = []
        reading = asyncio.ensure_future(stream.read())
        try:
            while True:
                # etcd ignores progress requests until the watcher has caught up, so repeat them.
                while not (await asyncio.wait([reading], timeout=0.02))[0]:
                    await stream.write(rpc.WatchRequest(progress_request={}))
                response = reading.result()
                events += [MessageToDict(event) for event in response.events]
                if response.canceled:
                    return {"error": response.cancel_reason, "compacted": response.compact_revision}
                if response.watch_id == -1 and response.header.revision >= revision:
                    return {"events": events}
                reading = asyncio.ensure_future(stream.read())
        finally:
            reading.cancel()
            stream.cancel()


def _comparable(value: Any) -> Any:
    """Reduce every response header to its revision; the other fields identify the server."""
    if isinstance(value, list):
        return [_comparable(each) for each in value]
    if not isinstance(value, dict):
        return value
    return {
        name: field.get("revision") if name == "header" else _comparable(field)
        for name, field in value.items()
    }


def _without_lease_of_bare_keys(value: Any) -> Any:
    if isinstance(value, list):
        return [_without_lease_of_bare_keys(each) for each in value]
    if not isinstance(value, dict):
        return value
    is_bare = "key" in value and "value" not in value
    return {
        name: _without_lease_of_bare_keys(field)
        for name, field in value.items()
        if not (is_bare and name == "lease")
    }


def _adds_leases(request: Message, expected: Result, actual: Result) -> bool:
    return "keys_only" in str(request) and (
        _without_lease_of_bare_keys(expected) == _without_lease_of_bare_keys(actual)
    )


def _reports_another_fault(_request: Message, expected: Result, actual: Result) -> bool:
    """Recognize two errors that depend on the store, which a single request can both have."""
    faults = {
        "etcdserver: key not found",
        "etcdserver: requested lease not found",
        "etcdserver: mvcc: required revision has been compacted",
        "etcdserver: mvcc: required revision is a future revision",
    }
    return {expected.get("error"), actual.get("error")} <= faults


#: A row of the docs' table -> whether two different results are a case of that row.
ACCEPTED = {
    "`keys_only`": _adds_leases,
    "request with several faults": _reports_another_fault,
}


def accepted(request: Message, expected: Result, actual: Result) -> bool:
    return any(is_case(request, expected, actual) for is_case in ACCEPTED.values())


def test_every_accepted_difference_is_documented() -> None:
    page = (Path(__file__).parents[2] / "docs" / "etcd-api.md").read_text()
    table = page.partition("## What differs from etcd")[2].partition("\n## ")[0]
    rows = {line.split("|")[1].strip() for line in table.splitlines() if line.startswith("|")}
    assert {*ACCEPTED, "lease IDs"} <= rows


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize("seed", [1, 2])
async def test_responses_and_errors_match_etcd(tmp_path: Path, seed: int) -> None:
    async with (
        real_etcd(tmp_path) as address,
        Cluster(tmp_path, 1) as cluster,
        grpc.aio.insecure_channel(address) as to_etcd,
        grpc.aio.insecure_channel(f"127.0.0.1:{cluster.nodes[0].port}") as to_raftkv,
    ):
        servers = Server(to_etcd), Server(to_raftkv)
        requests, outcomes = Requests(seed), Counter()
        for number in range(1, REQUESTS + 1):
            if number % WATCH_EVERY:
                method, request = requests.next()
                calls = [server.call(method, request) for server in servers]
            else:
                method, request = "Watch.Watch", requests.watch()
                calls = [server.watch(request, requests.revision) for server in servers]
            expected, actual = await asyncio.gather(*calls)
            if actual != expected and not accepted(request, expected, actual):
                assert actual == expected, f"request {number}: {method} {request}"
            outcomes[method, expected.get("error")] += 1
            if method.startswith("KV.") and expected.get("header"):
                requests.revision = int(expected["header"])
    # A run in which almost everything fails, or nothing does, would prove little.
    assert len({method for method, error in outcomes if error is None}) >= 20
    assert len({error for _, error in outcomes}) >= 15
    assert requests.revision > REQUESTS // 10
