"""Sends requests to an object store: its settings, retries and region."""

import logging
import math
import os
import re
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final

from obstore.store import ObjectStore, S3Store, from_url

from raftkv.backup.bucket_errors import (
    LIBRARY_ERRORS,
    has_transient_code,
    is_retried_by_library,
    reason,
    suggests_wrong_region,
)
from raftkv.backup.bucket_region import ask_region, locate, settings_for
from raftkv.backup.errors import BackupError, OutageError

_Connect = Callable[..., ObjectStore]

_LOG: Final = logging.getLogger(__name__)

_RETRY_TIME_MAX: Final = timedelta(seconds=60)
_BACKOFF_MIN: Final = timedelta(seconds=0.1)
_BACKOFF_MAX: Final = timedelta(seconds=3)
# The library also counts retries. Its default of ten is used up in seconds by refused connections.
_PATIENT_RETRIES: Final = {
    "max_retries": 10_000,
    "backoff": {"init_backoff": _BACKOFF_MIN, "max_backoff": _BACKOFF_MAX, "base": 2},
}
_SILENCE_MAX: Final = timedelta(seconds=30)
# Only silence should end a transfer, but the library always limits its total time too.
_REQUEST_TIME_MAX: Final = timedelta(days=1)
_NOTE_PAUSE_SECONDS: Final = 60.0

_NEEDS_CHECKSUM: Final = re.compile(r"Content-MD5|x-amz-checksum", re.IGNORECASE)
_UNUSABLE_CA: Final = re.compile(
    r"root_certificate|builder error.*certificate", re.IGNORECASE | re.DOTALL
)

# By name, for the buckets that are not in the configured region. A restore opens several folders.
_REGION_SETTINGS: Final[dict[str, dict[str, str]]] = {}


class Connection:
    """Calls the library, adds the retries that it lacks, and converts its errors.

    The library retries silently. So a request is first sent without retries, to log its failure.
    """

    def __init__(self, url: str, *, is_patient: bool) -> None:
        self._url = url
        self._is_patient = is_patient
        self._config: dict[str, Any] = {}
        self._stores: dict[tuple[bool, bool], ObjectStore] = {}
        self._is_failing = False
        self._silent_until = -math.inf
        ca_file = os.environ.get("AWS_CA_BUNDLE")
        about_ca = f"{url}: AWS_CA_BUNDLE names {ca_file}, which"
        try:
            self._ca = Path(ca_file).read_bytes() if ca_file else None
        except OSError as error:
            raise BackupError(f"{about_ca} cannot be read: {error.strerror}") from None
        try:
            store = self._store()
        except LIBRARY_ERRORS as error:
            if ca_file and _UNUSABLE_CA.search(str(error)):
                raise BackupError(f"{about_ca} is not a PEM file of certificates") from None
            raise BackupError(f"{url}: {reason(str(error))}") from None
        self._s3_bucket = store.config["bucket"] if isinstance(store, S3Store) else None
        if self._s3_bucket is not None:
            self._configure(disable_bulk_delete=True, **_REGION_SETTINGS.get(self._s3_bucket, {}))

    def become_patient(self) -> None:
        if not self._is_patient:
            self._is_patient = True
            self._stores = {}

    def check(self, path: str) -> None:
        """Log an outage, before an upload that is too large to be tried without retries."""
        try:
            self._store().head(path)
        except LIBRARY_ERRORS as error:
            if is_retried_by_library(error) and not suggests_wrong_region(error):
                self._note(self._url, error)

    def call[Result](
        self,
        request: Callable[[ObjectStore], Result],
        *,
        url: str | None = None,
        is_upload: bool = False,
        has_parts: bool = False,
    ) -> Result:
        """Run ``request``. Errors name ``url``, which defaults to the bucket's."""
        url = url or self._url
        deadline, backoff = math.inf, _BACKOFF_MIN
        retries = has_parts or self._is_failing
        while True:
            connect = partial(self._store, is_upload=is_upload, retries=retries)
            try:
                result = self._send(request, connect)
            except LIBRARY_ERRORS as error:
                message = f"{url}: {reason(str(error))}"
                is_stalled = isinstance(error, TimeoutError)
                is_retried = is_retried_by_library(error)
                if not (is_stalled or is_retried or has_transient_code(error)):
                    raise BackupError(message) from None
                # Count from the first failure, because a large upload may already have taken long.
                deadline = min(deadline, time.monotonic() + _RETRY_TIME_MAX.total_seconds())
                if is_stalled or (is_retried and retries) or time.monotonic() >= deadline:
                    raise OutageError(message) from None
                self._note(url, error)
                if is_retried:
                    deadline = math.inf  # the library takes over, with its own limit
            else:
                self._is_failing = False
                return result
            retries = True
            time.sleep(backoff.total_seconds())  # noqa: TID251 - never on an event loop
            backoff = min(2 * backoff, _BACKOFF_MAX)

    def _send[Result](self, request: Callable[[ObjectStore], Result], connect: _Connect) -> Result:
        try:
            return self._send_to_region(request, connect)
        except LIBRARY_ERRORS as error:
            # Object Lock requires a checksum, but some other stores reject the header.
            if self._s3_bucket is None or not _NEEDS_CHECKSUM.search(str(error)):
                raise
        self._configure(checksum_algorithm="SHA256")
        return request(connect())

    def _send_to_region[Result](
        self, request: Callable[[ObjectStore], Result], connect: _Connect
    ) -> Result:
        """Send a request. If S3 refuses its region, repeat it once in the region that S3 names."""
        store = connect()
        try:
            return request(store)
        except LIBRARY_ERRORS as refusal:
            if not isinstance(store, S3Store) or not suggests_wrong_region(refusal):
                raise
            url, configured = locate(store.config)
            region = ask_region(url, self._ca)
            if region is None or region == configured:
                raise
            settings = settings_for(region, configured)
            try:
                result = request(connect(**settings))
            except LIBRARY_ERRORS as error:
                if suggests_wrong_region(error):
                    raise refusal from None
                self._adopt(settings, configured)
                raise
        self._adopt(settings, configured)
        return result

    def _adopt(self, settings: dict[str, str], configured: str) -> None:
        assert self._s3_bucket is not None
        if _REGION_SETTINGS.get(self._s3_bucket) != settings:
            region = settings["region"]
            _LOG.warning(
                "Note: %s: using the bucket's region %s, not %s", self._url, region, configured
            )
        _REGION_SETTINGS[self._s3_bucket] = settings
        self._configure(**settings)

    def _note(self, url: str, error: Exception) -> None:
        if not self._is_failing and time.monotonic() >= self._silent_until:
            self._silent_until = time.monotonic() + _NOTE_PAUSE_SECONDS
            _LOG.warning("Note: %s: retrying after: %s", url, reason(str(error)))
        self._is_failing = True

    def _configure(self, **settings: object) -> None:
        self._config |= settings
        self._stores = {}

    def _store(
        self, *, is_upload: bool = False, retries: bool = False, **trial: str
    ) -> ObjectStore:
        """Return a cached store, or a new one if there are ``trial`` settings."""
        stores = {} if trial else self._stores  # read once, because another thread may replace it
        if (store := stores.get((is_upload, retries))) is not None:
            return store
        options: Any = {"timeout": _REQUEST_TIME_MAX}
        options["allow_http"] = True  # AWS_ENDPOINT_URL may say http://
        if not is_upload:  # the timeout would also run while the request is being sent
            options["read_timeout"] = _SILENCE_MAX
        if self._ca is not None:
            options["root_certificate"] = self._ca
        retry: Any = {"retry_timeout": _RETRY_TIME_MAX}
        if not retries:
            retry["max_retries"] = 0
        elif self._is_patient:
            retry |= _PATIENT_RETRIES
        config: dict[str, Any] = {**self._config, **trial}
        store = from_url(self._url, client_options=options, retry_config=retry, **config)
        return stores.setdefault((is_upload, retries), store)
