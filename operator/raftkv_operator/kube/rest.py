"""REST operations on Kubernetes objects, with HTTP errors mapped to `model/errors.py`.

Nothing is retried here; the next reconcile pass is the retry.
"""

import json
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Any

import aiohttp

from raftkv_operator.kube.api_client import ApiClient
from raftkv_operator.model import names
from raftkv_operator.model.errors import (
    ConflictError,
    ForbiddenError,
    GoneError,
    KubeError,
    NotFoundError,
    RejectedError,
    describe_error,
)
from raftkv_operator.model.objects import JsonObject, ResourceKind

# The API server ends a request after 60 s. Unreachable webhooks and large lists take much of that,
# and a client that gives up earlier would fail on every retry.
CALL_TIMEOUT_SECONDS = 65.0
CONNECT_TIMEOUT_SECONDS = 10.0
# Behind a proxy, a response that was cut may end normally in the middle of its JSON.
_BROKEN = (aiohttp.ClientError, OSError, json.JSONDecodeError, UnicodeDecodeError)
_CALL_TIMEOUT = aiohttp.ClientTimeout(total=CALL_TIMEOUT_SECONDS, connect=CONNECT_TIMEOUT_SECONDS)
# The API server ends a watch after this time. The client times out a little later.
WATCH_SECONDS = 240
_WATCH_GRACE_SECONDS = 15
_SCAN_PAGE_ITEMS = 50
# Anyone can give a ConfigMap the labels that the operator selects, and its JSON can have 6 MiB.
_LIST_PAGE_ITEMS = 10

# Matches "exceeded quota: q, requested: count/x=1, used: count/x=2, limited: count/x=2"
_QUOTA_USED_UP = re.compile(r"exceeded quota: .*, used: (\S+), limited: \1$")

_VERBS = {"GET": "get", "POST": "create", "PUT": "update", "PATCH": "patch", "DELETE": "delete"}
_ERRORS: dict[int, type[KubeError]] = {
    400: RejectedError,
    401: ForbiddenError,
    403: ForbiddenError,
    404: NotFoundError,
    409: ConflictError,
    410: GoneError,
    422: RejectedError,
}


class Kube:
    """Connections to one API server. Use as an async context manager, or call `close`."""

    def __init__(self, access: ApiClient) -> None:
        self._server = access.server
        self._session = access.open_session()
        #: Called with the verb of each request: get, watch, create, update, patch or delete.
        self.on_request: Callable[[str], None] = lambda _verb: None

    async def __aenter__(self) -> Kube:
        return self

    async def __aexit__(self, *_exc_info: object) -> None:
        await self.close()

    async def close(self) -> None:
        await self._session.close()

    # ---- reading --------------------------------------------------------------------------

    async def get(self, kind: ResourceKind, namespace: str | None, name: str) -> JsonObject:
        return await self._call("GET", _path(kind, namespace, name))

    async def list(
        self,
        kind: ResourceKind,
        namespace: str | None,
        *,
        selector: str = "",
        fields: str = "",
        trim: Callable[[JsonObject], JsonObject] = lambda item: item,
    ) -> tuple[list[JsonObject], str]:
        """Return the matching objects and the resourceVersion to watch from.

        A ``namespace`` of None means all. The apiVersion and kind, which lists omit, are added.
        ``trim`` returns the part of an object to keep, and runs before the next page is read.
        """
        selectors = {"labelSelector": selector, "fieldSelector": fields}
        query = {name: value for name, value in selectors.items() if value}
        stamp = {"apiVersion": kind.api_version, "kind": kind.name}
        items, since = [], ""
        async for page in self._pages(_path(kind, namespace), query, _LIST_PAGE_ITEMS):
            items += [trim({**stamp, **item}) for item in page.pop("items", None) or ()]
            since = since or str(page["metadata"]["resourceVersion"])
        return items, since

    async def scan(
        self, kind: ResourceKind, namespace: str | None = None, *, selector: str = ""
    ) -> AsyncIterator[JsonObject]:
        """Yield the matching objects, reading one page at a time."""
        query = {"labelSelector": selector}
        async for page in self._pages(_path(kind, namespace), query, _SCAN_PAGE_ITEMS):
            for item in page.get("items") or ():
                yield item

    async def _pages(
        self, path: str, selectors: Mapping[str, str], items_max: int
    ) -> AsyncIterator[JsonObject]:
        query = {**selectors, "limit": str(items_max)}
        while True:
            page = await self._call("GET", path, query=query)
            yield page
            if not page["metadata"].get("continue"):
                return
            query["continue"] = page["metadata"]["continue"]

    async def watch(
        self, kind: ResourceKind, namespace: str | None, *, since: str, selector: str = ""
    ) -> AsyncIterator[JsonObject]:
        """Yield changes after the resourceVersion ``since`` until the server ends the watch.

        Raises GoneError if ``since`` is too old, and KubeError if the connection fails.
        """
        query = {
            "watch": "true",
            "allowWatchBookmarks": "true",
            "resourceVersion": since,
            "timeoutSeconds": str(WATCH_SECONDS),
        }
        if selector:
            query["labelSelector"] = selector
        timeout = aiohttp.ClientTimeout(
            total=WATCH_SECONDS + _WATCH_GRACE_SECONDS, connect=CONNECT_TIMEOUT_SECONDS
        )
        try:
            self.on_request("watch")
            async with self._session.get(
                f"{self._server}{_path(kind, namespace)}", params=query, timeout=timeout
            ) as response:
                await _raise_for_status(response)
                async for line in _lines(response.content):
                    change = json.loads(line)
                    if change["type"] == "ERROR":
                        raise _error_of(change["object"].get("code", 0), change["object"])
                    yield change
        except _BROKEN as error:
            raise KubeError(f"watching {kind.plural}: {describe_error(error)}") from error

    async def knows(self, kind: ResourceKind) -> bool:
        """Return whether the API server serves this kind."""
        try:
            result = await self._call("GET", _root(kind))
        except NotFoundError:
            return False
        return any(item["name"] == kind.plural for item in result.get("resources") or ())

    async def has_group(self, group: str) -> bool:
        """Return whether the API group is registered, even if its server is down."""
        try:
            await self._call("GET", f"/apis/{group}")
        except NotFoundError:
            return False
        return True

    async def signing_keys(self) -> JsonObject:
        """Return the public keys for ServiceAccount tokens as a JWK set."""
        return await self._call("GET", "/openid/v1/jwks")

    async def is_taken(self, kind: ResourceKind, item: JsonObject) -> bool:
        """Check whether an object exists with a dry-run create, which needs no read permission.

        Raises KubeError if the create is rejected for any other reason.
        """
        path = _path(kind, item["metadata"]["namespace"])
        try:
            await self._call("POST", path, query={"dryRun": "All"}, body=item)
        except ConflictError:
            return True
        return False

    async def check_recreation(self, kind: ResourceKind, item: JsonObject) -> None:
        """Raise KubeError unless ``item`` could be created once its namesake is deleted."""
        try:
            await self.is_taken(kind, item)
        except ForbiddenError as error:
            # Quotas are checked last, and the deletion frees one that is exactly used up.
            if not _QUOTA_USED_UP.search(str(error)):
                raise

    # ---- writing --------------------------------------------------------------------------

    async def apply(
        self, kind: ResourceKind, item: JsonObject, *, live_uid: str | None = None
    ) -> JsonObject:
        """Apply server-side as the operator's field manager.

        With ``live_uid``, the object must still have that UID, and conflicting fields are forced.
        Without it, the object is new, and one created concurrently by another manager must not be
        taken over. Raises ConflictError in both cases.
        """
        metadata = item["metadata"]
        body = item
        if live_uid is not None:
            body = {**item, "metadata": {**metadata, "uid": live_uid}}
        return await self._call(
            "PATCH",
            _path(kind, metadata["namespace"], metadata["name"]),
            query={
                "fieldManager": names.FIELD_MANAGER,
                "force": "false" if live_uid is None else "true",
            },
            body=body,
            content_type="application/apply-patch+yaml",
        )

    async def create(self, kind: ResourceKind, item: JsonObject) -> JsonObject:
        """Create an object. Raise ConflictError if the name exists."""
        query = {"fieldManager": names.FIELD_MANAGER}
        path = _path(kind, item["metadata"]["namespace"])
        return await self._call("POST", path, query=query, body=item)

    async def request_token(
        self, namespace: str, account: str, audience: str, *, seconds: int
    ) -> JsonObject:
        """Request a ServiceAccount token. Return its ``token`` and ``expirationTimestamp``."""
        path = f"/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token"
        body = {
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "spec": {"audiences": [audience], "expirationSeconds": seconds},
        }
        result = await self._call("POST", path, body=body)
        status: JsonObject = result["status"]
        return status

    async def replace(
        self, kind: ResourceKind, item: JsonObject, *, subresource: str = ""
    ) -> JsonObject:
        """Replace an object or subresource. Raise ConflictError if it has changed."""
        metadata = item["metadata"]
        path = _path(kind, metadata["namespace"], metadata["name"], subresource)
        query = {"fieldManager": names.FIELD_MANAGER}
        return await self._call("PUT", path, query=query, body=item)

    async def merge(
        self, kind: ResourceKind, namespace: str, name: str, change: JsonObject, *, uid: str
    ) -> None:
        """Merge-patch an object if its UID still matches."""
        metadata = {**(change.get("metadata") or {}), "uid": uid}
        async with self._request(
            "PATCH",
            _path(kind, namespace, name),
            query={"fieldManager": names.FIELD_MANAGER},
            body={**change, "metadata": metadata},
            content_type="application/merge-patch+json",
        ) as response:
            # Many large ConfigMaps may be patched concurrently, so the result is discarded.
            while await response.content.readany():
                pass

    async def delete(
        self,
        kind: ResourceKind,
        namespace: str,
        name: str,
        *,
        uid: str,
        propagation: str = "Background",
        is_forced: bool = False,
    ) -> None:
        """Delete an object if its UID still matches. A missing object is not an error.

        ``is_forced`` skips the grace period and the kubelet's confirmation.
        """
        body: JsonObject = {
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "preconditions": {"uid": uid},
            "propagationPolicy": propagation,
        }
        if is_forced:
            body["gracePeriodSeconds"] = 0
        try:
            await self._call("DELETE", _path(kind, namespace, name), body=body)
        except NotFoundError:
            return

    # ---- transport ------------------------------------------------------------------------

    async def _call(
        self,
        method: str,
        path: str,
        *,
        query: Mapping[str, str] | None = None,
        body: JsonObject | None = None,
        content_type: str = "application/json",
    ) -> JsonObject:
        async with self._request(
            method, path, query=query, body=body, content_type=content_type
        ) as response:
            result: JsonObject = await response.json(content_type=None)
            return result

    @asynccontextmanager
    async def _request(
        self,
        method: str,
        path: str,
        *,
        query: Mapping[str, str] | None,
        body: JsonObject | None,
        content_type: str,
    ) -> AsyncGenerator[aiohttp.ClientResponse]:
        """Yield a successful response. A failure to read it raises KubeError too."""
        self.on_request(_VERBS[method])
        try:
            async with self._session.request(
                method,
                f"{self._server}{path}",
                params=query,
                headers={"Content-Type": content_type},
                data=None if body is None else json.dumps(body),
                timeout=_CALL_TIMEOUT,
            ) as response:
                await _raise_for_status(response)
                yield response
        except _BROKEN as error:
            text = f"{method} {path}: {describe_error(error)}"
            raise KubeError(text) from error


def _root(kind: ResourceKind) -> str:
    prefix = "/apis" if "/" in kind.api_version else "/api"
    return f"{prefix}/{kind.api_version}"


def _path(kind: ResourceKind, namespace: str | None, name: str = "", subresource: str = "") -> str:
    parts = [_root(kind)]
    if namespace is not None:
        parts += ["namespaces", namespace]
    parts += [part for part in (kind.plural, name, subresource) if part]
    return "/".join(parts)


async def _lines(content: aiohttp.StreamReader) -> AsyncIterator[bytes]:
    """Yield lines of any length, unlike aiohttp. The API server limits the size of an object."""
    parts: list[bytes] = []
    async for data in content.iter_any():
        *ends, rest = data.split(b"\n")
        for end in ends:
            line, parts = b"".join([*parts, end]), []
            yield line
        parts.append(rest)
    if any(parts):
        yield b"".join(parts)


async def _raise_for_status(response: aiohttp.ClientResponse) -> None:
    if response.status < 400:
        return
    text = await response.text()
    try:
        result: Any = json.loads(text)
    except ValueError:
        result = None
    status = result if isinstance(result, dict) else {"message": text[:500]}
    raise _error_of(response.status, status)


def _error_of(code: int, status: JsonObject) -> KubeError:
    """Convert a Status object to an exception with the API server's message."""
    message = str(status.get("message") or f"HTTP status {code}")
    kind = _ERRORS.get(code, KubeError)
    if message.startswith("failed to create typed patch object"):
        kind = RejectedError  # server-side apply reports a misspelled field with status 500
    causes = (status.get("details") or {}).get("causes") or ()
    if any(cause.get("field") == "metadata.uid" for cause in causes):
        kind = ConflictError  # patching a recreated object fails with "field is immutable"
    return kind(message, code=code, reason=str(status.get("reason", "")))
