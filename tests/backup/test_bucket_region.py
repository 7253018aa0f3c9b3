"""A bucket that is in another region than the environment says."""

from io import BytesIO

import pytest

from raftkv.backup.bucket import Bucket
from raftkv.backup.bucket_region import locate, settings_for
from raftkv.backup.errors import BackupError, NoBackupError, OutageError
from raftkv.backup.source import find_latest, open_source
from tests.support.certificates import Authority
from tests.support.dead_addresses import REFUSED
from tests.support.scripted_s3 import OPERATIONS, PART_BYTES, REGION, scripted_s3

URL = "s3://backups/shop"
WRONG = "eu-central-1"
REFUSALS = [
    (301, "PermanentRedirect"),
    (400, "AuthorizationHeaderMalformed"),
    (400, "IllegalLocationConstraintException"),
]


@pytest.fixture(autouse=True)
def _isolated(monkeypatch):
    monkeypatch.setattr("raftkv.backup.bucket_connection._REGION_SETTINGS", {})
    monkeypatch.setattr("raftkv.backup.bucket._PART_BYTES", PART_BYTES)
    for name in ("http_proxy", "https_proxy", "all_proxy", "no_proxy", "aws_endpoint_url_sts"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)


@pytest.fixture
def s3(monkeypatch):
    with scripted_s3(monkeypatch) as server:
        monkeypatch.setenv("AWS_REGION", WRONG)
        monkeypatch.setenv("AWS_DEFAULT_REGION", WRONG)
        server.objects["backups/shop/file"] = b"content"
        yield server


def unsigned(s3):
    return [(method, target) for method, target, region in s3.requests if region is None]


@pytest.mark.parametrize("refusal", REFUSALS, ids=lambda each: each[1])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_each_operation_finds_the_region(s3, monkeypatch, caplog, operation, refusal):
    s3.wrong_region, before = refusal, dict(s3.objects)
    with monkeypatch.context() as patch:
        patch.setenv("AWS_REGION", REGION)
        expected = OPERATIONS[operation](Bucket(URL)), s3.objects
    assert unsigned(s3) == []
    s3.objects = before
    assert (OPERATIONS[operation](Bucket(URL)), s3.objects) == expected
    assert unsigned(s3) == [("HEAD", "/backups")]
    assert "retrying" not in caplog.text


def test_each_bucket_is_asked_once(s3, caplog):
    s3.regions["other"] = "ap-south-1"
    for url in (URL, "s3://other/shop", "s3://backups", "s3://other"):
        Bucket(url).list()
    assert [region for *_, region in s3.requests] == [
        *(WRONG, None, REGION, WRONG, None, "ap-south-1", REGION, "ap-south-1")
    ]
    assert len(caplog.messages) == 2
    assert caplog.messages[0] == f"Note: {URL}: using the bucket's region {REGION}, not {WRONG}"


def test_concurrent_requests_all_find_the_region(s3):
    s3.objects = {f"backups/shop/{number}": b"" for number in range(20)}
    Bucket(URL).delete([str(number) for number in range(20)])
    assert s3.objects == {}


@pytest.mark.parametrize("refusal", [(403, "AccessDenied"), (400, "InvalidBucketName")])
def test_other_refusals_cost_no_request(s3, monkeypatch, refusal):
    monkeypatch.setenv("AWS_REGION", REGION)
    s3.fault = lambda *_: refusal
    with pytest.raises(BackupError, match=refusal[1]):
        Bucket(URL).list()
    assert len(s3.requests) == 1


def test_a_refusal_in_the_right_region_is_reported(s3):
    s3.fault = lambda *_: (403, "AccessDenied")
    with pytest.raises(BackupError, match="AccessDenied"):
        Bucket(URL).list()


@pytest.mark.parametrize(
    ("headers", "regions"),
    [
        ({}, []),
        ({"Location": "/elsewhere"}, []),
        ({"x-amz-bucket-region": WRONG}, []),
        ({"x-amz-bucket-region": "not.a/region"}, []),
        ({"x-amz-bucket-region": "us-west-2"}, ["us-west-2"]),
    ],
)
def test_the_original_error_stays_without_a_usable_region(s3, caplog, headers, regions):
    s3.unsigned = (301, headers)
    s3.wrong_region = (400, "AuthorizationHeaderMalformed")
    for _ in range(2):
        with pytest.raises(BackupError, match=f"^{URL}: AuthorizationHeaderMalformed: No.$"):
            Bucket(URL).put("new", BytesIO())
    assert [region for *_, region in s3.requests] == [WRONG, None, *regions] * 2
    assert caplog.messages == []


@pytest.mark.parametrize("refusal", REFUSALS, ids=lambda each: each[1])
@pytest.mark.parametrize("call", [open_source, find_latest, lambda url: Bucket(url).exists("file")])
def test_an_unknown_region_does_not_look_like_an_empty_bucket(s3, call, refusal):
    s3.unsigned, s3.wrong_region = (403, {}), refusal
    with pytest.raises(BackupError) as failed:
        call(URL)
    assert not isinstance(failed.value, NoBackupError)


def test_an_unexplained_redirect_is_an_outage(s3):
    """A running archiver waits for its end."""
    s3.unsigned = (503, {})
    with pytest.raises(OutageError, match="incorrectly configured region"):
        Bucket(URL).list()


def test_the_ca_bundle_is_used(tmp_path, monkeypatch):
    authority = Authority(tmp_path, is_old=True)
    with scripted_s3(monkeypatch, authority.issue("s3")):
        monkeypatch.setenv("AWS_REGION", WRONG)
        monkeypatch.setenv("AWS_CA_BUNDLE", str(authority.cert))
        assert Bucket(URL).list() == {}


@pytest.mark.parametrize("variable", ["HTTP_PROXY", "http_proxy"])
def test_the_proxy_is_used(s3, monkeypatch, variable):
    monkeypatch.setenv("AWS_ENDPOINT_URL", REFUSED)
    monkeypatch.setenv(variable, s3.url)
    assert Bucket(URL).list() == {"file": 7}


def test_an_excluded_proxy_is_not_used(s3, monkeypatch):
    monkeypatch.setenv("HTTP_PROXY", REFUSED)
    monkeypatch.setenv("NO_PROXY", "localhost, 127.0.0.1")
    assert Bucket(URL).list() == {"file": 7}


@pytest.mark.parametrize("has_proxy", [False, True])
def test_no_password_of_netrc_is_sent(s3, tmp_path, monkeypatch, has_proxy):
    (tmp_path / "netrc").write_text("default login ann password secret")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    if has_proxy:
        monkeypatch.setenv("HTTP_PROXY", s3.url)
    assert Bucket(URL).list() == {"file": 7}
    assert s3.credentials == {"AWS4-HMAC-SHA256"}


@pytest.mark.parametrize(
    ("config", "url"),
    [
        ({}, f"https://s3.{WRONG}.amazonaws.com/b"),
        ({"virtual_hosted_style_request": True}, f"https://b.s3.{WRONG}.amazonaws.com"),
        ({"endpoint": "https://store:9000/s3/"}, "https://store:9000/s3/b"),
    ],
)
def test_the_address_follows_from_the_configuration(monkeypatch, config, url):
    monkeypatch.delenv("AWS_ENDPOINT_URL", raising=False)
    monkeypatch.setenv("AWS_REGION", WRONG)
    assert locate({"bucket": "b", **config}) == (url, WRONG)


def test_credentials_still_come_from_the_configured_region(monkeypatch):
    sts = f"https://sts.{WRONG}.amazonaws.com"
    assert settings_for(REGION, WRONG) == {"region": REGION, "endpoint_url_sts": sts}
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", REFUSED)
    assert settings_for(REGION, WRONG) == {"region": REGION}
