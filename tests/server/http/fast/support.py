"""Raw requests, and responses in a form that can be compared."""

import asyncio
import re

DATE = re.compile(rb"[a-z]{3}, \d\d [a-z]{3} \d{4} \d\d:\d\d:\d\d gmt")

TOKEN = "abc"


async def answer(reader: asyncio.StreamReader) -> bytes:
    """Read the next response with its headers sorted, skipping interim ones."""
    head = b"HTTP/1.1 100 "
    while head.startswith(b"HTTP/1.1 100 "):
        head = await reader.readuntil(b"\r\n\r\n")
    status_line, *lines = head[:-4].split(b"\r\n")
    fields = dict(line.lower().split(b": ", 1) for line in lines)
    body = await reader.readexactly(int(fields.get(b"content-length", b"0")))
    assert DATE.fullmatch(fields[b"date"])
    lines = [line for line in lines if not line.startswith(b"Date: ")]
    return b"\n".join([status_line, *sorted(lines), b"", body])


def request(
    method: str, path: str, headers: list[str], body: bytes | None, *, has_token: bool
) -> bytes:
    """One request, framed as its headers say."""
    lines = [f"{method} /v1/{path} HTTP/1.1", "Host: localhost:7400", *headers]
    if has_token:
        lines.append(f"Authorization: Bearer {TOKEN}")
    framed = body or b""
    if "Transfer-Encoding: chunked" in headers:
        framed = (b"%x\r\n%b\r\n" % (len(body), body) if body else b"") + b"0\r\n\r\n"
    elif body is not None:
        lines.append(f"Content-Length: {len(body)}")
    return "\r\n".join([*lines, "", ""]).encode() + framed
