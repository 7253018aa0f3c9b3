"""Asks S3 for a bucket's region.

S3 names it in a header of its refusal, which the object store library does not expose. The same
header is in the response to an unsigned HEAD of the bucket, which needs no permission.
"""

import asyncio
import os
import re
import ssl
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final
from urllib.parse import parse_qs, urlsplit
from urllib.request import getproxies, proxy_bypass

import aiohttp
import obstore
from obstore.store import S3Store

_TIMEOUT_SECONDS: Final = 10.0
# The region becomes part of a host name.
_REGION: Final = re.compile(r"[\w-]{1,63}", re.ASCII)


def locate(config: Mapping[str, Any]) -> tuple[str, str]:
    """Return the URL of a store's bucket, and the region that its requests are signed for.

    The library reveals both only in a presigned URL. With dummy keys, that takes no request.
    """
    offline: Any = {**config, "access_key_id": "-", "secret_access_key": "-"}
    signed = obstore.sign(S3Store(config=offline), "HEAD", "", timedelta(seconds=1))
    url, _, query = signed.partition("?")
    _key, _date, region, *_ = parse_qs(query)["X-Amz-Credential"][0].split("/")
    return url.rstrip("/"), region


def ask_region(url: str, ca: bytes | None) -> str | None:
    """Return the region of the bucket at ``url``, or None if the store does not name it."""
    # In its own thread, because the caller's may have an event loop.
    with suppress(aiohttp.ClientError, OSError, ValueError), ThreadPoolExecutor(1) as pool:
        region = pool.submit(asyncio.run, _head(url, ca)).result()
        return region if _REGION.fullmatch(region) else None
    return None


def settings_for(region: str, configured_region: str) -> dict[str, str]:
    """Return the library's settings for a bucket in ``region``."""
    if "AWS_ENDPOINT_URL_STS" in os.environ:
        return {"region": region}
    # A private network may reach only its own region's token service.
    return {"region": region, "endpoint_url_sts": f"https://sts.{configured_region}.amazonaws.com"}


async def _head(url: str, ca: bytes | None) -> str:
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the library accepts older CAs too
    if ca is not None:
        context.load_verify_locations(cadata=ca.decode("ascii", errors="ignore"))
    # aiohttp's `trust_env` has the same rules, but would also send a password from ~/.netrc.
    parts = urlsplit(url)
    proxy = None if proxy_bypass(parts.hostname or "") else getproxies().get(parts.scheme)
    async with (
        aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(_TIMEOUT_SECONDS)) as session,
        session.head(url, allow_redirects=False, proxy=proxy, ssl=context) as response,
    ):
        return response.headers.get("x-amz-bucket-region", "")
