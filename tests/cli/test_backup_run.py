"""`raftkv backup run`, `backups` and `restore` of a URL: in folders and on an S3 server."""

import base64
import errno
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from io import BytesIO
from pathlib import Path
from random import Random
from socket import socket
from threading import Thread
from typing import Any, cast

import pytest
from click.testing import CliRunner, Result
from moto.core import DEFAULT_ACCOUNT_ID
from moto.s3.models import s3_backends
from moto.server import DomainDispatcherApplication

from raftkv.backup.bucket import Bucket
from raftkv.backup.repository import Repository
from raftkv.cli.main import main
from raftkv.kv.archive import Revision, Segment, read_segments
from raftkv.node.status import State
from raftkv.times import parse_time
from tests.cli.support import record_response
from tests.client.support import write_token_file
from tests.server.http.fake_driver import FakeDriver
from tests.support.dead_addresses import REFUSED
from tests.support.embedded import EmbeddedNode, embedded_node
from tests.support.http_relay import Fault, in_turn
from tests.support.ports import free_port
from tests.support.s3 import bucket

__all__ = ["bucket"]

pytestmark = pytest.mark.long

KEYS = 1500
NEW_NODE = ("--id", "r1", "--peer-url", "127.0.0.1:1", "--client-url", "http://127.0.0.1:2")


def raftkv(*arguments: str) -> Result:
    return CliRunner().invoke(main, arguments, catch_exceptions=False)


@pytest.fixture(scope="module")
def filled_node(tmp_path_factory):
    """Yield a node with `KEYS` keys, which no test changes.

    Its cluster ID has a slash, which paths must escape. Only a restore can choose such an ID.
    """
    directory, peer_port = tmp_path_factory.mktemp("node"), free_port()
    with embedded_node(max_txn_ops=KEYS) as source:
        puts = [{"op": "put", "key": f"key {n}", "value": "value" * 20} for n in range(KEYS)]
        source.json("POST", "/v1/txn", {"compare": [], "success": puts})
        (directory / "backup").write_bytes(source.call("GET", "/v1/backup")[1])
    made = raftkv(
        *("restore", str(directory / "backup"), "--data", str(directory / "n1"), "--id", "n1"),
        *("--peer-url", f"127.0.0.1:{peer_port}", "--client-url", REFUSED, "--cluster-id", "c/1"),
    )
    assert made.exit_code == 0, made.stderr
    with EmbeddedNode(directory, peer_port=peer_port, peers=None) as running:
        running.wait_ready()
        yield running


@pytest.fixture(autouse=True)
def node(filled_node, monkeypatch):
    filled_node.relay.faults = in_turn()
    monkeypatch.setenv("RAFTKV_ENDPOINTS", filled_node.url)
    return filled_node


def run(to: str | Path, *arguments: str) -> dict[str, object]:
    done = raftkv("backup", "run", "--to", str(to), *arguments)
    assert done.exit_code == 0, done.stderr
    (line,) = done.stdout.splitlines()
    result = json.loads(line)
    assert isinstance(result, dict)
    return result


def names(folder: Path) -> list[str]:
    return sorted(str(each.relative_to(folder)) for each in folder.rglob("*") if each.is_file())


def test_a_backup_counts_once_it_was_restored(tmp_path: Path, node) -> None:
    store, report, scratch = tmp_path / "store", tmp_path / "report", tmp_path / "scratch"
    scratch.mkdir()
    backup = record_response(node)
    result = run(store, "--report", str(report), "--scratch", str(scratch))
    assert (result["keys"], result["revision"], result["cluster_id"]) == (
        KEYS,
        node.revision,
        "c/1",
    )
    assert json.loads(report.read_text()) == result
    assert list(scratch.iterdir()) == []
    file = Path(str(result["url"]))
    assert file.read_bytes() == backup
    manifest = json.loads(file.with_suffix(".json").read_text())
    assert manifest["size_bytes"] == len(backup)
    assert file.parent == store / "c%2F1"

    (listed,) = json.loads(raftkv("backups", str(store), "-o", "json").stdout)
    assert (listed["verified"], listed["url"]) == (True, result["url"])
    made = restore(store, tmp_path / "new")
    assert f"{KEYS} keys at revision" in made.stdout
    assert f"from {file}" in made.stdout


def test_other_spellings_of_the_destination(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in [name for name in os.environ if name.startswith("AZURE_")]:
        monkeypatch.delenv(name)  # with an account, the library would connect to Azure
    assert run(tmp_path / "store" / "", "--keep", "3")["removed"] == []
    assert run(f"file://{tmp_path}/store")["keys"] == KEYS
    assert len(raftkv("backups", f"file://{tmp_path}/store").stdout.splitlines()) == 2
    refused = raftkv("backup", "s3://bucket/folder")
    assert refused.exit_code == 2
    assert "raftkv backup run --to URL" in refused.stderr
    for url in ("ftp://host/x", "s3://", "az://container/x"):
        refused = raftkv("backup", "run", "--to", url)
        assert refused.exit_code == 1
        assert refused.stderr.startswith(f"Error: {url}: ")
        assert len(refused.stderr.splitlines()) == 1


class Killed(BaseException):
    """Simulates SIGKILL."""


STEPS = ("put_backup", "open", "put_manifest", "remove_unverified", "prune")


@pytest.mark.parametrize("step", STEPS)
def test_a_job_that_is_killed_leaves_the_last_good_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    first = run(tmp_path)

    def killed(*_arguments: object) -> None:
        raise Killed

    with monkeypatch.context() as patch:
        patch.setattr(Repository, step, killed)
        with pytest.raises(Killed):
            raftkv("backup", "run", "--to", str(tmp_path), "--keep", "1")
    store = Repository(str(tmp_path))
    # Two backups with the same time and revision have no order.
    assert first["url"] in {store.url_of(each.path) for each in store.scan()[0] if each.is_verified}
    # The next run removes the leftovers.
    last = run(tmp_path, "--keep", "1")
    assert {str(tmp_path / name) for name in names(tmp_path)} == {
        str(last["url"]),
        str(last["url"]).replace(".backup", ".json"),
    }


def test_a_copy_that_cannot_be_restored_is_not_counted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    good = run(tmp_path / "store")
    put = Repository.put_backup

    def damaging(store: Repository, *arguments: Any) -> str:
        path = put(store, *arguments)
        file = tmp_path / "store" / path
        content = bytearray(file.read_bytes())
        content[70_000] ^= 1
        file.write_bytes(content)
        return path

    monkeypatch.setattr(Repository, "put_backup", damaging)
    report = tmp_path / "report"
    failed = raftkv(
        *("backup", "run", "--to", str(tmp_path / "store"), "--keep", "1"),
        *("--report", str(report)),
    )
    assert failed.exit_code == 1
    assert "test restore" in failed.stderr
    assert len(names(tmp_path / "store")) == 2, "the bad copy is deleted"
    assert "hash does not match" in json.loads(report.read_text())["error"]
    assert str(good["url"]) in restore(tmp_path / "store", tmp_path / "new").stdout


@pytest.mark.parametrize("step", ["download", "count_keys"])
def test_too_little_scratch_space_leaves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    def full(*_arguments: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(f"raftkv.backup.verify.{step}", full)
    failed = raftkv("backup", "run", "--to", str(tmp_path / "store"), "--scratch", str(tmp_path))
    assert failed.exit_code == 1
    assert "No space left on device" in failed.stderr
    assert names(tmp_path) == []


@pytest.mark.parametrize(
    ("fault", "message"),
    [(Fault(after_bytes=70_000), "interrupted"), (Fault(flipped_byte=70_000), "damaged")],
    ids=["interrupted", "damaged"],
)
def test_a_download_that_fails_leaves_nothing(tmp_path, node, fault, message):
    node.relay.faults = in_turn(fault)
    failed = raftkv("backup", "run", "--to", str(tmp_path))
    assert failed.exit_code == 1
    assert message in failed.stderr
    assert names(tmp_path) == []


@pytest.fixture
def guarded_node(tmp_path, monkeypatch):
    """Yield a node that forbids a backup with the token in the environment."""
    tokens = write_token_file(tmp_path / "tokens", secret="write app/")
    with embedded_node(auth_token_file=tokens) as running:
        running.headers["Authorization"] = "Bearer secret"
        monkeypatch.setenv("RAFTKV_ENDPOINTS", running.url)
        monkeypatch.setenv("RAFTKV_TOKEN", "secret")
        yield running


def test_a_backup_that_is_forbidden_reports_the_reason(tmp_path, guarded_node):
    status, problem = guarded_node.call("GET", "/v1/backup")
    failed = raftkv("backup", "run", "--to", str(tmp_path / "store"))
    assert (status, failed.exit_code) == (403, 1)
    assert json.loads(problem)["detail"] in failed.stderr


def test_retention_orders_by_revision_and_ignores_foreign_files(tmp_path: Path) -> None:
    folder = tmp_path / "c%2F1"
    folder.mkdir()
    for name in (
        "20200101T000000Z-r1-aa.backup",
        "20200101T000000Z-r1-aa.json",
        "20200102T000000Z-r2-aa.backup",  # never verified
        "20990101T000000Z-r3-aa.backup",  # the clock was wrong
        "20990101T000000Z-r3-aa.json",
        "20200103T000000Z-r4-aa.backup",
        "20200103T000000Z-r4-aa.json",
        "notes.txt",
        "../other.backup",
    ):
        (folder / name).touch()
    result = run(tmp_path, "--keep", "2")
    removed = [Path(url).name for url in cast("list[str]", result["removed"])]
    assert removed == [
        "20200101T000000Z-r1-aa.backup",
        "20200102T000000Z-r2-aa.backup",
        "20990101T000000Z-r3-aa.backup",
    ]
    new = Path(str(result["url"]))
    assert {each.name for each in folder.iterdir()} == {
        *("20200103T000000Z-r4-aa.backup", "20200103T000000Z-r4-aa.json", "notes.txt"),
        *(new.name, new.with_suffix(".json").name),
    }


def test_only_one_cluster_is_restored(tmp_path: Path) -> None:
    assert "no verified backup" in restore(tmp_path, tmp_path / "new").stderr
    assert "there is no folder" in raftkv("backups", str(tmp_path / "no")).stderr
    run(tmp_path / "shop" / "a")
    run(tmp_path / "shop" / "b")
    refused = restore(tmp_path, tmp_path / "new")
    assert refused.exit_code == 1
    assert f"{tmp_path}/shop/a/" in refused.stderr
    assert f"{tmp_path}/shop/b/" in refused.stderr
    assert not (tmp_path / "new").exists()


def restore(source: str | Path, data: Path) -> Result:
    return raftkv("restore", str(source), "--data", str(data), *NEW_NODE)


def test_a_bucket(bucket: str, tmp_path: Path) -> None:
    first = run(bucket)
    second = run(bucket, "--keep", "1")
    assert second["removed"] == [first["url"]]
    assert str(second["url"]).startswith(f"{bucket}/c%252F1/"), "the id has a slash"
    (line,) = raftkv("backups", "s3://backups").stdout.splitlines()
    assert line.split("\t")[6:] == [second["url"], "no"]
    assert f"{KEYS} keys" in restore(bucket, tmp_path / "newest").stdout
    assert f"{KEYS} keys" in restore(str(second["url"]), tmp_path / "one").stdout
    missing = raftkv("backup", "run", "--to", "s3://nowhere/demo")
    assert missing.stderr == (
        "Error: s3://nowhere/demo: NoSuchBucket: The specified bucket does not exist\n"
    )


@contextmanager
def refusing(status: int, code: str, message: str) -> Iterator[tuple[str, list[str]]]:
    """Serve a store that rejects every request. Yield its URL and the requests that it gets."""
    text = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode()
    requests: list[str] = []

    class Store(BaseHTTPRequestHandler):
        def refuse(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length") or 0))
            requests.append(f"{self.requestline} {self.headers.get('Authorization')}")
            self.send_response(status)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text)

        do_GET = do_PUT = do_POST = do_DELETE = refuse  # noqa: N815 - the library's names

        def log_message(self, *_arguments: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Store)
    Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    try:
        yield f"http://127.0.0.1:{server.server_port}", requests
    finally:
        server.shutdown()
        server.server_close()


@pytest.mark.parametrize(
    ("status", "code", "message"),
    [
        (507, "XMinioStorageFull", "Storage backend has reached its minimum free threshold"),
        (403, "SignatureDoesNotMatch", "The request signature does not match"),
    ],
)
def test_a_store_that_refuses_is_quoted(  # noqa: PLR0917 - pytest passes them by name
    bucket: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    status: int,
    code: str,
    message: str,
) -> None:
    """The last good backup stays."""
    good = run(bucket)
    monkeypatch.setattr("raftkv.backup.bucket_connection._RETRY_TIME_MAX", timedelta(seconds=1))
    report = tmp_path / "report"
    with refusing(status, code, message) as (url, _), monkeypatch.context() as patch:
        patch.setenv("AWS_ENDPOINT_URL", url)
        failed = raftkv("backup", "run", "--to", bucket, "--keep", "1", "--report", str(report))
    assert failed.exit_code == 1
    assert failed.stderr == f"Error: {bucket}: {code}: {message}\n"
    assert json.loads(report.read_text()) == {"error": f"{bucket}: {code}: {message}"}
    assert f"from {good['url']}" in restore(bucket, tmp_path / "new").stdout


def test_a_store_that_is_unreachable_is_named(bucket: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The message omits durations, so that it is the same each time."""
    monkeypatch.setattr(
        "raftkv.backup.bucket_connection._RETRY_TIME_MAX", timedelta(milliseconds=100)
    )
    with socket() as nobody:
        nobody.bind(("127.0.0.1", 0))  # and does not listen
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{nobody.getsockname()[1]}")
        failed = raftkv("backups", bucket)
    assert "Connection refused" in failed.stderr
    assert "retries" not in failed.stderr
    assert "retry_timeout" not in failed.stderr


def test_azure_is_configured_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "shop")
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", base64.b64encode(b"secret").decode())
    with refusing(403, "AuthenticationFailed", "No.\nRequestId:1\nTime:2") as (url, requests):
        monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", f"{url}/shop")
        failed = raftkv("backups", "az://backups/raftkv")
    assert failed.stderr == "Error: az://backups/raftkv: AuthenticationFailed: No.\n"
    expected = "GET /shop/backups?restype=container&comp=list&prefix=raftkv%2F HTTP/1.1 SharedKey"
    assert requests[0].startswith(f"{expected} shop:")


def test_google_is_configured_from_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with refusing(403, "AccessDenied", "No.") as (url, requests):
        account = {"private_key": "", "private_key_id": "", "client_email": "b@shop"}
        file = tmp_path / "key.json"
        file.write_text(json.dumps({**account, "disable_oauth": True, "gcs_base_url": url}))
        monkeypatch.setenv("GOOGLE_SERVICE_ACCOUNT", str(file))
        failed = raftkv("backups", "gs://backups/raftkv")
    assert failed.stderr == "Error: gs://backups/raftkv: AccessDenied: No.\n"
    assert requests[0].startswith("GET /backups?list-type=2&prefix=raftkv%2F HTTP/1.1")


def test_retention_deletes_the_segments_that_only_old_backups_need(
    bucket: str, tmp_path: Path, node
) -> None:
    at = node.revision
    for url in (bucket, str(tmp_path / "store")):
        run(url)  # at the revision of all backups here
        store = Repository(url)
        long_ago, later = parse_time("2020-01-01T00:00:00Z"), parse_time("2099-01-01T00:00:00Z")
        for after, last, until_ms, is_late in (
            (at - 9, at - 1, later, False),
            (at - 1, at, long_ago, True),
            (at, at, later, False),
            (at, at + 1, later, True),
        ):
            revisions = (Revision(last, until_ms, ((b"\xff", b""), (b"k", None))),)
            store.put_segment(Segment("c/1", after, last, revisions), until_ms, is_late=is_late)
        store.put_segment(Segment("other", 1, 2, ()), long_ago, is_late=False)
        assert len(store.scan()[1]) == 5
        run(url, "--keep", "1")
        segments = sorted(store.scan()[1], key=lambda each: each.last)
        assert [(each.after, each.last, each.until_ms, each.is_late) for each in segments] == [
            (1, 2, long_ago, False),
            (at, at, later, False),
            (at, at + 1, later, True),
        ]
        (segment,) = read_segments(BytesIO(store.read(segments[-1].path)))
        assert segment.revisions[0].changes == ((b"\xff", b""), (b"k", None))


def test_a_damaged_segment_fails_a_restore_and_leaves_nothing(
    tmp_path: Path, node, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, data = tmp_path / "store", tmp_path / "new"
    with monkeypatch.context() as patch:
        patch.setattr("raftkv.backup.verify.now_ms", lambda: parse_time("2024-12-31T00:00:00Z"))
        run(store)
    archive = Repository(str(store))
    now_ms = parse_time("2025-01-01T00:00:00Z")
    for number in range(3):
        after = node.revision + number
        revision = Revision(after + 1, now_ms + number, ((b"new %d" % number, b""),))
        segment = Segment("c/1", after, after + 1, (revision,))
        archive.put_segment(segment, now_ms + number, is_late=False)
    _, damaged, missing = sorted(store.rglob("*.changes"))
    content = damaged.read_bytes()
    damaged.write_bytes(content[:-1])
    refused = restore(store, data)
    assert refused.exit_code == 1
    assert "damaged: its checksum does not match" in refused.stderr
    assert "before it is 2025-01-01T00:00:00.000Z" in refused.stderr
    damaged.write_bytes(content.replace(b"RKC\x01", b"RKC\x02"))
    assert "a newer version of raftkv wrote this archive" in restore(store, data).stderr
    damaged.unlink()
    refused = restore(store, data)
    assert "has a gap: the last restorable time before it is 2025" in refused.stderr
    assert not data.exists()
    made = raftkv(
        *("restore", str(store), "--data", str(data), *NEW_NODE),
        *("--before", "2025-01-01 01:00+01:00"),
    )
    assert f"{KEYS + 1} keys" in made.stdout
    assert missing.exists()


def test_a_time_needs_a_zone(tmp_path: Path) -> None:
    run(tmp_path)
    for text, why in {
        "2026-12-18 03:17": "2026-12-18T03:17:00Z for UTC, or 2026-12-18T03:17:00",
        "yesterday": "is not a time such as 2026-12-18T03:17:00Z",
    }.items():
        refused = raftkv(
            "restore", str(tmp_path), "--data", str(tmp_path / "new"), *NEW_NODE, "--before", text
        )
        assert refused.exit_code == 2
        assert why in refused.stderr
    old = raftkv(
        *("restore", str(tmp_path), "--data", str(tmp_path / "new"), *NEW_NODE),
        *("--before", "2020-01-01T00:00:00Z"),
    )
    assert "the oldest verified backup is from 20" in old.stderr


@pytest.mark.parametrize("command", ["backup follow --to", "restore run --from"])
def test_a_node_that_has_just_started_is_not_mistaken_for_an_empty_one(
    driver: FakeDriver, tmp_path: Path, command: str
) -> None:
    driver.change(cluster_id=None, state=State.JOINING)
    done = CliRunner().invoke(main, [*command.split(), str(tmp_path)])
    assert done.exit_code == 1
    assert done.stderr == "Error: the node has only just started: try again\n"


def test_files_are_private(tmp_path: Path, node) -> None:
    at = node.revision
    previous = os.umask(0)
    try:
        run(tmp_path / "store")
        Repository(str(tmp_path / "store")).put_segment(Segment("c/1", at, at, ()), 0)
        (tmp_path / "file.part").touch()  # left by an earlier release
        assert raftkv("backup", str(tmp_path / "file")).exit_code == 0
        assert raftkv("backup", str(tmp_path)).exit_code == 0
    finally:
        os.umask(previous)
    assert [(tmp_path / name).stat().st_mode & 0o777 for name in names(tmp_path)] == [0o600] * 5


def test_what_backup_wrote_to_a_directory_is_listed_and_restored(tmp_path: Path, node) -> None:
    file = json.loads(raftkv("backup", str(tmp_path), "-o", "json").stdout)["file"]
    (listed,) = json.loads(raftkv("backups", str(tmp_path), "-o", "json").stdout)
    assert (listed["url"], listed["cluster_id"], listed["revision"]) == (file, "c/1", node.revision)
    assert f"from {file}" in restore(tmp_path, tmp_path / "new").stdout


@pytest.mark.parametrize("offset", [10, 70_000, -1])
def test_a_damaged_backup_is_named_with_the_previous_one(tmp_path: Path, offset: int) -> None:
    run(tmp_path / "store")
    run(tmp_path / "store")
    good, newest = sorted((tmp_path / "store").rglob("*.backup"))
    content = bytearray(newest.read_bytes())
    content[offset] ^= 1
    newest.write_bytes(content)
    refused = restore(tmp_path / "store", tmp_path / "new")
    assert refused.exit_code == 1
    assert str(newest) in refused.stderr
    assert str(good) in refused.stderr
    assert restore(good, tmp_path / "new").exit_code == 0


def test_retention_by_age_keeps_the_whole_period_restorable(tmp_path: Path) -> None:
    folder = tmp_path / "c%2F1"
    folder.mkdir()
    for revision, days in enumerate((40, 20, 9, 5, 1)):
        at = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(time.time() - days * 86_400))
        for suffix in ("backup", "json"):
            (folder / f"{at}-r{revision}-aa.{suffix}").touch()

    def removed(*arguments: str) -> list[str]:
        return re.findall(r"Z-r(\d+)-", str(run(tmp_path, *arguments)["removed"]))

    assert removed("--keep-for", "7d", "--keep", "5") == ["0"]
    assert removed("--keep-for", "7d", "--keep", "1") == ["1"]
    assert removed("--keep-for", "1e308") == []
    assert removed("--keep-for", "2d") == ["2"]
    result = run(tmp_path)
    age_ms = parse_time(str(result["restorable_until"])) - parse_time(
        str(result["restorable_from"])
    )
    assert age_ms // 86_400_000 == 5


def test_leftovers_are_removed_and_foreign_files_are_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, scratch = tmp_path / "store", tmp_path / "scratch"
    ours = [
        store / "c%2F1" / "20200101T000000Z-r1-aa.backup.part",
        store / "c%2F1" / "20200101T000000Z-r1-aa.backup#1",
        store / "c%2F1" / "20200101T000000Z-r1-aa.backup",
        scratch / "raftkv-backup-killed" / "backup",
    ]
    kept = [
        store / "c%2F1" / "20200101T000000Z-r2-aa.backup",  # the newest unverified one
        store / "c%2F1" / "20209999T000000Z-r3-aa.backup",
        store / "lost+found" / "raftkv-20200101T000000Z-r1-c.backup",
        store / "unreadable" / "notes.part",
        scratch / "raftkv-backup-of-mine" / "notes",
    ]
    for file in ours + kept:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    scandir = os.scandir

    def deny(path):  # modes do not stop root
        if str(path).endswith("unreadable"):
            raise PermissionError(13, "Permission denied", path)
        return scandir(path)

    monkeypatch.setattr(os, "scandir", deny)
    monkeypatch.delattr(os, "link")
    run(store, "--scratch", str(scratch), "--keep", "1")
    assert [file for file in ours + kept if file.exists()] == kept
    assert restore(store, tmp_path / "new").exit_code == 0


def add_objects(names: list[str]) -> None:
    """Bypass HTTP, where such names would be normalized."""
    backend = s3_backends[DEFAULT_ACCOUNT_ID]["aws"]
    for name in names:
        backend.put_object("backups", f"shop/demo/{name}", b"")


def test_a_foreign_object_that_prevents_listing_is_named(bucket: str, tmp_path: Path) -> None:
    run(bucket)
    add_objects(["to\tday"])
    refused = restore(bucket, tmp_path / "new")
    assert refused.exit_code == 1
    assert re.search(r"rename or delete the object .*shop/demo/to\s+day", refused.stderr)


@pytest.mark.parametrize(
    "foreign",
    [
        ["logs//today", "logs/a\tb", "zoo/../x", "", "c%2F1/"],
        ["/today", "./today", "../today", "\ttoday"],
        ["logs//today", "c%2F1//today", "c%2F1/./today"],
    ],
)
def test_foreign_objects_with_odd_names_are_ignored(
    bucket: str, tmp_path: Path, foreign: list[str]
) -> None:
    run(bucket)
    add_objects(foreign)
    assert len(cast("list[str]", run(bucket, "--keep", "1")["removed"])) == 1
    assert restore(bucket, tmp_path / "new").exit_code == 0


@pytest.mark.parametrize("quirk", ["no conditional PUT", "no bulk delete", "checksum required"])
def test_stores_that_differ_from_plain_s3(
    bucket: str, monkeypatch: pytest.MonkeyPatch, quirk: str
) -> None:
    serve = DomainDispatcherApplication.__call__

    def picky(application, environ, start_response):
        is_put = environ["REQUEST_METHOD"] == "PUT"
        message = {
            "no conditional PUT": is_put and "HTTP_IF_NONE_MATCH" in environ and "Not implemented",
            "no bulk delete": environ["QUERY_STRING"].startswith("delete") and "Not implemented",
            "checksum required": is_put
            and "HTTP_X_AMZ_CHECKSUM_SHA256" not in environ
            and "Content-MD5 OR x-amz-checksum- HTTP header is required",
        }[quirk]
        if not message:
            return serve(application, environ, start_response)
        environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
        start_response("400 Bad Request", [])
        return [f"<Error><Code>Refused</Code><Message>{message}</Message></Error>".encode()]

    monkeypatch.setattr(DomainDispatcherApplication, "__call__", picky)
    first = run(bucket)
    assert run(bucket, "--keep", "1")["removed"] == [first["url"]]


def test_a_claim_is_found_at_its_mount_point(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.backup.repository._CLAIM_MOUNT", tmp_path / "mount")
    assert "only in a pod" in raftkv("backups", "pvc://claim/kv").stderr
    run(tmp_path / "mount" / "kv")
    (listed,) = json.loads(raftkv("backups", "pvc://claim/kv", "-o", "json").stdout)
    assert listed["url"].startswith("pvc://claim/kv/")
    assert restore(listed["url"], tmp_path / "new").exit_code == 0


def test_a_backup_waits_for_its_grant(tmp_path, guarded_node, monkeypatch):
    requests = guarded_node.relay.requests

    def grant_after_three_denials(_request):
        if len(requests) == 4:
            write_token_file(tmp_path / "tokens", secret="admin")

    guarded_node.put("app/k", b"v")
    guarded_node.relay.faults = grant_after_three_denials
    monkeypatch.setattr("raftkv.cli.data.access_wait._ACCESS_RETRY_SECONDS", 0.05)
    monkeypatch.setenv("RAFTKV_ACCESS_WAIT", "1m")
    assert run(tmp_path / "store")["keys"] == 1
    assert len(requests) >= 4


def test_a_put_whose_response_was_lost_is_repeated(
    bucket: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    serve, stored = DomainDispatcherApplication.__call__, set()

    def flaky(application, environ, start_response):
        if environ["REQUEST_METHOD"] != "PUT" or environ["PATH_INFO"] in stored:
            return serve(application, environ, start_response)
        stored.add(environ["PATH_INFO"])
        list(serve(application, environ, lambda *_: None))
        start_response("503 Service Unavailable", [])
        return [b""]

    monkeypatch.setattr(DomainDispatcherApplication, "__call__", flaky)
    assert run(bucket)["keys"] == KEYS
    assert len(stored) == 2


@pytest.mark.parametrize("is_refused", [False, True])
def test_a_multipart_upload_to_a_locked_bucket(
    bucket: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_refused: bool
) -> None:
    """In its own process, to check that a failed upload does not abort the interpreter."""
    serve, file = DomainDispatcherApplication.__call__, tmp_path / "large"
    file.write_bytes(Random(1).randbytes(20 << 20))

    def locked(application, environ, start_response):
        has_checksum = "HTTP_X_AMZ_CHECKSUM_SHA256" in environ
        is_second = "partNumber=2" in environ["QUERY_STRING"]
        if environ["REQUEST_METHOD"] != "PUT" or (has_checksum and not (is_refused and is_second)):
            return serve(application, environ, start_response)
        environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))
        start_response("400 Bad Request", [])
        message = "Full" if has_checksum else "Content-MD5 is required"
        return [f"<Error><Code>Refused</Code><Message>{message}</Message></Error>".encode()]

    monkeypatch.setattr(DomainDispatcherApplication, "__call__", locked)
    script = f"from {Bucket.__module__} import Bucket\n"
    script += f"Bucket({bucket!r}).put('f', open({str(file)!r}, 'rb'))"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, check=False)
    assert done.returncode == is_refused, done.stderr
    if is_refused:
        assert done.stderr.endswith(b"Refused: Full\n")
    else:
        assert Repository(bucket).read("f") == file.read_bytes()
