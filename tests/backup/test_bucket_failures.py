"""What the log and the error say when an object store fails."""

import re
import subprocess
import sys
from datetime import timedelta
from io import BytesIO

import pytest

from raftkv.backup.bucket import Bucket
from raftkv.backup.bucket_errors import reason
from raftkv.backup.errors import BackupError, OutageError
from tests.support.certificates import Authority
from tests.support.dead_addresses import REFUSED
from tests.support.scripted_s3 import OPERATIONS, PART_BYTES, scripted_s3

URL = "s3://backups/shop"


@pytest.fixture
def s3(monkeypatch):
    monkeypatch.setattr("raftkv.backup.bucket._PART_BYTES", PART_BYTES)
    with scripted_s3(monkeypatch) as server:
        server.objects["backups/shop/file"] = b"content"
        yield server


@pytest.fixture
def no_retries(monkeypatch):
    monkeypatch.setattr("raftkv.backup.bucket_connection._RETRY_TIME_MAX", timedelta(0))


def failure_of_put(path="file"):
    with pytest.raises(OutageError) as failed:
        Bucket(URL).put(path, BytesIO())
    return str(failed.value)


@pytest.mark.parametrize("operation", OPERATIONS)
def test_the_first_failure_is_logged_before_any_retry(s3, caplog, operation):
    logged = []

    def fail_twice(*_request):
        logged.append(len(caplog.messages))
        return (503, None) if len(logged) <= 2 else None

    s3.fault = fail_twice
    OPERATIONS[operation](Bucket(URL, is_patient=True))
    assert logged[:3] == [0, 1, 1]
    (message,) = caplog.messages
    assert re.fullmatch(rf"Note: {URL}\S*: retrying after: .*503 Service Unavailable", message)


def test_a_transient_code_is_logged(s3, caplog):
    faults = [(400, "RequestTimeout")] * 2
    s3.fault = lambda *_: faults.pop() if faults else None
    Bucket(URL).list()
    assert caplog.messages == [f"Note: {URL}: retrying after: RequestTimeout: No."]


def test_a_refusal_is_not_logged_or_repeated(s3, caplog):
    s3.fault = lambda *_: (403, "AccessDenied")
    with pytest.raises(BackupError):
        Bucket(URL).list()
    assert (caplog.messages, len(s3.requests)) == ([], 1)


def test_a_failed_part_does_not_restart_the_upload(s3):
    faults = [(503, None)]
    s3.fault = lambda _, target: faults.pop() if faults and "partNumber=3" in target else None
    OPERATIONS["multipart"](Bucket(URL))
    assert sum("partNumber" in target for _, target, _ in s3.requests) == 4
    assert s3.objects["backups/shop/new"] == bytes(3 * PART_BYTES)


@pytest.mark.parametrize(("pause_seconds", "notes"), [(3600, 1), (0, 2)])
def test_a_flapping_store_does_not_flood_the_log(s3, caplog, monkeypatch, pause_seconds, notes):
    monkeypatch.setattr("raftkv.backup.bucket_connection._NOTE_PAUSE_SECONDS", pause_seconds)
    s3.fault = lambda *_: None if len(s3.requests) % 3 == 0 else (503, None)
    bucket = Bucket(URL)
    assert bucket.list() == bucket.list() == {"file": 7}
    assert len(caplog.messages) == notes


@pytest.mark.usefixtures("s3", "no_retries")
def test_the_error_is_the_same_for_each_attempt(monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", REFUSED.replace("//", "//user:secret@"))
    expected = f"{URL}: no response from {REFUSED}: Connection refused"
    assert failure_of_put("first") == failure_of_put("second") == expected


@pytest.mark.usefixtures("no_retries")
@pytest.mark.parametrize(
    ("options", "is_trusted", "cause"),
    [
        ({}, False, "is not trusted (UnknownIssuer); set AWS_CA_BUNDLE to a PEM file with its CA"),
        ({"days": -1}, True, "is invalid (Expired)"),
        ({"names": "DNS:other"}, True, "is invalid (NotValidForName)"),
    ],
)
def test_a_bad_certificate_is_explained(tmp_path, monkeypatch, options, is_trusted, cause):
    authority = Authority(tmp_path)
    with scripted_s3(monkeypatch, authority.issue("s3", **options)) as s3:
        if is_trusted:
            monkeypatch.setenv("AWS_CA_BUNDLE", str(authority.cert))
        assert failure_of_put() == f"{URL}: no response from {s3.url}: its certificate {cause}"


@pytest.mark.usefixtures("s3")
@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (None, "cannot be read: No such file or directory"),
        ("", "is not a PEM file of certificates"),
        ("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n", "is not a PEM file"),
    ],
)
def test_an_unusable_ca_bundle_is_named(tmp_path, monkeypatch, content, problem):
    file = tmp_path / "ca.pem"
    if content is not None:
        file.write_text(content)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(file))
    with pytest.raises(BackupError, match=f"AWS_CA_BUNDLE names {file}, which {problem}") as failed:
        Bucket(URL)
    assert not isinstance(failed.value, OutageError)


@pytest.mark.parametrize(
    ("details", "cause"),
    [
        (
            'ConnectError("dns error", Custom { error: "failed to lookup address information" })',
            "failed to lookup address information",
        ),
        ('ConnectError("tcp connect error", Custom { kind: TimedOut })', "timed out"),
        ("hyper::Error(\n    IncompleteMessage,\n)", "the connection was closed"),
        ("InvalidMessage(\n    InvalidContentType,\n)", "it does not use TLS; try http://"),
        ("Error(\n    Connect,\n    TunnelUnsuccessful,\n)", "TunnelUnsuccessful"),
    ],
)
def test_the_cause_of_a_failed_connection(details, cause):
    text = (
        "Generic S3 error: Error performing GET https://store/b?sig=secret in 1.2ms - "
        f"HTTP error: error sending request\n\nDebug source:\n{details}"
    )
    assert reason(text) == f"no response from https://store: {cause}"


@pytest.mark.long
@pytest.mark.process
def test_a_command_logs_to_standard_error(s3):
    s3.fault = lambda *_: (503, "SlowDown") if len(s3.requests) == 1 else None
    command = [sys.executable, "-m", "raftkv", "backups", URL, "-o", "json"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert (done.stdout, done.stderr) == ("[]\n", f"Note: {URL}: retrying after: SlowDown: No.\n")
