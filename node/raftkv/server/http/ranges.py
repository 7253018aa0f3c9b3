"""Key ranges: `/v1/kv`.

A range is read in short chunks. A page ends at its size limits, while an NDJSON stream covers
the whole range. A cursor holds the pinned revision, the position and a checksum of its range; the
client repeats the other parameters.
"""

import base64
import time
import zlib
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass
from itertools import chain
from math import inf
from typing import Final

import msgspec

import raftkv.kv.ranges as kv
from raftkv.kv.commands import DeleteRange
from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.kv.outcomes import Item
from raftkv.node.events import Consistency
from raftkv.server import problems as p
from raftkv.server.admission.rules import READ_BYTES
from raftkv.server.admission.shares import Share
from raftkv.server.api.paging import resumed
from raftkv.server.api.replies import Reading
from raftkv.server.api.search import Search
from raftkv.server.api.service import Service
from raftkv.server.api.settings import CLIENT
from raftkv.server.auth.access import ReadRange, WriteRange
from raftkv.server.driver.driver import HowToRead
from raftkv.server.http import parameters as take
from raftkv.server.http.accept import prefers
from raftkv.server.http.bodies import elements, item_body, lease_text, text_of
from raftkv.server.http.guards import GUARDS, parse_guards
from raftkv.server.http.keys import DeletedBody, written_response
from raftkv.server.http.responses import found_response, read_headers, redirect
from raftkv.server.problems import BAD_HEADER, BAD_PARAMETER, Kind, Refused, quoted
from raftkv.server.web.calls import JSON, LINES, MESSAGE_PACK, Headers, Request, Response, Route

LIMIT_DEFAULT: Final = 1000
LIMIT_MAX: Final = 10_000
PAGE_BYTES_MAX: Final = 4 << 20  # keys, values and prefixes; the last chunk may exceed it

# How much one chunk may return and scan, so that it blocks the event loop for only about 2 ms.
_CHUNK_BYTES_MAX: Final = 256 << 10
_CHUNK_SCAN_MAX: Final = 500
_ITEM_BYTES: Final = 150  # the JSON of an item besides its key and value

_READ_PARAMETERS: Final = (
    "prefix", "start", "end", "limit", "cursor", "keys_only", "count_only", "delimiter", "order",
    "match", "match_values", "ignore_case", "revision", *take.READ_PARAMETERS,
)  # fmt: skip
_DELETE_PARAMETERS: Final = ("prefix", "start", "end", "all", *take.WRITE_PARAMETERS)
_BYTES: Final = frozenset({"prefix", "start", "end", "delimiter"})  # may hold arbitrary bytes
_UNLIMITED: Final = 2**63 - 1
_END_LINE_HEADER: Final = "X-RaftKV-End-Line"

_encode_lines: Final = msgspec.json.Encoder().encode_lines


class Page(msgspec.Struct):
    """A page of a range. With ``count_only`` it has only the revision and the count."""

    revision: int
    items: list[ListedItem] | msgspec.UnsetType = msgspec.UNSET
    prefixes: list[Prefix] | msgspec.UnsetType = msgspec.UNSET
    next_cursor: str | msgspec.UnsetType | None = msgspec.UNSET
    count: int | msgspec.UnsetType = msgspec.UNSET


class ListedItem(msgspec.Struct):
    """An item of a page. With ``keys_only`` it has no value."""

    key: str
    key_encoding: str
    create_revision: int
    mod_revision: int
    version: int
    lease: str
    value: str | msgspec.UnsetType = msgspec.UNSET
    value_encoding: str | msgspec.UnsetType = msgspec.UNSET


class Prefix(msgspec.Struct):
    """A common prefix of several keys, up to the delimiter."""

    prefix: str
    prefix_encoding: str


# ---- reading --------------------------------------------------------------------------------


class _Cursor(msgspec.Struct, frozen=True, array_like=True):
    revision: int
    checksum: int  # identifies the range
    place: bytes


_CURSOR_DECODER: Final = msgspec.msgpack.Decoder(_Cursor)


@dataclass(frozen=True, slots=True)
class RangeRead:
    """A parsed range request."""

    first: kv.Range  # the query for the first chunk
    how: HowToRead
    as_lines: bool  # stream the whole range, one item per line
    checksum: int
    search: Search | None = None
    match_limit: int = 0  # a search counts matches, while ``first.limit`` counts scanned keys
    keys_only: bool = False
    as_message_pack: bool = False
    given_cursor: str | None = None

    def item_body(self, item: Item) -> object:
        """Return ``item`` in the form of a `ListedItem`."""
        if not self.keys_only:
            return item_body(item)
        numbers = item.create_revision, item.mod_revision, item.version
        return ListedItem(*text_of(item.key), *numbers, lease_text(item.lease))

    def cursor(self, page: kv.Page) -> str | None:
        """Return the cursor that continues after ``page``, or None at the end of the range."""
        if page.resume is None:
            return None
        cursor = _Cursor(page.revision, self.checksum, page.resume)
        data = msgspec.msgpack.encode(cursor)
        return base64.urlsafe_b64encode(data).rstrip(b"=").decode("ascii")


async def read_range(service: Service, request: Request) -> Response:
    """Handle `GET` and `HEAD` for a range."""
    parsed = parse_range(request.query, request.headers.getall("Accept", []))
    request.must_be_allowed(ReadRange(parsed.first.start, parsed.first.end))
    share = request.open_share(service.shares.for_read, parsed.how.timeout_seconds)
    try:
        return await _read(service, request, parsed, share)
    except Refused:
        share.close(has_failed=True)
        raise


async def _read(service: Service, request: Request, parsed: RangeRead, share: Share) -> Response:
    first, how = parsed.first, parsed.how
    deadline = time.monotonic() + how.timeout_seconds
    if parsed.as_lines:
        share.mark_stream()
    # A page that must wait for its revision may not hold a permit during that wait.
    if parsed.given_cursor is not None and how.min_revision <= service.revision:
        await share.continue_list(parsed.given_cursor)
    await service.confirm_revision(first.revision, how)
    limit = first.limit if parsed.search is None else LIMIT_MAX  # a search scans about that many
    reading = await service.pager.first_page(first, limit, how, request, share)
    page = reading.found
    if parsed.as_lines:
        share.timeout_seconds = inf  # the timeout applies to each chunk
        headers, end_line = read_headers(reading, LINES), b""
        if request.headers.get(_END_LINE_HEADER) == "true":
            headers[_END_LINE_HEADER], end_line = "true", b'{"end":true}\n'
        lines = _lines(service, parsed, page, request.recheck, share, end_line=end_line)
        return Response(200, headers, stream=None if request.method == "HEAD" else lines)
    if parsed.search is not None:
        parsed.search.share = share
        page = await parsed.search.find(service.pager, first, page, parsed.match_limit, deadline)
        request.recheck()
        response = await _page_response(parsed, reading, [page], share)
    elif first.count_only:
        seconds = deadline - time.monotonic()
        total = await service.pager.counts.total(first, page, page.count, seconds, share)
        response = found_response(reading, {"revision": page.revision, "count": total})
    else:
        pages = await _fill_page(service, first, page, share, deadline)
        response = await _page_response(parsed, reading, pages, share)
    share.drop_result()
    share.wait_for_client(len(response.body))
    return response


async def _fill_page(
    service: Service, first: kv.Range, page: kv.Page, share: Share, deadline: float
) -> list[kv.Page]:
    """Return ``page`` and the chunks after it, up to the limits or while there is memory."""
    pages, count, size = [page], page.count, 0
    while page.resume is not None and count < first.limit:
        size += page.size_bytes
        extra_bytes = size + _ITEM_BYTES * count - READ_BYTES - share.cached_bytes
        if size >= PAGE_BYTES_MAX or (extra_bytes > 0 and not share.try_cache(extra_bytes)):
            break
        await share.take_permit()
        left = first.limit - count
        page = await service.pager.next_page(first, page, left, deadline - time.monotonic())
        pages.append(page)
        count += page.count
    return pages


async def _lines(
    service: Service,
    parsed: RangeRead,
    page: kv.Page,
    check: Callable[[], None],
    share: Share,
    *,
    end_line: bytes,
) -> AsyncIterator[bytes]:
    """Stream the range from ``page`` on. The timeout applies to each chunk.

    ``check`` raises Refused once the client has lost permission.
    """
    first, seconds = parsed.first, parsed.how.timeout_seconds
    count = 0
    while True:
        chunk, count = _page_lines(parsed, page), count + page.count
        page = kv.Page(page.revision, resume=page.resume)  # the client may take long
        share.wait_for_client(len(chunk))
        if page.resume is None or count >= first.limit:
            chunk += end_line
            yield chunk
            return
        yield chunk
        await share.take_permit()
        page = await service.pager.next_page(first, page, first.limit - count, seconds)
        check()


def parse_range(query: str, accept: list[str]) -> RangeRead:
    """Parse a range read. Errors name the offending parameter."""
    given = take.parse_query_bytes(query, _READ_PARAMETERS)
    start, end = parse_bounds(given)
    prefix, delimiter = given.get("prefix", b""), given.get("delimiter", b"")
    text = {
        name: take.query_text(name, value) for name, value in given.items() if name not in _BYTES
    }
    as_lines = prefers(LINES, JSON, accept)
    is_descending = _order(text.get("order")) == "desc"
    with_values = not take.flag("keys_only", text.get("keys_only"))
    count_only = take.flag("count_only", text.get("count_only"))
    first = kv.Range(
        start=start,
        end=end,
        revision=take.revision(text.get("revision")),
        is_descending=is_descending,
        limit=_limit(text.get("limit"), _UNLIMITED if as_lines else LIMIT_DEFAULT),
        bytes_max=_CHUNK_BYTES_MAX,
        scan_max=kv.COUNTED_KEYS if count_only else _CHUNK_SCAN_MAX,
        with_values=with_values,
        count_only=count_only,
        delimiter=delimiter,
        prefix_bytes=len(prefix),
    )
    search, limit = _parse_search(text, as_lines=as_lines), first.limit
    if search is not None:
        if delimiter or first.count_only:
            raise Refused(BAD_PARAMETER, "match cannot be combined with delimiter or count_only")
        ends = [each for each in (end, kv.end_of_prefix(search.prefix)) if each is not None]
        first = msgspec.structs.replace(
            first,
            start=max(start, search.prefix),
            end=min(ends, default=None),
            limit=_UNLIMITED,
            with_values=with_values or search.in_values,
        )
    checksum = zlib.crc32(repr((prefix, start, end, delimiter, is_descending)).encode())
    how = take.how_to_read(text)
    if "cursor" in text:
        first = _at_cursor(first, _cursor(text["cursor"]), checksum)
        # The revision is pinned, so any node that has reached it returns the same page.
        how = how._replace(
            consistency=Consistency.LOCAL, min_revision=max(how.min_revision, first.revision)
        )
    if as_lines and first.count_only:
        raise Refused(BAD_PARAMETER, "count_only cannot be streamed: accept application/json")
    as_message_pack = prefers(MESSAGE_PACK, JSON, accept)
    return RangeRead(
        first,
        how,
        as_lines,
        checksum,
        search,
        limit,
        not with_values,
        as_message_pack,
        text.get("cursor"),
    )


def _parse_search(text: Mapping[str, str], *, as_lines: bool) -> Search | None:
    in_values = take.flag("match_values", text.get("match_values"))
    ignore_case = take.flag("ignore_case", text.get("ignore_case"))
    if "match" not in text:
        if in_values or ignore_case:
            raise Refused(BAD_PARAMETER, "match_values and ignore_case require match")
        return None
    if not 1 <= len(text["match"].encode()) <= KEY_BYTES_MAX:
        raise Refused(BAD_PARAMETER, f"match must have 1 to {KEY_BYTES_MAX} bytes")
    if as_lines:
        raise Refused(BAD_PARAMETER, "match results are paged: accept application/json")
    return Search(text["match"], in_values=in_values, ignore_case=ignore_case)


def _order(text: str | None) -> str:
    if text not in (None, "asc", "desc"):
        raise Refused(BAD_PARAMETER, "order must be asc or desc")
    return text or "asc"


def _limit(text: str | None, default: int) -> int:
    return default if text is None else take.number("limit", text, 1, LIMIT_MAX, str(LIMIT_MAX))


def _cursor(text: str) -> _Cursor:
    try:
        return _CURSOR_DECODER.decode(take.decode_base64url(text.encode("ascii")))
    except ValueError:  # from ASCII, base64, MessagePack or UTF-8
        raise Refused(BAD_PARAMETER, f"cursor {quoted(text)} is not valid") from None


def _at_cursor(first: kv.Range, cursor: _Cursor, checksum: int) -> kv.Range:
    is_inside = first.start <= cursor.place and (first.end is None or cursor.place <= first.end)
    is_same = cursor.checksum == checksum and first.revision in (0, cursor.revision)
    is_valid = 1 <= cursor.revision < 2**63 and len(cursor.place) <= KEY_BYTES_MAX + 1
    if not (is_inside and is_same and is_valid):
        detail = "cursor belongs to another range: repeat the parameters of the first page"
        raise Refused(BAD_PARAMETER, detail)
    return resumed(first, cursor.revision, cursor.place, first.limit)


async def _page_response(
    parsed: RangeRead, reading: Reading[kv.Page], pages: list[kv.Page], share: Share
) -> Response:
    """Combine chunks into a `Page`."""
    items = list(chain.from_iterable(page.items for page in pages))
    prefixes = list(chain.from_iterable(page.prefixes for page in pages))
    body: dict[str, object] = {"revision": pages[0].revision, "items": items, "prefixes": prefixes}
    body["next_cursor"] = share.next_cursor = parsed.cursor(pages[-1])
    if parsed.as_message_pack:
        # Bytes need no encoding here, so the whole page takes a single call.
        if parsed.keys_only and parsed.first.with_values:  # a search has read them
            body["items"] = [msgspec.structs.replace(item, value=b"") for item in items]
        return Response(200, read_headers(reading, MESSAGE_PACK), msgspec.msgpack.encode(body))
    body["items"] = [msgspec.Raw(text) async for text in elements(items, parsed.item_body)]
    body["prefixes"] = [msgspec.Raw(text) async for text in elements(prefixes, _prefix_body)]
    return found_response(reading, body)


def _page_lines(parsed: RangeRead, page: kv.Page) -> bytes:
    """Encode a chunk as NDJSON."""
    return _encode_lines([*map(parsed.item_body, page.items), *map(_prefix_body, page.prefixes)])


def _prefix_body(prefix: bytes) -> Prefix:
    return Prefix(*text_of(prefix))


# ---- deleting -------------------------------------------------------------------------------


async def delete_range(service: Service, request: Request) -> Response:
    """Delete a range of keys atomically."""
    guards = parse_guards(request.headers)
    command, how = parse_delete(request.query, request.headers)
    request.must_be_allowed(WriteRange(command.start, command.end), *guards.accesses)
    redirect(service, request, how)
    done = await service.write(guards.wrap(command, request, b""), how.timeout_seconds, request)
    return written_response(b"", done)


def parse_delete(query: str, headers: Headers) -> tuple[DeleteRange, take.HowToWrite]:
    """Parse a range delete. An open-ended range requires ``all=true``."""
    if headers.get("If-Match") is not None or headers.get("If-None-Match") is not None:
        raise Refused(BAD_HEADER, "conditional headers apply only to single keys, not to ranges")
    given = take.parse_query_bytes(query, _DELETE_PARAMETERS)
    start, end = parse_bounds(given)
    text = {
        name: take.query_text(name, value) for name, value in given.items() if name not in _BYTES
    }
    check_open(given, is_all=take.flag("all", text.get("all")))
    return DeleteRange(start, end), take.how_to_write(text)


# ---- shared with transactions ---------------------------------------------------------------


def check_open(given: Mapping[str, bytes], kind: Kind = BAD_PARAMETER, *, is_all: bool) -> None:
    """Reject the deletion of an open-ended range unless it was confirmed."""
    is_open = not given.get("prefix") and not (given.get("start") and given.get("end"))
    if is_open and not is_all:
        name = "all=true" if kind is BAD_PARAMETER else '"all": true'
        detail = f"deleting an open-ended range without a prefix requires {name}"
        raise Refused(kind, detail)


def parse_bounds(
    given: Mapping[str, bytes], kind: Kind = BAD_PARAMETER
) -> tuple[bytes, bytes | None]:
    """Return the half-open interval that prefix, start and end describe."""
    for name in sorted(_BYTES & given.keys()):
        # Clients page through a range by appending a zero byte to a key.
        if len(given[name]) > KEY_BYTES_MAX + (name in ("start", "end")):
            raise Refused(kind, f"{name} is longer than the key limit of {KEY_BYTES_MAX} bytes")
    start, end = given.get("start", b""), given.get("end") or None
    if end is not None and start > end:
        raise Refused(kind, "start is greater than end")
    prefix = given.get("prefix", b"")
    beyond = kv.end_of_prefix(prefix)
    ends = [each for each in (end, beyond) if each is not None]
    return max(start, prefix), min(ends, default=None)


# ---- routes ---------------------------------------------------------------------------------

ROUTES: Final = (
    Route(
        "GET",
        "/v1/kv",
        CLIENT,
        read_range,
        "list a range of keys, in pages or as a stream",
        {200: {JSON: Page, MESSAGE_PACK: "binary", LINES: "text"}},
        query=_READ_PARAMETERS,
        headers=(_END_LINE_HEADER,),
        problems=(p.FUTURE_REVISION, p.COMPACTED),
        is_read=True,
    ),
    Route(
        "DELETE",
        "/v1/kv",
        CLIENT,
        delete_range,
        "delete a range of keys atomically",
        {200: {JSON: DeletedBody}},
        query=_DELETE_PARAMETERS,
        headers=GUARDS,
        problems=(p.TOO_MANY_KEYS,),
        is_write=True,
    ),
)
