"""The parts of the benchmark, with their sizes and repetitions. Each can run alone."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from benchmarks import (
    alone,
    api_server,
    applications,
    backups,
    ceiling,
    closed_loop,
    failover,
    fan_out,
    large_requests,
    latency,
    same_clients,
    store,
    volumes,
)
from benchmarks.results import Result
from benchmarks.samples import JSON, Recorder
from benchmarks.systems import SystemType

#: In the order in which they run and appear on the page.
NAMES: Final = (
    "small", "applications", "volumes", "ceiling", "large", "kubernetes", "grpc", "closed", "open",
    "failover", "store", "watch", "alone", "backup",
)  # fmt: skip
QUICK_NAMES: Final = ("small", "closed", "open", "failover", "store")
_CLOSED_SECONDS: Final = 2.0
_OPEN_SECONDS: Final = 3.0
_WATCH_SECONDS: Final = 10.0


class Settings(msgspec.Struct, frozen=True):
    """Sizes and repetitions."""

    is_quick: bool = False
    rounds: int = 5
    long_rounds: int = 3  # of the parts in which a round takes about a minute or more
    kills: int = 7
    terminations: int = 3
    keys: int = 1_000_000
    idle_seconds: float = 30.0
    backup_megabytes: int = 2000
    volumes: tuple[Path, ...] = ()  # a directory for each member
    volume_kind: str = ""  # their description on the page


QUICK: Final = Settings(
    is_quick=True,
    rounds=3,
    kills=3,
    terminations=0,
    keys=100_000,
    idle_seconds=8.0,
    backup_megabytes=100,
)


class Part(NamedTuple):
    title: str
    plan: str  # shown on the page
    seconds_max: float
    run: Callable[[Recorder], Awaitable[None]]


def parts(
    systems: Sequence[SystemType], scratch: Path, settings: Settings, known: Mapping[str, Result]
) -> dict[str, Part]:
    """Return the parts by name. One of them derives its load from the ``known`` results."""
    rounds, long_rounds, is_quick = settings.rounds, settings.long_rounds, settings.is_quick
    small = closed_loop.Plan(long_rounds, _CLOSED_SECONDS, closed_loop.SMALL)
    cases = closed_loop.QUICK if is_quick else closed_loop.FULL
    closed = closed_loop.Plan(rounds, _CLOSED_SECONDS, cases)

    scheduled = latency.cases(_peaks(known).get(JSON), is_quick=is_quick)
    half = next(case.rate for case in scheduled if case.name == latency.HALF_OF_PEAK)

    async def watched(recorder: Recorder) -> None:
        # Use several rounds, because one 100 ms stall would determine the p99 of a single run.
        for _ in range(rounds):
            await fan_out.run_all(systems, scratch, (100,), _WATCH_SECONDS, recorder)
        await fan_out.run_all(systems, scratch, (1000,), _WATCH_SECONDS, recorder)

    async def raftkv_only(recorder: Recorder) -> None:
        await alone.client_writes(scratch, rounds, recorder)
        await alone.simulation(recorder)

    return {
        "small": Part(
            closed_loop.SMALL_PART,
            f"{_rounds(long_rounds)} of {_CLOSED_SECONDS:g} s in closed loop",
            120.0 * long_rounds,
            lambda recorder: closed_loop.run_all(systems, scratch, small, recorder),
        ),
        "applications": Part(
            applications.PART,
            f"{_rounds(long_rounds)} with {applications.OBJECTS:,} objects of 3 kB",
            600.0 + 700.0 * long_rounds,
            lambda recorder: applications.run_all(systems, scratch, long_rounds, recorder),
        ),
        "volumes": Part(
            "Separate volumes",
            f"{_rounds(long_rounds)} with {applications.OBJECTS:,} objects of 3 kB, on "
            f"{settings.volume_kind}",
            600.0 + 1500.0 * long_rounds,
            lambda recorder: volumes.run_all(
                systems, scratch, settings.volumes, settings.volume_kind, long_rounds, recorder
            ),
        ),
        "ceiling": Part(
            ceiling.PART,
            _rounds(long_rounds),
            600.0 + 600.0 * long_rounds,
            lambda recorder: ceiling.run_all(systems, scratch, long_rounds, recorder),
        ),
        "large": Part(
            large_requests.PART,
            _rounds(long_rounds),
            900.0 * long_rounds,
            lambda recorder: large_requests.run_all(systems, scratch, long_rounds, recorder),
        ),
        "kubernetes": Part(
            api_server.PART,
            f"{_rounds(long_rounds)} with {api_server.OBJECTS:,} objects and "
            f"{api_server.CLIENTS} clients",
            200.0 * long_rounds,
            lambda recorder: api_server.run_all(systems, scratch, long_rounds, recorder),
        ),
        "grpc": Part(
            same_clients.PART,
            f"{_rounds(rounds)} of {_CLOSED_SECONDS:g} s in closed loop",
            120.0 * rounds,
            lambda recorder: same_clients.run_all(
                systems, scratch, rounds, _CLOSED_SECONDS, recorder
            ),
        ),
        "closed": Part(
            closed_loop.PART,
            f"{_rounds(rounds)} of {_CLOSED_SECONDS:g} s",
            240.0 * rounds,
            lambda recorder: closed_loop.run_all(systems, scratch, closed, recorder),
        ),
        "open": Part(
            latency.PART,
            f"{_rounds(rounds)} of {_OPEN_SECONDS:g} s; half of the peak is {half:,.0f}/s",
            120.0 * rounds,
            lambda recorder: latency.run_all(
                systems, scratch, rounds, _OPEN_SECONDS, scheduled=scheduled, recorder=recorder
            ),
        ),
        "failover": Part(
            failover.PART,
            f"{settings.kills} leaders killed and {settings.terminations} terminated",
            600.0,
            lambda recorder: failover.run_all(
                systems, scratch, settings.kills, settings.terminations, recorder
            ),
        ),
        "store": Part(
            store.PART,
            _rounds(1),
            1200.0,
            lambda recorder: store.run_all(
                systems, scratch, settings.keys, settings.idle_seconds, recorder, is_quick=is_quick
            ),
        ),
        "watch": Part(
            fan_out.PART,
            f"{_rounds(rounds)} with 100 watchers and one with 1,000",
            300.0 + 60.0 * rounds,
            watched,
        ),
        "alone": Part(
            alone.PART,
            f"{_rounds(rounds)} of the client library and one of the simulation",
            250.0 + 30.0 * rounds,
            raftkv_only,
        ),
        "backup": Part(
            backups.PART,
            _rounds(1),
            1200.0,
            lambda recorder: backups.run_all(scratch, settings.backup_megabytes, recorder),
        ),
    }


def _rounds(count: int) -> str:
    return "one round" if count == 1 else f"{count} rounds"


def _peaks(known: Mapping[str, Result]) -> dict[str, float]:
    """Return each interface's peak puts per second: the closed-loop median with 64 clients."""
    metric = closed_loop.PUT_64.metric("throughput")
    return {
        system: found.median
        for result in known.values()
        for row in result.rows
        if row.metric == metric
        for system, found in row.systems.items()
    }
