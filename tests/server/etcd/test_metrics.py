"""The metrics of etcd's standard dashboard and alerts, and the URLs of MemberList."""

import asyncio
import ssl
import time
from pathlib import Path

import aiohttp
import pytest
from msgspec.structs import replace
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from raftkv.node.events import RoleChanged
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.api.process_state import ProcessState, TlsStatus
from raftkv.server.api.settings import ApiSettings
from raftkv.server.config.flags import Flags
from raftkv.server.etcd import rpc_pb2 as rpc
from raftkv.server.etcd.methods import RPCS
from raftkv.server.etcd.rpc_pb2 import RangeRequest
from raftkv.server.metrics import Metrics
from raftkv.server.metrics.etcd import ALIASES
from raftkv.server.net.plain_clients import PlainClients
from raftkv.server.problems import Refused
from raftkv.server.tls.certificates import write_ca
from tests.server.etcd.client import Client, RpcError, connected, etcd
from tests.server.http.fake_driver import FakeDriver
from tests.support.cluster import Cluster
from tests.support.waiting import until

# Every metric that the dashboard and the alerts of etcd's monitoring mixin query.
MIXIN = {
    "etcd_disk_backend_commit_duration_seconds_bucket",
    "etcd_disk_wal_fsync_duration_seconds_bucket",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "etcd_network_peer_received_bytes_total",
    "etcd_network_peer_round_trip_time_seconds_bucket",
    "etcd_network_peer_sent_bytes_total",
    "etcd_server_has_leader",
    "etcd_server_leader_changes_seen_total",
    "etcd_server_quota_backend_bytes",
    "grpc_server_handled_total",
    "grpc_server_handling_seconds_bucket",
    "grpc_server_started_total",
    "process_resident_memory_bytes",
}
FAILURES = {"etcd_network_peer_sent_failures_total", "etcd_server_proposals_failed_total"}


def total(text, name, **labels):
    """Sum the matching series of a scrape. Fail if there is none."""
    values = [
        sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if sample.name == name and labels.items() <= sample.labels.items()
    ]
    assert values, (name, labels)
    return sum(values)


def scrape(client):
    return client.served.metrics.render(client.driver.status(), client.driver.cluster()).decode()


def test_every_alias_has_a_source():
    assert ALIASES.keys() <= {family.name for family in Metrics().registry.collect()}


async def test_requests_are_counted_by_client_version_and_written_as_integers(client):
    for version in ("3.7", "3.7", "anything else"):
        await client.call("KV/Range", RangeRequest(key=b"k"), **{"client-api-version": version})
    lines = scrape(client).splitlines()
    assert 'etcd_server_client_requests_total{client_api_version="3.7",type="unary"} 2' in lines
    assert 'etcd_server_client_requests_total{client_api_version="unknown",type="unary"} 1' in lines
    assert "etcd_server_has_leader 1" in lines
    assert "raftkv_has_leader 1.0" in lines


async def test_the_quota_alert_sees_the_size_that_the_quota_applies_to(client):
    client.driver.change(db_bytes=115, logical_bytes=61, quota_bytes=100)
    text = scrape(client)
    assert total(text, "etcd_mvcc_db_total_size_in_bytes") == 61
    assert total(text, "etcd_server_quota_backend_bytes") == 100
    assert total(text, "raftkv_db_bytes") == 115


async def test_calls_are_counted_by_method_and_code(client):
    await client.put(b"k", bytes(5000))
    await client.get(b"k")
    with pytest.raises(RpcError):
        await client.get(b"k", revision=1 << 40)
    text = scrape(client)
    ranges = {"grpc_type": "unary", "grpc_service": "etcdserverpb.KV", "grpc_method": "Range"}
    assert total(text, "grpc_server_started_total", **ranges) == 2
    assert total(text, "grpc_server_handled_total", **ranges, grpc_code="OK") == 1
    assert total(text, "grpc_server_handled_total", **ranges, grpc_code="OutOfRange") == 1
    assert total(text, "grpc_server_handling_seconds_bucket", **ranges, le="+Inf") == 2
    for code in ("Canceled", "Unavailable"):
        assert total(text, "grpc_server_handled_total", grpc_method="Watch", grpc_code=code) == 0
    for direction in ("received", "sent"):
        assert 5000 < total(text, f"etcd_network_client_grpc_{direction}_bytes_total") < 7000


async def test_open_streams_are_started_minus_handled(client):
    def open_streams():
        labels = {"grpc_service": "etcdserverpb.Watch", "grpc_type": "bidi_stream"}
        text = scrape(client)
        started = total(text, "grpc_server_started_total", **labels)
        return started, started - total(text, "grpc_server_handled_total", **labels)

    stream = client.open("/etcdserverpb.Watch/Watch", rpc.WatchResponse)
    stream.send(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"k")))
    await stream.next()
    assert open_streams() == (1, 1)
    assert total(scrape(client), "etcd_debugging_mvcc_watcher_total") == 1
    stream.cancel()
    await until(lambda: open_streams() == (1, 0))


async def test_plain_grpc_clients_are_counted():
    plain = PlainClients()
    settings = ApiSettings("n1", Flags(ca_dir=Path("certs")))
    async with etcd(settings=settings, plain_clients=plain) as client:
        await client.put(b"k")
        await client.get(b"k")
    [family] = plain.collect()
    assert [sample.value for sample in family.samples] == [2]


@pytest.mark.parametrize(("mode", "scheme"), [("Optional", "http"), ("Required", "https")])
async def test_member_urls_use_https_when_it_is_required(mode, scheme):
    status = TlsStatus(2, mode, (), "", 0, 0)
    settings = ApiSettings("n1", Flags(ca_dir=Path("certs")))
    async with etcd(settings=settings, process=ProcessState(tls_status=lambda: status)) as client:
        listed = await client.call("Cluster/MemberList", rpc.MemberListRequest())
    assert listed.members[0].clientURLs == [f"{scheme}://n1:7400"]


@pytest.mark.long
@pytest.mark.process
async def test_real_cluster_exports_the_metrics_and_lists_safe_urls(tmp_path):
    write_ca(tmp_path / "ca", (), time.time())
    context = ssl.create_default_context(cafile=tmp_path / "ca" / "ca.crt")
    context.set_alpn_protocols(["h2"])
    # Only the leader measures round trips, so it must stay the same on a busy machine.
    flags = ("--ca-dir", str(tmp_path / "ca"), "--election-ms", "5000")
    async with (
        Cluster(tmp_path, extra=flags) as cluster,
        aiohttp.ClientSession() as session,
    ):
        leader = await cluster.wait_leader(60)
        transport, secure = await asyncio.get_running_loop().create_connection(
            Client, "127.0.0.1", leader.port, ssl=context
        )
        async with connected(leader.port) as plain:
            await plain.put(b"k", b"v")
            for client, scheme in ((plain, "http"), (secure, "https")):
                members = (await client.call("Cluster/MemberList", rpc.MemberListRequest())).members
                assert {member.clientURLs[0].partition(":")[0] for member in members} == {scheme}
                assert all(member.peerURLs[0].startswith("https://") for member in members)
        transport.abort()

        async def metrics():
            async with session.get(f"{leader.url}/metrics") as response:
                return await response.text()

        async def with_round_trips():
            text = await metrics()
            return text if "round_trip_time_seconds_bucket" in text else None

        text = await until(with_round_trips, 20, what="a round trip is measured")
        for name in MIXIN:
            assert total(text, name) > 0, name
        assert all(total(text, name) >= 0 for name in FAILURES)

        victim = next(node for node in cluster.nodes if node is not leader)
        labels = {"To": (await cluster.status(victim))["member_id"].lstrip("0")}
        name = "etcd_network_peer_sent_failures_total"
        before = total(text, name, **labels)
        victim.kill()

        async def failures_grow():
            return total(await metrics(), name, **labels) > before

        await until(failures_grow, 20, what="sends to the dead peer fail")


def rendered(metrics):
    driver = FakeDriver()
    return metrics.render(driver.status(), driver.cluster()).decode()


def test_reelecting_the_same_leader_is_a_leader_change():
    metrics = Metrics()
    for term, leader in ((2, 1), (2, None), (3, 1), (3, None), (3, 1)):
        metrics.observe_role(RoleChanged("follower", term, leader))
    assert total(rendered(metrics), "raftkv_leader_changes_total") == 2
    assert total(rendered(metrics), "etcd_server_leader_changes_seen_total") == 3


async def test_a_refused_write_is_not_a_failed_proposal_of_etcd(client):
    for code in (FailureCode.QUOTA, FailureCode.OVERLOADED, FailureCode.UNKNOWN):
        with pytest.raises(Refused):
            client.served.server.api.service.done(Failure(code, "a test"))
    assert total(scrape(client), "raftkv_proposals_failed_total") == 3
    assert total(scrape(client), "etcd_server_proposals_failed_total") == 1


async def test_waiting_for_a_lock_is_not_a_slow_request(client):
    await client.put(b"k")
    for path in ("/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"):
        assert path in RPCS
        client.served.metrics.observe_request(path, "gRPC", 200, 30.0)
    assert total(scrape(client), "grpc_server_handling_seconds_count") == 1


@pytest.mark.long
@pytest.mark.process
async def test_an_abandoned_write_is_a_failed_proposal(tmp_path):
    async with Cluster(tmp_path, 2) as cluster, aiohttp.ClientSession() as session:
        leader = await cluster.wait_leader()
        next(node for node in cluster.nodes if node is not leader).kill()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(session.put(f"{leader.url}/v1/kv/a?timeout=60s"), 0.5)

        async def is_counted():
            async with session.get(f"{leader.url}/metrics") as response:
                return total(await response.text(), "etcd_server_proposals_failed_total")

        assert await until(is_counted, 30, what="the write is counted") == 1


def test_the_last_round_trip_of_a_silent_member_is_not_sampled_again():
    metrics, member = Metrics(), FakeDriver().cluster().members[0]
    for seconds in (0.1, 60.0):
        metrics.etcd.sample([replace(member, rtt_seconds=0.4, last_contact_seconds=seconds)])
    name, peer = "etcd_network_peer_round_trip_time_seconds_sum", f"{member.id:x}"
    assert total(generate_latest(metrics).decode(), name, To=peer) == 0.4
