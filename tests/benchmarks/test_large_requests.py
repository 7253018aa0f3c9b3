"""The large requests work against real nodes, and the probe notices a stall."""

import os
import socket
from pathlib import Path
from threading import Event
from types import SimpleNamespace

import pytest

from benchmarks.large_requests import REQUESTS, batches, run_all
from benchmarks.probe import Probe
from benchmarks.samples import Measured, Recorder
from benchmarks.systems import RaftKV


def test_keys_are_loaded_again_only_after_a_request_deleted_them() -> None:
    assert [[request.name for request in batch] for batch in batches(REQUESTS)] == [
        ["count", "refused-txn", "read", "read-json", "delete"],
        ["watched-delete"],
        ["revoke"],
    ]


def probe_once(response: bytes, delay_seconds: float):
    """Probe a server that sends one response after a delay, and then closes the connection."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        node = SimpleNamespace(port=server.getsockname()[1], pid=os.getpid())
        probe = Probe([node], interval_seconds=600)
        with server.accept()[0] as connection:
            assert connection.recv(1000).startswith(b"GET /livez ")
            Event().wait(delay_seconds)
            connection.sendall(response)
        return probe.stop()


def test_probe_reports_a_slow_response() -> None:
    (peaks,) = probe_once(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok", 0.1)
    assert peaks.livez_seconds >= 0.1
    assert peaks.resident_bytes > peaks.private_bytes > 2**20


def test_probe_does_not_count_an_error_as_a_response() -> None:
    with pytest.raises(RuntimeError, match=r"/livez failed: HTTP/1\.1 503"):
        probe_once(b"HTTP/1.1 503 Service Unavailable\r\n\r\n", 0)


@pytest.mark.long
@pytest.mark.process
async def test_requests_are_measured_and_checked(tmp_path: Path) -> None:
    measured = Measured()
    requests = [each for each in REQUESTS if each.name in {"read", "read-json", "watched-delete"}]
    lines = []
    recorder = Recorder("", measured, lines.append)
    await run_all([RaftKV], tmp_path, 1, recorder, sizes=[100], requests=requests)
    assert measured.faults == []
    assert {request.name for request in requests} <= {*" ".join(lines).split()}
