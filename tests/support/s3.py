"""A fixture that serves an S3 bucket on loopback."""

from collections.abc import Iterator
from urllib.request import Request, urlopen

import pytest
from moto.server import ThreadedMotoServer


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Yield the URL of an empty bucket. Dummy keys stop the library from looking for others."""
    s3 = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    s3.start()
    url = f"http://127.0.0.1:{s3.get_host_and_port()[1]}"
    monkeypatch.setenv("AWS_ENDPOINT_URL", url)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "testtest")
    monkeypatch.setenv("AWS_REGION", "us-east-1")
    try:
        # All moto servers of a process share their state.
        urlopen(Request(f"{url}/moto-api/reset", method="POST")).close()
        urlopen(Request(f"{url}/backups", method="PUT")).close()
        yield "s3://backups/shop/demo"
    finally:
        s3.stop()
