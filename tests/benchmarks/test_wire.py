"""Parsing of responses and watch events."""

from base64 import b64encode

import pytest

from benchmarks.dialects import ETCD_JSON, RAFTKV, response_length, value_of
from benchmarks.watchers import STREAMS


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
