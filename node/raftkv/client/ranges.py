"""Operations on key ranges."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import Final

import msgspec

from raftkv.client.arguments import checked_bytes, checked_number, checked_text
from raftkv.client.calls import ClientBase
from raftkv.client.errors import UnreachableError
from raftkv.client.keys import read_query
from raftkv.client.model import Consistency, Data, Deleted, Fence, Item, Page
from raftkv.client.protocol.requests import Request
from raftkv.client.protocol.wire import (
    MESSAGE_PACK,
    CountBody,
    DeletedBody,
    ItemBody,
    decode,
    decode_line,
    page_of,
    query_bytes,
)
from raftkv.client.runtime.clock import monotonic
from raftkv.client.runtime.home import bound_to_loop
from raftkv.client.transport.streams import BrokenStreamError, Streams, lines

# One item per line: a value of up to 16 MiB, which JSON escapes can make six times as long.
_LINE_BYTES_MAX: Final = 97 << 20
_READ_TIMEOUT_SECONDS: Final = 30.0
_NDJSON: Final = "application/x-ndjson"
_END_LINE: Final = b'{"end":true}'
_ITEM_DECODER: Final = msgspec.json.Decoder(ItemBody)
_ACCEPT_PAGE: Final = {"Accept": MESSAGE_PACK}
_FIRST_PAGE_KEYS: Final = 1000
_PAGE_KEYS_MAX: Final = 8000  # a node also ends a page at 4 MiB
# Pages grow only while fetching and handling one is this quick. A node keeps a compacted revision
# for only a short time after each page, and a slow link must deliver each within the timeout.
_QUICK_PAGE_SECONDS: Final = 0.1


class RangeCalls(ClientBase):
    """Reads and deletes of key ranges."""

    async def list(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        limit: int = 1000,
        cursor: str | None = None,
        revision: int = 0,
        min_revision: int = 0,
        delimiter: Data = b"",
        is_descending: bool = False,
        keys_only: bool = False,
        consistency: Consistency = "linearizable",
        max_stale_seconds: float | None = None,
        match: str | None = None,
        match_values: bool = False,
        ignore_case: bool = False,
    ) -> Page:
        """Return one page of a range, at ``revision`` or by default the current one.

        A range contains the keys that start with ``prefix``, from ``start`` (inclusive) to ``end``
        (exclusive). Both bounds are optional. Keys are ordered bytewise.

        For the next page, repeat the call with ``cursor=page.next_cursor``, or use `range`. Keys
        that contain ``delimiter`` after the prefix are collapsed into ``prefixes``.

        ``match`` selects the keys that match a glob, and with ``match_values`` also those whose
        value does. Such a page can be empty and still have a ``next_cursor``.
        """
        query = {"limit": str(checked_number("limit", limit))}
        query |= _range_query(prefix, start, end)
        query |= read_query(consistency, max_stale_seconds, min_revision, revision)
        if delimiter := checked_bytes("delimiter", delimiter):
            query["delimiter"] = query_bytes(delimiter)
        if cursor is not None:
            query["cursor"] = query_bytes(checked_text("cursor", cursor).encode())
        if match is not None:
            query["match"] = query_bytes(checked_bytes("match", match))
        if match_values:
            query["match_values"] = "true"
        if ignore_case:
            query["ignore_case"] = "true"
        if is_descending:
            query["order"] = "desc"
        if keys_only:
            query["keys_only"] = "true"
        request = Request("GET", "/v1/kv", query, _ACCEPT_PAGE, has_deadline=True)
        return page_of(await self._read(request))

    @bound_to_loop
    async def range(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        page_size: int | None = None,
        revision: int = 0,
        is_descending: bool = False,
        keys_only: bool = False,
        consistency: Consistency = "linearizable",
    ) -> AsyncGenerator[Item]:
        """Iterate over a range (see `list`) page by page. All pages show the same revision.

        By default, a page has 1,000 items, and up to 8,000 while the program handles them quickly.
        ``consistency`` is "linearizable" or "local".
        """
        read = partial(
            self.list,
            prefix,
            start=start,
            end=end,
            revision=revision,
            is_descending=is_descending,
            keys_only=keys_only,
            consistency=consistency,
        )
        async with aclosing(pages(read, page_size)) as all_pages:
            async for page in all_pages:
                for item in page.items:
                    yield item

    async def count(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        revision: int = 0,
        consistency: Consistency = "linearizable",
    ) -> int:
        """Return the number of keys in a range. ``consistency`` is "linearizable" or "local"."""
        query = _range_query(prefix, start, end) | {"count_only": "true"}
        query |= read_query(consistency, None, 0, revision)
        response = await self._read(Request("GET", "/v1/kv", query, has_deadline=True))
        return decode(response, CountBody).count

    @bound_to_loop
    async def stream(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        revision: int = 0,
        keys_only: bool = False,
    ) -> AsyncGenerator[Item]:
        """Iterate over a range at one revision, using a single streaming NDJSON response.

        This is the fastest way to read many keys. If the connection breaks, it resumes after the
        last item on another endpoint.

        Raises:
            UnreachableError: no endpoint could resume within the client's timeout.
            CompactedError: the revision was compacted before the stream could resume.
        """
        start = checked_bytes("start", start)
        streams = Streams(
            self._transport,
            _NDJSON,
            silence_seconds=_READ_TIMEOUT_SECONDS,
            is_prompt=True,
            is_patient=False,
        )
        # A proxy may end a response normally although its node has died.
        headers = {"Accept": _NDJSON, "X-RaftKV-End-Line": "true"}
        while True:
            query = _range_query(prefix, start, end)
            query |= read_query("linearizable", None, 0, revision)
            if keys_only:
                query["keys_only"] = "true"
            request = Request("GET", "/v1/kv", query, headers, has_deadline=True)
            opened_at, reason = start, "the response ended early"
            try:
                async with streams.open(request) as stream:
                    revision = revision or stream.response.revision
                    async for arrived in lines(stream.parts(), _LINE_BYTES_MAX):
                        for line in arrived:
                            if line == _END_LINE:
                                return
                            item = decode_line(line, _ITEM_DECODER).item(revision)
                            start = item.key + b"\x00"
                            yield item
                        streams.progressed()
            except BrokenStreamError as error:
                reason = str(error)
            if start == opened_at:
                streams.leave(UnreachableError(f"the range is incomplete: {reason}"))

    async def delete_range(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        all_keys: bool = False,
        fence: Fence | None = None,
        idempotency_key: str | None = None,
    ) -> Deleted:
        """Atomically delete all keys in a range.

        An unbounded range without a prefix requires ``all_keys``.
        """
        query = _range_query(prefix, start, end)
        if all_keys:
            query["all"] = "true"
        request = Request("DELETE", "/v1/kv", query, has_deadline=True)
        response = await self._write(request, idempotency_key=idempotency_key, fence=fence)
        body = decode(response, DeletedBody, is_write=True)
        return Deleted(body.deleted, body.revision)

    async def delete_prefix(self, prefix: Data) -> Deleted:
        """Atomically delete all keys that start with ``prefix``, which must not be empty."""
        return await self.delete_range(prefix)


async def pages(
    read: Callable[..., Awaitable[Page]], page_size: int | None = None
) -> AsyncGenerator[Page]:
    """Yield all pages of a range. ``read`` is `RangeCalls.list` without its limit and cursor."""
    cursor, limit = None, _FIRST_PAGE_KEYS
    while True:
        started_at = monotonic()
        page = await read(limit=limit if page_size is None else page_size, cursor=cursor)
        yield page
        if (cursor := page.next_cursor) is None:
            return
        is_quick = monotonic() - started_at < _QUICK_PAGE_SECONDS
        limit = min(2 * limit, _PAGE_KEYS_MAX) if is_quick else _FIRST_PAGE_KEYS


def _range_query(prefix: Data, start: Data, end: Data) -> dict[str, str]:
    named = {"prefix": prefix, "start": start, "end": end}
    checked = {name: checked_bytes(name, bound) for name, bound in named.items()}
    return {name: query_bytes(bound) for name, bound in checked.items() if bound}
