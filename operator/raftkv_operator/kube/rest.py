"""The Kubernetes API, spoken in plain JSON.

Owns the URLs and the translation of refusals into `model.errors`. Called by `observe`,
`execute`, `watch` and `lease`. Retries nothing: the next pass is the retry. Every call but a watch
is limited to 10 s, so that a view never grows old while somebody waits.
"""

import json
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any

import aiohttp

from raftkv_operator.kube.api_client import Access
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
from raftkv_operator.model.objects import JsonObject, Kind

CALL_TIMEOUT_SECONDS = 10.0
_CALLS_MAX = 100  # at the same time; others wait for their turn
# The API server ends a watch after this time; the client notices a dead connection a little later.
WATCH_SECONDS = 240
_WATCH_GRACE_SECONDS = 15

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

    def __init__(self, access: Access) -> None:
        self._server = access.server
        self._calls = access.open_session(connections_max=_CALLS_MAX)
        # Each watch holds a connection for as long as it lasts: never one that a call waits for.
        self._watches = access.open_session(connections_max=0)
        #: Called with the verb of each request: get, watch, create, update, patch or delete.
        self.on_request: Callable[[str], None] = lambda _verb: None

    async def __aenter__(self) -> "Kube":
        return self

    async def __aexit__(self, *_exc_info: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections."""
        await self._calls.close()
        await self._watches.close()

    # ---- reading --------------------------------------------------------------------------

    async def get(self, kind: Kind, namespace: str, name: str) -> JsonObject:
        """The object; raises NotFoundError when there is none."""
        return await self._call("GET", _path(kind, namespace, name))

    async def list(
        self, kind: Kind, namespace: str | None, *, selector: str = "", fields: str = ""
    ) -> tuple[list[JsonObject], str]:
        """All objects that match, and the resourceVersion to watch from.

        ``namespace`` None means all; ``selector`` is of labels. Items get the apiVersion and kind
        that lists leave out.
        """
        selectors = {"labelSelector": selector, "fieldSelector": fields}
        query = {name: value for name, value in selectors.items() if value}
        answer = await self._call("GET", _path(kind, namespace), query=query)
        stamp = {"apiVersion": kind.api_version, "kind": kind.name}
        items = [{**stamp, **item} for item in answer.get("items") or ()]
        return items, str(answer["metadata"]["resourceVersion"])

    async def watch(
        self, kind: Kind, namespace: str | None, *, since: str, selector: str = ""
    ) -> AsyncIterator[JsonObject]:
        """The changes after the resourceVersion ``since``, until the API server ends the watch.

        Raises:
            GoneError: ``since`` is too old; list again.
            KubeError: the connection broke.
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
            total=WATCH_SECONDS + _WATCH_GRACE_SECONDS, connect=CALL_TIMEOUT_SECONDS
        )
        try:
            self.on_request("watch")
            async with self._watches.get(
                f"{self._server}{_path(kind, namespace)}", params=query, timeout=timeout
            ) as response:
                await _raise_for_status(response)
                async for line in response.content:
                    change = json.loads(line)
                    if change["type"] == "ERROR":
                        raise _error_of(change["object"].get("code", 0), change["object"])
                    yield change
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise KubeError(f"watching {kind.plural}: {describe_error(error)}") from error

    async def knows(self, kind: Kind) -> bool:
        """Whether the API server serves this kind."""
        try:
            answer = await self._call("GET", _root(kind))
        except NotFoundError:
            return False
        return any(item["name"] == kind.plural for item in answer.get("resources") or ())

    async def has_group(self, group: str) -> bool:
        """Whether there is an API group of this name, be its server up or not."""
        try:
            await self._call("GET", f"/apis/{group}")
        except NotFoundError:
            return False
        return True

    async def signing_keys(self) -> JsonObject:
        """The public keys of ServiceAccount tokens, as a JWK set."""
        return await self._call("GET", "/openid/v1/jwks")

    async def is_taken(self, kind: Kind, namespace: str, name: str) -> bool:
        """Whether there is an object of this name, for who may create but not read it.

        Raises:
            KubeError: anything else speaks against a new one.
        """
        item = {
            "apiVersion": kind.api_version,
            "kind": kind.name,
            "metadata": {"name": name, "namespace": namespace},
        }
        try:
            await self._call("POST", _path(kind, namespace), query={"dryRun": "All"}, body=item)
        except ConflictError:
            return True
        return False

    # ---- writing --------------------------------------------------------------------------

    async def apply(
        self, kind: Kind, item: JsonObject, *, live_uid: str | None = None
    ) -> JsonObject:
        """Apply server-side as the operator's field manager.

        With ``live_uid`` the object must still be the one with this uid, and contested fields are
        taken over. Without, it is to be created: an object that somebody else made since it was
        looked for must not be taken over.

        Raises:
            ConflictError: the object is another, or somebody else's.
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

    async def create(self, kind: Kind, item: JsonObject) -> JsonObject:
        """Create; raises ConflictError when the name is taken."""
        query = {"fieldManager": names.FIELD_MANAGER}
        path = _path(kind, item["metadata"]["namespace"])
        return await self._call("POST", path, query=query, body=item)

    async def request_token(
        self, namespace: str, account: str, audience: str, *, seconds: int
    ) -> JsonObject:
        """A token of a ServiceAccount for ``audience``: ``token`` and ``expirationTimestamp``."""
        path = f"/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token"
        body = {
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "spec": {"audiences": [audience], "expirationSeconds": seconds},
        }
        answer = await self._call("POST", path, body=body)
        status: JsonObject = answer["status"]
        return status

    async def replace(self, kind: Kind, item: JsonObject, *, subresource: str = "") -> JsonObject:
        """Replace the object or its subresource.

        Raises:
            ConflictError: it changed since its resourceVersion.
        """
        metadata = item["metadata"]
        path = _path(kind, metadata["namespace"], metadata["name"], subresource)
        query = {"fieldManager": names.FIELD_MANAGER}
        return await self._call("PUT", path, query=query, body=item)

    async def merge(
        self, kind: Kind, namespace: str, name: str, change: JsonObject, *, uid: str
    ) -> JsonObject:
        """Merge ``change`` into the object, if it still is the one with this uid."""
        metadata = {**(change.get("metadata") or {}), "uid": uid}
        return await self._call(
            "PATCH",
            _path(kind, namespace, name),
            query={"fieldManager": names.FIELD_MANAGER},
            body={**change, "metadata": metadata},
            content_type="application/merge-patch+json",
        )

    async def delete(
        self,
        kind: Kind,
        namespace: str,
        name: str,
        *,
        uid: str,
        propagation: str = "Background",
        is_forced: bool = False,
    ) -> None:
        """Delete the object if it still is the one with this uid; absence is success.

        ``propagation`` Orphan leaves what it owns. ``is_forced`` does not wait for a machine to
        confirm that a pod ended.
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
        self.on_request(_VERBS[method])
        try:
            async with self._calls.request(
                method,
                f"{self._server}{path}",
                params=query,
                headers={"Content-Type": content_type},
                data=None if body is None else json.dumps(body),
                timeout=aiohttp.ClientTimeout(total=CALL_TIMEOUT_SECONDS),
            ) as response:
                await _raise_for_status(response)
                answer: JsonObject = await response.json(content_type=None)
                return answer
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            text = f"{method} {path}: {describe_error(error)}"
            raise KubeError(text) from error


def _root(kind: Kind) -> str:
    prefix = "/apis" if "/" in kind.api_version else "/api"
    return f"{prefix}/{kind.api_version}"


def _path(kind: Kind, namespace: str | None, name: str = "", subresource: str = "") -> str:
    parts = [_root(kind)]
    if namespace is not None:
        parts += ["namespaces", namespace]
    parts += [part for part in (kind.plural, name, subresource) if part]
    return "/".join(parts)


async def _raise_for_status(response: aiohttp.ClientResponse) -> None:
    if response.status < 400:
        return
    text = await response.text()
    try:
        answer: Any = json.loads(text)
    except ValueError:
        answer = None
    status = answer if isinstance(answer, dict) else {"message": text[:500]}
    raise _error_of(response.status, status)


def _error_of(code: int, status: JsonObject) -> KubeError:
    """The error for a Status object, with the API server's own sentence."""
    message = str(status.get("message") or f"HTTP status {code}")
    kind = _ERRORS.get(code, KubeError)
    causes = (status.get("details") or {}).get("causes") or ()
    if any(cause.get("field") == "metadata.uid" for cause in causes):
        kind = ConflictError  # a patch for an object that was made anew: "field is immutable"
    return kind(message, code=code, reason=str(status.get("reason", "")))
