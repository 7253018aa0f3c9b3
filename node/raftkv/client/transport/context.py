"""What a client's transports share: its settings, and all that it knows about the cluster."""

import os
import ssl
from random import Random

from raftkv import __version__
from raftkv.client.protocol.endpoints import Endpoints
from raftkv.client.protocol.grants import Grants
from raftkv.client.protocol.origin import Origin
from raftkv.client.protocol.responses import Response
from raftkv.client.protocol.slots import Slots
from raftkv.client.runtime.threads import native_lock
from raftkv.client.tls import TlsFiles, ssl_context
from raftkv.client.transport.identity import Identity, ReloadedFile, TokenFile
from raftkv.client.transport.isolation import Guard
from raftkv.client.transport.sockets import Resolver


class Context:
    """A `SyncClient` uses one from its callers' threads, and from its background thread."""

    def __init__(
        self,
        origins: tuple[Origin, ...],
        *,
        timeout_seconds: float,
        token: TokenFile | str | None,
        tls: ssl.SSLContext | TlsFiles | bool | None,
        cluster_id: str | None,
        fail_fast: bool,
        identity: Identity | None,
        is_from_environment: bool,
    ) -> None:
        self.origins = origins
        self.timeout_seconds = timeout_seconds
        self.fail_fast = fail_fast
        #: Whether `fail_fast` ends with the first response, which shows that an address is right.
        self.fails_fast_until_reached = False
        self.endpoints = Endpoints(origins, Random())  # noqa: S311 - only for jitter
        self.slots = Slots(os.urandom)
        self.resolver = Resolver()
        self.guard = Guard(origins, is_from_environment=is_from_environment)
        self.grants = Grants()
        #: For read-your-writes: the epoch of the latest response, and its highest revision seen.
        self.position = ("", 0)
        self._lock = native_lock()
        self._tls = tls
        self._identity = identity
        self._headers = {"User-Agent": f"raftkv-client/{__version__}"}
        if token is None and identity is not None:
            token = identity.token_file
        self.token_file = token if isinstance(token, TokenFile) else None
        #: The files to reload. The mounted CA is needed with a given token too.
        self.files: list[ReloadedFile] = [] if identity is None else [identity.ca_file]
        if isinstance(token, TokenFile):
            self.files.append(token)
        elif token is not None:
            self._headers["Authorization"] = f"Bearer {token}"
        if cluster_id is not None:
            self._headers["X-RaftKV-Cluster"] = cluster_id

    def headers(self, token: str | None) -> dict[str, str]:
        """Return the headers of every request, with the ``token`` from `token_file`, if any."""
        if token is None:
            return self._headers
        return self._headers | {"Authorization": f"Bearer {token}"}

    def accepted(self, token: str | None) -> None:
        """Note that a node has accepted ``token`` from `token_file`."""
        if self.token_file is not None:
            self.token_file.accepted = token

    def tls(self) -> ssl.SSLContext:
        """Return the TLS context. It is created on first use, because loading the CAs is slow."""
        if isinstance(given := self._tls, TlsFiles):
            return given.context()
        # gevent and truststore replace the class `ssl.SSLContext`, so it cannot be used for this.
        if not (given is None or isinstance(given, bool)):
            return given
        context = unverified_tls() if given is False else ssl_context()
        with self._lock:
            if self._tls is given:  # otherwise another thread was faster
                if given is None and self._identity is not None:
                    self._identity.trust(context)
                self._tls = context
        return self.tls()

    def saw(self, response: Response) -> None:
        """Advance `position`. A new cluster may have a lower revision than its predecessor."""
        epoch, revision = response.epoch, response.revision
        if revision > self.position[1] or epoch != self.position[0]:
            with self._lock:
                known, highest = self.position
                is_new = epoch and known and epoch != known
                self.position = (epoch or known, revision if is_new else max(highest, revision))


def unverified_tls() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
