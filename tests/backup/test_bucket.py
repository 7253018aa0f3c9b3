"""Transfers to and from a slow or stalled object store."""

import socket
import sys
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from io import BytesIO
from threading import Event, Thread
from unittest.mock import Mock

import pytest

from raftkv.backup.bucket import Bucket
from raftkv.backup.bucket_connection import _PATIENT_RETRIES
from raftkv.backup.errors import BackupError, OutageError

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's TCP counters")

STEP_BYTES = 1 << 16
SIZE_BYTES = 100 * STEP_BYTES


class Store(ThreadingHTTPServer):
    """Transfers one object in steps, and stalls after ``stall_at`` bytes."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, STEP_BYTES)
        self.step_seconds = 0.0
        self.stall_at: int | None = None
        self.received_bytes = 0
        self.refusals: list[int] = []  # the statuses of the next transfers
        self.error = b""  # their body
        self.closing = Event()

    def steps(self) -> Iterator[None]:
        for done in range(0, SIZE_BYTES + 1, STEP_BYTES):
            if self.closing.wait(None if done == self.stall_at else self.step_seconds):
                raise ConnectionError
            if done < SIZE_BYTES:
                yield


class Handler(BaseHTTPRequestHandler):
    server: Store

    def do_PUT(self) -> None:
        if self.server.refusals:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.respond(self.server.refusals.pop(), len(self.server.error))
            self.wfile.write(self.server.error)
            return
        with suppress(ConnectionError):
            for _ in self.server.steps():
                self.server.received_bytes += len(self.rfile.read(STEP_BYTES))
            self.respond(200, 0)

    def do_HEAD(self) -> None:
        self.respond(200, SIZE_BYTES)

    def do_GET(self) -> None:
        if self.server.refusals:
            self.do_PUT()
            return
        with suppress(ConnectionError):
            self.respond(206, SIZE_BYTES)
            for _ in self.server.steps():
                self.wfile.write(bytes(STEP_BYTES))

    def respond(self, status: int, size_bytes: int) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(size_bytes))
        self.send_header("Content-Range", f"bytes 0-{SIZE_BYTES - 1}/{SIZE_BYTES}")
        self.send_header("ETag", '"e"')
        self.send_header("Last-Modified", "Thu, 01 Jan 2026 00:00:00 GMT")
        self.end_headers()

    def log_message(self, *_arguments: object) -> None:
        pass


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    with Store() as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "testtest")
        monkeypatch.setenv("AWS_REGION", "us-east-1")
        monkeypatch.setattr("raftkv.backup.bucket_connection._RETRY_TIME_MAX", timedelta(0))
        yield server
        server.closing.set()
        server.shutdown()


@pytest.mark.long
def test_slow_transfers_outlast_the_timeout(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.backup.stalls._SILENCE_SECONDS_MAX", 5.0)
    monkeypatch.setattr("raftkv.backup.bucket_connection._SILENCE_MAX", timedelta(seconds=5))
    store.step_seconds, bucket = 0.07, Bucket("s3://backups")
    bucket.put("file", BytesIO(bytes(SIZE_BYTES)))
    assert store.received_bytes == SIZE_BYTES
    with bucket.open("file") as file:
        assert file.read() == bytes(SIZE_BYTES)


@pytest.mark.parametrize("stall_at", [STEP_BYTES, SIZE_BYTES], ids=["body", "response"])
def test_a_stalled_upload_fails(
    store: Store, monkeypatch: pytest.MonkeyPatch, stall_at: int
) -> None:
    monkeypatch.setattr("raftkv.backup.stalls._SILENCE_SECONDS_MAX", 0.3)
    store.stall_at = stall_at
    with pytest.raises(BackupError, match=r"^s3://backups: the upload made no progress for 0.3 s$"):
        Bucket("s3://backups").put("file", BytesIO(bytes(SIZE_BYTES)))


def test_a_stalled_download_fails(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.backup.bucket_connection._SILENCE_MAX", timedelta(seconds=0.3))
    store.stall_at = STEP_BYTES
    with pytest.raises(BackupError, match=r"^s3://backups/file: "):
        Bucket("s3://backups").open("file").read()


@pytest.mark.parametrize(
    ("status", "is_outage"), [(503, True), (429, True), (403, False), (404, False)]
)
def test_an_outage_is_told_from_a_refusal(store: Store, status: int, *, is_outage: bool) -> None:
    store.refusals = [status]
    with pytest.raises(BackupError) as failed:
        Bucket("s3://backups").put("file", BytesIO())
    assert isinstance(failed.value, OutageError) == is_outage


def error_body(code):
    return f"<Error><Code>{code}</Code><Message>Try again.</Message></Error>".encode()


@pytest.mark.parametrize(
    ("status", "code", "is_outage"),
    [
        (400, "RequestTimeout", True),
        (400, "BadDigest", True),
        (400, "ThrottlingException", True),
        (403, "RequestThrottled", True),
        (400, "InvalidBucketName", False),
        (403, "AccessDenied", False),
        (403, "RequestTimeTooSkewed", False),
    ],
)
def test_the_error_code_can_mark_an_outage(store, status, code, is_outage):
    store.refusals, store.error = [status], error_body(code)
    with pytest.raises(BackupError, match=f"{code}: Try again") as failed:
        Bucket("s3://backups").put("file", BytesIO())
    assert isinstance(failed.value, OutageError) == is_outage


def test_transfers_are_repeated_after_a_request_timeout(store, monkeypatch):
    monkeypatch.setattr("raftkv.backup.bucket_connection._RETRY_TIME_MAX", timedelta(seconds=60))
    bucket = Bucket("s3://backups")
    store.refusals, store.error = [400, 400], error_body("RequestTimeout")
    bucket.put("file", BytesIO(bytes(SIZE_BYTES)))
    assert (store.refusals, store.received_bytes) == ([], SIZE_BYTES)
    store.refusals = [400]
    assert bucket.open("file").read() == bytes(SIZE_BYTES)
    store.refusals, store.error = [400, 400], error_body("InvalidBucketName")
    with pytest.raises(BackupError):
        bucket.put("file", BytesIO())
    assert store.refusals == [400]


def test_retries_are_limited_by_time_and_not_by_number(store: Store, monkeypatch) -> None:
    monkeypatch.setattr("raftkv.backup.bucket_connection._RETRY_TIME_MAX", timedelta(seconds=60))
    backoff = {"init_backoff": timedelta(milliseconds=1), "max_backoff": timedelta(milliseconds=2)}
    monkeypatch.setitem(_PATIENT_RETRIES, "backoff", _PATIENT_RETRIES["backoff"] | backoff)
    store.refusals = [503] * 30
    Bucket("s3://backups", is_patient=True).put("file", BytesIO(bytes(SIZE_BYTES)))
    assert (store.refusals, store.received_bytes) == ([], SIZE_BYTES)


@pytest.mark.parametrize("size_bytes", [100, 78 << 30, 79 << 30, 2 << 40])
def test_an_upload_never_needs_more_than_10000_parts(
    monkeypatch: pytest.MonkeyPatch, store: Store, size_bytes: int
) -> None:
    uploader = Mock()
    monkeypatch.setattr("raftkv.backup.bucket_connection.from_url", Mock(return_value=uploader))
    bucket = Bucket("s3://backups")
    bucket.put("file", Mock(seek=Mock(return_value=size_bytes), tell=Mock(return_value=0)))
    part_bytes = uploader.put.call_args.kwargs["chunk_size"]
    assert size_bytes <= part_bytes * 10_000
    assert 5 << 20 <= part_bytes <= max(8 << 20, size_bytes // 9000)
