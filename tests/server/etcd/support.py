"""Calls that the tests of several etcd services make: gateway, users and watches."""

import base64
import json

from raftkv.server.etcd import rpc_pb2 as rpc
from raftkv.server.etcd.rpc_pb2 import (
    WatchCancelRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


async def post(served, path: str, body: object, **headers: str):
    return await served.ask("POST", f"/v3/{path}", body=json.dumps(body).encode(), headers=headers)


async def auth(client, method: str, request, **metadata: str):
    return await client.call(f"Auth/{method}", request, **metadata)


async def add_user(client, name: str, password: str = "", *roles: str) -> None:
    options = rpc.UserAddOptions(no_password=not password)
    await auth(
        client, "UserAdd", rpc.AuthUserAddRequest(name=name, password=password, options=options)
    )
    for role in roles:
        await auth(client, "UserGrantRole", rpc.AuthUserGrantRoleRequest(user=name, role=role))


async def log_in(client, name: str, password: str) -> str:
    request = rpc.AuthenticateRequest(name=name, password=password)
    return (await auth(client, "Authenticate", request)).token


async def enable(client) -> str:
    """Enable authentication, and return root's token."""
    await add_user(client, "root", "secret", "root")
    await auth(client, "AuthEnable", rpc.AuthEnableRequest())
    return await log_in(client, "root", "secret")


class Watching:
    """A watch stream."""

    def __init__(self, client, **metadata):
        self.stream = client.open("/etcdserverpb.Watch/Watch", WatchResponse, **metadata)

    def ask(self, **create) -> None:
        self.stream.send(WatchRequest(create_request=WatchCreateRequest(**create)))

    async def create(self, **create) -> WatchResponse:
        self.ask(**create)
        response = await self.next()
        assert response.created
        return response

    def cancel(self, number: int) -> None:
        self.stream.send(WatchRequest(cancel_request=WatchCancelRequest(watch_id=number)))

    def ask_progress(self) -> None:
        self.stream.send(WatchRequest(progress_request=WatchProgressRequest()))

    async def next(self) -> WatchResponse:
        return await self.stream.next()

    async def events(self, count: int) -> list[tuple[int, int, bytes, int]]:
        """Return the next events as (watch ID, type, key, revision)."""
        found = []
        while len(found) < count:
            response = await self.next()
            assert response.events
            assert response.header.revision >= response.events[-1].kv.mod_revision
            found += [
                (response.watch_id, e.type, e.kv.key, e.kv.mod_revision) for e in response.events
            ]
        assert len(found) == count
        return found
