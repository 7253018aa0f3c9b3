"""Parsing of responses, watch events and the output of etcd's tool."""

from base64 import b64encode

import pytest

from benchmarks.dialects import ETCD_JSON, RAFTKV, response_length, value_of
from benchmarks.etcd_tool import count_for, parse, sequential_key
from benchmarks.systems import Etcd, RaftKV
from benchmarks.watchers import STREAMS
from benchmarks.workloads import GET, KEY_BYTES, PUT, TRANSACTIONS, VALUE_BYTES, key, mixed


def response(status: int, body: bytes = b"", *heads: bytes) -> bytes:
    lines = [b"HTTP/1.1 %d X" % status, *heads, b"Content-Length: %d" % len(body)]
    return b"\r\n".join(lines) + b"\r\n\r\n" + body


def test_response_length_follows_content_length() -> None:
    whole = response(200, b"abc")
    assert response_length(whole + b"HTTP") == len(whole)
    assert response_length(whole[:20]) is None
    with pytest.raises(ValueError, match="Content-Length"):
        response_length(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")


def test_raftkv_responses() -> None:
    assert RAFTKV.written(response(201, b"{}", b'ETag: "17"')).revision == 17
    assert RAFTKV.written(response(429, b'{"outcome":"not_committed"}')).outcome == "refused"
    assert RAFTKV.written(response(504, b'{"outcome":"unknown"}')).outcome == "unknown"
    read = RAFTKV.read(response(200, value_of(42, 256), b"X-RaftKV-Mod-Revision: 9"))
    assert (read.outcome, read.number, read.revision) == ("done", 42, 9)
    absent = RAFTKV.read(response(404, b"{}", b"X-RaftKV-Revision: 9"))
    assert (absent.outcome, absent.number, absent.revision) == ("done", -1, 0)


def test_etcd_responses() -> None:
    head = b'{"header":{"cluster_id":"1","revision":"17","raft_term":"2"}'
    assert ETCD_JSON.written(response(200, head + b"}")).revision == 17
    assert ETCD_JSON.written(response(503, b"{}")).outcome == "unknown"
    kv = b'{"key":"aw==","mod_revision":"9","value":"%s"}' % b64encode(value_of(42, 256))
    read = ETCD_JSON.read(response(200, head + b',"kvs":[' + kv + b'],"count":"1"}'))
    assert (read.outcome, read.number, read.revision) == ("done", 42, 9)
    absent = ETCD_JSON.read(response(200, head + b"}"))
    assert (absent.outcome, absent.number, absent.revision) == ("done", -1, 0)


def test_events_are_parsed_across_chunk_boundaries() -> None:
    item = b'{"key":"fan/7","key_encoding":"utf-8","value":"3 1.5","x":1}'
    assert list(STREAMS["RaftKV"].events(b"event: put\ndata: " + item + b"\n\n")) == [(7, 3, 1.5)]
    kv = b'"key":"%s","create_revision":"2","mod_revision":"5","version":"4","value":"%s"'
    line = kv % (b64encode(b"fan/7"), b64encode(b"3 1.5"))
    text = (
        b'1ff\r\n{"result":{"events":[{"kv":{' + line[:30] + b"\r\n2a\r\n" + line[30:] + b"}}]}}\n"
    )
    assert list(STREAMS["etcd JSON"].events(text)) == [(7, 3, 1.5)]


TOOL_OUTPUT = """
Summary:
  Total:\t2.9339 secs.
  Requests/sec:\t6816.9624

Latency distribution:
  10% in 0.0057 secs.
  50% in 0.0085 secs.
  99% in 2.03e-02 secs.
"""


def test_etcd_tool_output() -> None:
    result = parse(TOOL_OUTPUT, 20_000)
    assert (result.per_second, result.p50_ms, result.p99_ms) == pytest.approx(
        (6816.9624, 8.5, 20.3)
    )
    assert result.errors == ()
    assert count_for(result, 2.0) == 13_634
    failed = parse(
        TOOL_OUTPUT + "\nError distribution:\n  [3]\tetcdserver: too many requests\n", 20_000
    )
    assert failed.errors == ("[3]\tetcdserver: too many requests",)
    with pytest.raises(ValueError, match="no result"):
        parse("Error: no endpoints", 1)


def test_keys_of_etcds_tool_are_zigzag_varints() -> None:
    assert sequential_key(0) == "\0" * 16
    assert sequential_key(1).encode("latin-1") == b"\x02" + b"\0" * 15
    assert sequential_key(100).encode("latin-1") == b"\xc8\x01" + b"\0" * 14


@pytest.mark.long
def test_both_systems_get_equivalent_requests() -> None:
    for system in (RaftKV, Etcd):
        for workload in (PUT, GET, TRANSACTIONS):
            requests = workload.requests(system.api, 300)
            assert len(requests) == (3 if workload is TRANSACTIONS else 300)
            assert not any("\n" in request.body for request in requests)
    assert len(key(3)) == KEY_BYTES
    assert {len(each.body) for each in PUT.requests(RaftKV.api, 5)} == {VALUE_BYTES}
    ours, theirs = mixed(RaftKV.api, 100), mixed(Etcd.api, 100)
    writes = [each.method == "PUT" for each in ours]
    assert writes == [each.path == "/v3/kv/put" for each in theirs]
    assert 0.08 < sum(writes) / len(writes) < 0.12


def test_omitted_median_is_zero():
    result = parse("Requests/sec:\t100.0\n  75% in 0.001 secs.\n  99% in 0.004 secs.\n", 100)
    assert (result.p50_ms, result.p99_ms) == (0.0, 4.0)
