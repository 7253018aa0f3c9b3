"""A wrapper for `wrk`, the closed-loop load generator.

In a closed loop a server stall also stalls the clients, so tail latencies are understated. Compare
them only within one run.
"""

import resource
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from benchmarks.tool import output_of
from benchmarks.workloads import Request

_SCRIPTS: Final = Path(__file__).parent / "scripts"
_GRACE_SECONDS: Final = 30.0


class WrkResult(msgspec.Struct, frozen=True):
    """The request count, latencies and errors of one run."""

    requests: int
    seconds: float
    p50_ms: float
    p99_ms: float
    p999_ms: float
    max_ms: float
    connect_errors: int
    read_errors: int
    write_errors: int
    timeouts: int
    bad_status: int  # responses with status 400 or above

    def faults(self) -> list[str]:
        """Describe the errors, none of which should occur on a healthy cluster."""
        counted = {
            "connections refused": self.connect_errors,
            "broken reads": self.read_errors,
            "broken writes": self.write_errors,
            "timeouts": self.timeouts,
            "responses with status 400 or above": self.bad_status,
        }
        return [f"{count} {what}" for what, count in counted.items() if count]


def binary() -> str | None:
    """Return the path of wrk, or None if it is not installed."""
    return shutil.which("wrk")


def write_requests(path: Path, requests: Sequence[Request]) -> None:
    """Write the request file for the Lua script."""
    lines = (f"{request.method} {request.path} {request.body}".rstrip() for request in requests)
    path.write_text("\n".join(lines) + "\n")


async def run(
    urls: Sequence[str], requests: Path, *, order: str, connections: int, seconds: float
) -> tuple[WrkResult, float]:
    """Load ``urls`` for about ``seconds``; return the result and wrk's own CPU seconds.

    Each URL gets a thread and an equal share of the connections.
    """
    return await _run(urls, _SCRIPTS / "requests.lua", [str(requests), order], connections, seconds)


async def fill(
    url: str, dialect: str, first: int, step: int, *, connections: int, seconds: float
) -> tuple[WrkResult, float]:
    """Put new keys `bench/NUMBER` for a fixed time, counting from ``first`` by ``step``."""
    arguments = [dialect, str(first), str(step)]
    return await _run([url], _SCRIPTS / "fill.lua", arguments, connections, seconds)


async def _run(
    urls: Sequence[str],
    script: Path,
    arguments: Sequence[str],
    connections: int,
    seconds: float,
) -> tuple[WrkResult, float]:
    command = [
        *(binary() or "wrk", "--threads", str(len(urls)), "--connections", str(connections)),
        *("--duration", f"{max(1, round(seconds))}s", "--timeout", "10s"),
        *("--script", str(script), urls[0], "--", *arguments),
    ]
    before_seconds = _children_cpu_seconds()
    output = await output_of(
        command, seconds + _GRACE_SECONDS, environment={"BENCH_URLS": " ".join(urls)}
    )
    last_line = output.rstrip().splitlines()[-1]
    used_seconds = _children_cpu_seconds() - before_seconds
    return msgspec.json.decode(last_line, type=WrkResult), used_seconds


def _children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
