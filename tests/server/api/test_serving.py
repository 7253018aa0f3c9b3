"""One node gives one answer about itself, and all its listeners give the same."""

import asyncio
import re

import pytest
from msgspec.structs import replace

from raftkv.kv.commands import Compact, encode_command
from raftkv.kv.outcomes import Compacted, Written
from raftkv.node.events import Consistency
from raftkv.node.status import State
from raftkv.server.api import serving as module
from raftkv.server.api.serving import Facts, Serving, serving_of
from raftkv.server.etcd.rpc_pb2 import (
    CompactionRequest,
    RangeRequest,
)
from tests.server.etcd.client import etcd
from tests.server.etcd.support import Watching
from tests.server.http.fake_driver import LEADER_ID, STATUS, FakeDriver, store_at
from tests.server.http.harness import serving
from tests.support.waiting import until


def facts(*, of_node=None, **changes):
    return Facts(replace(STATUS, **(of_node or {})), **changes)


ROWS = {
    "(none)": facts(),
    "stopping": facts(is_stopping=True),
    "removed": facts(of_node={"removed": True}),
    "no cluster": facts(of_node={"cluster_id": None}),
    "starting": facts(of_node={"caught_up": False}, knows_users=False),
    "catching up": facts(of_node={"caught_up": False}),
    "quorum lost": facts(of_node={"leader": None}, leaderless_seconds=10.1),
    "no leader yet": facts(of_node={"leader": None, "seconds_since_leader": None}),
    "electing": facts(of_node={"leader": None}, leaderless_seconds=9.9),
    "failing follower": facts(of_node={"healthy": False, "leader": LEADER_ID}),
    "failing leader": facts(of_node={"healthy": False}),
    "quarantined": facts(of_node={"leader": None, "state": State.FAILED}, is_quarantined=True),
    "no credentials": facts(missing_credentials="n2 requires them"),
    "draining": facts(of_node={"state": State.DRAINING}),
    "warming": facts(is_warming=True),
}


def columns(state: Serving):
    return [
        "503" if state.failed_checks else "200",
        str(state.is_healthy).lower(),
        str(not state.why_unhealthy_for_etcd).lower(),
        "end" if state.ends_watches else "continue",
        state.etcd_clients.name.lower().replace("_", " "),
    ]


def test_the_table_in_the_docstring_is_what_the_function_returns():
    _, *lines = (line for line in module.__doc__.splitlines() if line.startswith("    "))
    table = {name: rest for name, *rest in (re.split(r" {2,}", line.strip()) for line in lines)}
    assert {name: columns(serving_of(each)) for name, each in ROWS.items()} == table


def test_the_strictest_entry_of_each_column_applies():
    both = facts(of_node={"healthy": False, "leader": LEADER_ID}, is_warming=True)
    assert columns(serving_of(both)) == ["503", "false", "false", "end", "held"]
    assert serving_of(both).failed_checks == {"makes progress", "store is warm"}


@pytest.mark.parametrize(
    ("changes", "is_ready", "codes"),
    [
        ({"seconds_since_leader": 9.0}, True, []),
        ({"seconds_since_leader": 20.0}, False, ["QuorumLost"]),
        ({"seconds_since_leader": 20.0, "removed": True}, False, []),
    ],
)
async def test_the_status_the_probe_and_the_metrics_agree_on_a_lost_quorum(
    changes, is_ready, codes
):
    driver = FakeDriver()
    driver.change(leader=None, **changes)
    async with serving(driver) as served:
        status = (await served.ask("GET", "/v1/status")).json()
        probe = await served.ask("GET", "/readyz")
        metrics = (await served.ask("GET", "/metrics")).body.decode()
    assert (status["healthy"], [each["code"] for each in status["problems"]]) == (not codes, codes)
    assert (probe.status == 200, "raftkv_ready 1" in metrics) == (is_ready, is_ready)
    assert re.findall(r'raftkv_problem\{code="(\w+)"', metrics) == codes


async def acknowledge_without_applying(client):
    await client.get(b"k")
    client.driver.outcomes.append(Written(2, 1))
    await client.put(b"k")


async def test_only_serializable_reads_wait_for_an_acknowledged_write():
    async with etcd(FakeDriver(store=store_at(0))) as client:
        await acknowledge_without_applying(client)
        await client.call("KV/Range", RangeRequest(key=b"k", serializable=True))
        assert client.driver.reads[-1][1:3] == (Consistency.ACKNOWLEDGED, 2)
        for target in ("/v1/kv/k?consistency=local", "/readyz/serializable_read"):
            await client.served.ask("GET", target)
            assert client.driver.reads[-1][1:3] == (Consistency.LOCAL, 0)


async def test_a_progress_report_includes_an_acknowledged_write():
    async with etcd(FakeDriver(store=store_at(0))) as client:
        driver, watching = client.driver, Watching(client)
        await watching.create(key=b"other")
        await acknowledge_without_applying(client)
        driver.gate = asyncio.Event()
        watching.ask_progress()
        await until(lambda: driver.waiting)
        assert driver.reads[-1][1:3] == (Consistency.ACKNOWLEDGED, 2)
        driver.apply_put(b"k")
        driver.gate.set()
        assert (await watching.next()).header.revision == 2


async def test_a_follower_applies_a_compaction_before_it_acknowledges_it():
    async with etcd(FakeDriver(store=store_at(0))) as client:
        driver = client.driver
        for _ in range(3):
            await client.put(b"k")
        read = driver.read

        async def catch_up_and_read(request):
            if request.consistency is Consistency.LINEARIZABLE:
                driver.apply(encode_command(Compact(3)))
            return await read(request)

        driver.read = catch_up_and_read
        driver.outcomes.append(Compacted(4, 3))
        await client.call("KV/Compact", CompactionRequest(revision=3))
        watching = Watching(client)
        await watching.create(key=b"k", start_revision=2)
        assert (await watching.next()).compact_revision == 3
