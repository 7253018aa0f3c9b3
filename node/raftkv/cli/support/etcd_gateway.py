"""Calls of etcd's JSON gateway, for the maintenance that the HTTP API has no route for."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Self

import msgspec

from raftkv.cli.support.session import Session
from raftkv.client import Client, ClientError, RequestFailedError, UnreachableError
from raftkv.client.model import JsonObject
from raftkv.client.protocol.origin import parse_endpoint
from raftkv.client.protocol.requests import Request
from raftkv.client.protocol.retries import InterruptedRequestError, NotSentError
from raftkv.client.protocol.wire import decode

if TYPE_CHECKING:
    from yarl import URL


_SLOW_CALL_SECONDS: Final = 3600.0
_UNKNOWN_OUTCOME: Final = "the node may still complete the request"
# etcd's clients match these texts, so the gateway cannot make them any clearer.
_EXPLANATIONS: Final = {
    "permission denied": "permission denied: this command needs an administrator's token",
    "request timed out": f"request timed out; {_UNKNOWN_OUTCOME}",
    "mvcc: database space exceeded": "the node's volume has too little free space",
    "mvcc: required revision has been compacted": "that history is already compacted",
    "mvcc: required revision is a future revision": "the store has not reached that revision",
}


class _Error(msgspec.Struct):
    message: str


@dataclass(frozen=True, slots=True)
class Gateway:
    """The gateway of one node."""

    session: Session
    client: Client
    endpoint: URL

    @classmethod
    async def find(cls, session: Session, client: Client, endpoints: Sequence[URL]) -> Self:
        """Choose the first node that reports its status.

        This finds a silent node or a wrong token within the usual timeout, before a slow call.
        """

        async def try_each() -> Self:
            errors = []
            for endpoint in endpoints:
                try:
                    await client.status(endpoint)
                except UnreachableError as error:
                    errors.append(error)
                else:
                    return cls(session, client, endpoint)
            raise errors[0]

        return await session.retrying(try_each)

    async def call[Shape](
        self, path: str, fields: JsonObject, shape: type[Shape], *, is_slow: bool = False
    ) -> Shape:
        """Send one request. If it ``is_slow``, the default of --timeout does not apply."""
        has_timeout = self.session.connect_seconds or not is_slow
        seconds = self.session.timeout_seconds if has_timeout else _SLOW_CALL_SECONDS
        origin = parse_endpoint(str(self.endpoint))
        request = Request("POST", f"/v3/{path}", body=msgspec.json.encode(fields))
        try:
            response = await self.client._transport.once(origin, request, seconds)  # noqa: SLF001
        except NotSentError as error:
            raise UnreachableError(f"cannot connect to {error}") from None
        except InterruptedRequestError as error:
            detail = f"{origin} did not respond: {error}; {_UNKNOWN_OUTCOME}"
            raise ClientError(detail, outcome="unknown") from None
        try:
            message = msgspec.json.decode(response.body, type=_Error).message
        except msgspec.DecodeError, UnicodeDecodeError:
            return decode(response, shape)
        message = message.removeprefix("etcdserver: ")
        raise RequestFailedError(_EXPLANATIONS.get(message, message), status=response.status)
