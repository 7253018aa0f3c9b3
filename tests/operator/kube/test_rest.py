"""REST operations and their error mapping."""

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from kubernetes.aio.client import Configuration

from raftkv_operator.kube.api_client import ApiClient
from raftkv_operator.kube.rest import Kube
from raftkv_operator.model import names
from raftkv_operator.model.errors import (
    ConflictError,
    ForbiddenError,
    GoneError,
    KubeError,
    NotFoundError,
    RejectedError,
)
from raftkv_operator.resources import CONFIG_MAP, POD_MONITOR, SERVICE
from tests.operator.kube.support import config_map
from tests.operator.world import World


async def test_apply_creates_and_then_updates_by_uid(world: World) -> None:
    created = await world.kube.apply(CONFIG_MAP, config_map())
    uid = created["metadata"]["uid"]
    again = await world.kube.apply(CONFIG_MAP, config_map(), live_uid=uid)
    assert again["metadata"]["uid"] == uid
    with pytest.raises(ConflictError):
        await world.kube.apply(CONFIG_MAP, config_map(), live_uid="another")
    with pytest.raises(ConflictError):
        await world.kube.apply(CONFIG_MAP, config_map("b"), live_uid="one that is gone")


async def test_merge_requires_a_matching_uid(world: World) -> None:
    created = await world.kube.apply(CONFIG_MAP, config_map())
    change = {"data": {"key": "b"}}
    with pytest.raises(ConflictError):
        await world.kube.merge(CONFIG_MAP, "default", "a", change, uid="another")
    uid = created["metadata"]["uid"]
    await world.kube.merge(CONFIG_MAP, "default", "a", change, uid=uid)
    changed = await world.kube.get(CONFIG_MAP, "default", "a")
    assert changed["data"] == {"key": "b"}


async def test_delete_requires_a_matching_uid_and_ignores_absence(world: World) -> None:
    created = await world.kube.apply(CONFIG_MAP, config_map())
    with pytest.raises(ConflictError):
        await world.kube.delete(CONFIG_MAP, "default", "a", uid="another")
    await world.kube.delete(CONFIG_MAP, "default", "a", uid=created["metadata"]["uid"])
    await world.kube.delete(CONFIG_MAP, "default", "a", uid=created["metadata"]["uid"])
    with pytest.raises(NotFoundError):
        await world.kube.get(CONFIG_MAP, "default", "a")


async def test_list_selects_and_completes_items(world: World) -> None:
    await world.kube.apply(CONFIG_MAP, config_map("a", mine="yes"))
    await world.kube.apply(CONFIG_MAP, config_map("b"))
    items, _ = await world.kube.list(CONFIG_MAP, "default", selector="mine=yes")
    assert [(item["kind"], item["metadata"]["name"]) for item in items] == [("ConfigMap", "a")]
    everywhere, _ = await world.kube.list(CONFIG_MAP, None)
    assert len(everywhere) == 2


async def test_long_list_is_read_in_pages_as_of_the_first(world: World) -> None:
    """A page is in memory as a whole, and each of its objects can have megabytes."""
    expected = [f"map-{number:02}" for number in range(25)]
    for name in expected:
        last = world.kubernetes.put("configmaps", config_map(name))
    verbs: list[str] = []

    def change_between_pages(verb: str) -> None:
        if verbs:
            world.kubernetes.put("configmaps", config_map(expected[0]))
        verbs.append(verb)

    world.kube.on_request = change_between_pages
    items, since = await world.kube.list(CONFIG_MAP, "default")
    assert [item["metadata"]["name"] for item in items] == expected
    assert (len(verbs), since) == (3, last["metadata"]["resourceVersion"])


async def test_watch_yields_changes_after_the_list(world: World) -> None:
    await world.kube.apply(CONFIG_MAP, config_map("a"))
    _, since = await world.kube.list(CONFIG_MAP, "default")
    await world.kube.apply(CONFIG_MAP, config_map("b"))
    world.kubernetes.remove("configmaps", "a")
    seen = []
    async for change in world.kube.watch(CONFIG_MAP, "default", since=since):
        seen.append((change["type"], change["object"]["metadata"]["name"]))
        if len(seen) == 2:
            break
    assert seen == [("ADDED", "b"), ("DELETED", "a")]


async def test_known_kinds(world: World) -> None:
    assert await world.kube.knows(SERVICE)
    assert await world.kube.knows(names.CLUSTER_KIND)
    assert not await world.kube.knows(POD_MONITOR)


async def answering(status: int, text: str) -> tuple[TestServer, Kube]:
    async def response(_request: web.Request) -> web.Response:
        return web.Response(status=status, text=text)

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", response)
    server = TestServer(app)
    await server.start_server()
    return server, Kube(ApiClient(Configuration(host=str(server.make_url("")).rstrip("/"))))


@pytest.mark.parametrize(
    ("status", "kind"),
    [
        (400, RejectedError),
        (401, ForbiddenError),
        (403, ForbiddenError),
        (404, NotFoundError),
        (409, ConflictError),
        (410, GoneError),
        (422, RejectedError),
        (429, KubeError),
        (503, KubeError),
    ],
)
async def test_error_keeps_the_api_server_message(status: int, kind: type[KubeError]) -> None:
    server, kube = await answering(status, '{"message": "because", "reason": "R"}')
    async with server, kube:
        with pytest.raises(kind) as caught:
            await kube.get(CONFIG_MAP, "default", "a")
    assert (str(caught.value), caught.value.code, caught.value.reason) == ("because", status, "R")


async def test_non_kubernetes_response_is_an_error() -> None:
    server, kube = await answering(502, "<html>bad gateway")
    async with server, kube:
        with pytest.raises(KubeError, match="bad gateway"):
            await kube.get(CONFIG_MAP, "default", "a")


async def test_watch_that_is_too_old_is_gone() -> None:
    line = '{"type": "ERROR", "object": {"code": 410, "message": "too old"}}\n'
    server, kube = await answering(200, line)
    async with server, kube:
        with pytest.raises(GoneError, match="too old"):
            async for _ in kube.watch(CONFIG_MAP, None, since="1"):
                pass


async def test_response_that_ends_inside_its_json_is_an_error() -> None:
    server, kube = await answering(200, '{"type": "ADDED", "obj')
    async with server, kube:
        with pytest.raises(KubeError, match="watching configmaps"):
            await anext(kube.watch(CONFIG_MAP, None, since="1"))
        with pytest.raises(KubeError, match="GET /api/v1/configmaps"):
            await kube.list(CONFIG_MAP, None)


async def test_unreachable_api_server_is_an_error() -> None:
    server, kube = await answering(200, "{}")
    await server.close()
    async with kube:
        with pytest.raises(KubeError):
            await kube.get(CONFIG_MAP, "default", "a")


async def test_every_request_is_counted_by_its_verb(world: World) -> None:
    verbs: list[str] = []
    world.kube.on_request = verbs.append
    created = await world.kube.apply(CONFIG_MAP, config_map())
    await world.kube.get(CONFIG_MAP, "default", "a")
    _, since = await world.kube.list(CONFIG_MAP, "default")
    watch = world.kube.watch(CONFIG_MAP, "default", since=since)
    await world.kube.delete(CONFIG_MAP, "default", "a", uid=created["metadata"]["uid"])
    assert (await anext(watch))["type"] == "DELETED"
    assert verbs == ["patch", "get", "get", "delete", "watch"]
