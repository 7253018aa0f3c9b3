"""Lets the response to a write wait for memory without its values, which the history still has."""

from collections.abc import Sequence

from raftkv.node.events import Consistency, Get, ReadResult
from raftkv.server.api.service import Service
from raftkv.server.auth.access import NODE
from raftkv.server.driver.driver import HowToRead
from raftkv.server.http.bodies import ItemBody, bytes_field, text_of
from raftkv.server.http.responses import encode
from raftkv.server.web.calls import Remake, Response


def with_remake(
    service: Service, response: Response, body: object, items: Sequence[ItemBody], revision: int
) -> Response:
    """Return ``response``, the encoded ``body`` of the write at ``revision``, with a `Remake`.

    This removes the values from ``items``. They are parts of ``body``, and show their keys as they
    were either before or after the write.
    """
    status, headers = response.status, response.headers

    def drop_values() -> None:
        for item in items:
            item.value = ""

    async def make() -> Response:
        for item in items:
            item.value, _ = text_of(await _read_value(service, item, revision))
        made = Response(status, headers, encode(body))
        drop_values()
        return made

    drop_values()
    return response._replace(remake=Remake(make, revision, len(encode(body))))


async def _read_value(service: Service, item: ItemBody, revision: int) -> bytes:
    key = bytes_field("key", item.key, "base64" if item.key_encoding == "base64" else "utf-8")
    how = HowToRead(Consistency.LOCAL, revision)
    # The current item comes first, because a compaction cannot have removed it.
    found = (await service.read(Get(key), how, ReadResult, NODE)).found.item
    if found is None or found.mod_revision != item.mod_revision:
        query = Get(key, max(item.mod_revision, revision - 1))
        found = (await service.read(query, how, ReadResult, NODE)).found.item
    assert found is not None
    assert (found.mod_revision, found.version) == (item.mod_revision, item.version)
    return found.value
