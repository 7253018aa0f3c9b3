"""A wrapper for `benchmark`, etcd's own gRPC load tool.

The tool takes a request count, not a duration, so a short probe run estimates the count. Its reads
all use one key.
"""

import os
import re
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from benchmarks.tool import output_of

_COUNT_MIN: Final = 200
#: Reads are fastest over few connections, writes over one a client: measured, and in etcd's favour.
_READ_CONNECTIONS_MAX: Final = 8
_RATE: Final = re.compile(r"Requests/sec:\s*([0-9.]+)")
_PERCENTILE: Final = re.compile(r"^\s*([0-9.]+)% in ([0-9.e+-]+) secs", re.MULTILINE)


class ToolResult(msgspec.Struct, frozen=True):
    requests: int
    per_second: float
    p50_ms: float
    p99_ms: float
    errors: tuple[str, ...]


def binary() -> str | None:
    """Return `ETCD_BENCHMARK`, or `etcd-benchmark` on the path, or None."""
    return shutil.which(os.environ.get("ETCD_BENCHMARK", "etcd-benchmark"))


def parse(output: str, requests: int) -> ToolResult:
    """Parse the tool's output; raise ValueError if it contains no result."""
    rate = _RATE.search(output)
    percentiles = {float(share): float(seconds) for share, seconds in _PERCENTILE.findall(output)}
    if rate is None or 99 not in percentiles:
        raise ValueError(f"etcd's tool printed no result: {output.strip()[-300:]}")
    _, _, errors = output.partition("Error distribution:")
    return ToolResult(
        requests,
        float(rate[1]),
        percentiles.get(50, 0.0) * 1e3,  # the tool omits zero percentiles
        percentiles[99] * 1e3,
        tuple(line.strip() for line in errors.splitlines() if line.strip()),
    )


async def puts(
    urls: Sequence[str],
    *,
    clients: int,
    count: int,
    keys: int,
    key_bytes: int,
    value_bytes: int,
    trusted: Path | None = None,
    seconds_max: float = 120.0,
) -> ToolResult:
    """Send ``count`` puts, spread over ``keys`` keys."""
    arguments = [
        *("put", "--conns", str(min(clients, 256)), "--total", str(count), "--sequential-keys"),
        *("--key-space-size", str(keys), "--key-size", str(key_bytes)),
        *("--val-size", str(value_bytes)),
    ]
    return await _run(urls, clients, count, arguments, trusted=trusted, seconds_max=seconds_max)


async def txns(
    urls: Sequence[str], *, clients: int, count: int, keys: int, key_bytes: int, value_bytes: int
) -> ToolResult:
    """Send ``count`` single-put transactions, spread over ``keys`` keys."""
    arguments = [
        *("txn-put", "--conns", str(min(clients, 256)), "--total", str(count)),
        *("--key-space-size", str(keys), "--key-size", str(key_bytes)),
        *("--val-size", str(value_bytes)),
    ]
    return await _run(urls, clients, count, arguments, trusted=None)


async def gets(
    urls: Sequence[str], *, clients: int, count: int, key: str, trusted: Path | None = None
) -> ToolResult:
    """Send ``count`` linearizable reads of ``key``."""
    conns = str(max(len(urls), min(clients, _READ_CONNECTIONS_MAX)))
    arguments = ["range", key, "--conns", conns, "--total", str(count)]
    return await _run(urls, clients, count, arguments, trusted=trusted)


async def watches(
    urls: Sequence[str], *, clients: int, count: int
) -> tuple[ToolResult, ToolResult]:
    """Send ``count`` puts, 100 per second, to a key that every client watches.

    Returns the put latency, and the delay from each put's response to its events.
    """
    arguments = [
        *("watch-latency", "--conns", str(clients), "--streams", str(clients)),
        *("--watchers-per-stream", "1", "--put-total", str(count)),
    ]
    output = await output_of(_command(urls, clients, arguments, None), 120.0)
    of_puts, _, of_events = output.partition("Watch events summary:")
    return parse(of_puts, count), parse(of_events, count * clients)


def count_for(probe: ToolResult, seconds: float) -> int:
    """Estimate the number of requests that take ``seconds``."""
    return max(_COUNT_MIN, round(probe.per_second * seconds))


async def _run(
    urls: Sequence[str],
    clients: int,
    count: int,
    arguments: Sequence[str],
    *,
    trusted: Path | None,
    seconds_max: float = 120.0,
) -> ToolResult:
    return parse(await output_of(_command(urls, clients, arguments, trusted), seconds_max), count)


def _command(
    urls: Sequence[str], clients: int, arguments: Sequence[str], trusted: Path | None
) -> list[str]:
    endpoints = ",".join(url.removeprefix("http://") for url in urls)
    return [
        *(binary() or "etcd-benchmark", *arguments),
        *("--endpoints", endpoints, "--clients", str(clients), "--precise"),
        *(() if trusted is None else ("--cacert", str(trusted))),
    ]


def sequential_key(number: int, size: int = 16) -> str:
    """Return the tool's nth key: a zigzag varint padded with zeros, one character per byte."""
    left, key = number << 1, bytearray()
    while left >= 0x80:
        key.append(left & 0x7F | 0x80)
        left >>= 7
    key.append(left)
    return bytes(key).ljust(size, b"\0").decode("latin-1")
