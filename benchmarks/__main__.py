"""`python -m benchmarks`: run each benchmark, then write `docs/benchmarks.md` and its plots.

Each part has a timeout, and a failed part is reported on the page without affecting the others.
Results are saved to `.bench/last.json` after each part.
"""

import asyncio
import json
import signal
import sys
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

import click
import msgspec

from benchmarks import (
    alone,
    api_server,
    backups,
    closed_loop,
    etcd_tool,
    failover,
    fan_out,
    latency,
    overload,
    plots,
    same_clients,
    store,
    wrk,
)
from benchmarks.machine import inspect_machine
from benchmarks.report import Conditions, Outcome, markdown, section, summary
from benchmarks.samples import JSON, Measured, Recorder, rows
from benchmarks.systems import Etcd, RaftKV, SystemType
from benchmarks.workloads import KEY_BYTES, KEYS, TRANSACTIONS, VALUE_BYTES

_ROOT: Final = Path(__file__).parent.parent
_PAGE: Final = _ROOT / "docs" / "benchmarks.md"
_BESIDE: Final = _ROOT / "docs" / "benchmarks"
_PARTS: Final = (
    "closed", "open", "grpc", "failover", "store", "watch", "overload", "alone", "backup",
    "kubernetes",
)  # fmt: skip
_QUICK_PARTS: Final = ("closed", "open", "failover", "store")
_ETCD_HINT: Final = (
    "etcd is not on the path, so RaftKV runs alone. Releases: https://github.com/etcd-io/etcd;"
    " or build it with Go, and set ETCD=/path/to/etcd."
)
_TOOL_HINT: Final = (
    "etcd's benchmark tool is not on the path (as etcd-benchmark) and ETCD_BENCHMARK does not name"
    " it, so gRPC is left out: go build go.etcd.io/etcd/v3/tools/benchmark."
)


class _Settings(msgspec.Struct, frozen=True):
    """Durations and repetitions."""

    is_quick: bool
    rounds: int
    closed_seconds: float
    open_seconds: float
    kills: int
    terminations: int
    keys: int
    idle_seconds: float
    backup_megabytes: int

    def describe(self) -> str:
        return (
            f"{'Only the targets' if self.is_quick else 'All parts'}, in {self.rounds} rounds of "
            f"{self.closed_seconds:g} s in closed loop and {self.open_seconds:g} s in open loop; "
            f"{self.kills} leaders killed; {KEYS:,} keys of {KEY_BYTES} bytes, values of "
            f"{VALUE_BYTES} bytes."
        )


_FULL: Final = _Settings(
    is_quick=False,
    rounds=5,
    closed_seconds=2.0,
    open_seconds=3.0,
    kills=7,
    terminations=3,
    keys=1_000_000,
    idle_seconds=30.0,
    backup_megabytes=2000,
)
_QUICK: Final = _Settings(
    is_quick=True,
    rounds=3,
    closed_seconds=2.0,
    open_seconds=3.0,
    kills=3,
    terminations=0,
    keys=100_000,
    idle_seconds=8.0,
    backup_megabytes=100,
)
_Part = Callable[[Path, Recorder], Awaitable[None]]


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--quick", is_flag=True, help="Measure only the targets, with less data.")
@click.option("--only", multiple=True, type=click.Choice(_PARTS), help="This part; repeatable.")
@click.option("--rounds", type=click.IntRange(1), help="Rounds.  [default: 5, or 3 with --quick]")
@click.option("--keys", type=click.IntRange(1000), help="Keys in the large store.")
@click.option("--megabytes", type=click.IntRange(1, 2000), help="Size of the store to back up.")
@click.option(
    "--directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=_ROOT / ".bench",
    help="Data directory for all nodes, on a real disk.  [default: .bench]",
)
@click.option("--write/--no-write", default=True, help="Write docs/benchmarks.md and its plots.")
@click.option("--again", is_flag=True, help="Rewrite the page from the last results.")
def main(  # noqa: PLR0917 - click passes them by name
    quick: bool,
    only: Sequence[str],
    rounds: int | None,
    keys: int | None,
    megabytes: int | None,
    directory: Path,
    write: bool,
    again: bool,
) -> None:
    """Benchmark RaftKV against etcd on this machine."""
    last = directory / "last.json"
    if again:
        _write(msgspec.json.decode(last.read_bytes(), type=Outcome))
        return
    if wrk.binary() is None:
        raise click.ClickException("wrk is not on the path; Debian and Ubuntu: apt install wrk")
    # Stop the nodes on any kind of interruption.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    settings = _QUICK if quick else _FULL
    settings = msgspec.structs.replace(
        settings,
        rounds=rounds or settings.rounds,
        keys=keys or settings.keys,
        backup_megabytes=megabytes or settings.backup_megabytes,
    )
    directory.mkdir(parents=True, exist_ok=True)
    conditions = _conditions(directory, settings)
    outcome = Outcome(conditions, Measured())
    with TemporaryDirectory(dir=directory) as scratch:
        parts = only or (_QUICK_PARTS if quick else _PARTS)
        asyncio.run(_run(parts, settings, Path(scratch), outcome, last))
    click.echo(summary(outcome.measured))
    if write:
        _write(outcome)
    if outcome.measured.faults:
        sys.exit(f"{len(outcome.measured.faults)} faults: the affected results were discarded")


def _conditions(directory: Path, settings: _Settings) -> Conditions:
    machine = inspect_machine(directory)
    if machine.file_system == "tmpfs":
        raise click.ClickException("that directory is in memory, where fsync is free")
    click.echo(machine.describe())
    if not machine.is_quiet:
        click.echo("The machine is busy, so the results will be unreliable.")
    names = [RaftKV.describe()]
    if Etcd.binary() is None:
        click.echo(_ETCD_HINT)
    else:
        names.append(Etcd.describe())
        if etcd_tool.binary() is None:
            click.echo(_TOOL_HINT)
    return Conditions(
        machine=machine,
        systems=tuple(names),
        rounds=settings.rounds,
        date=datetime.now(UTC).strftime("%Y-%m-%d"),
        plan=settings.describe(),
    )


async def _run(
    names: Sequence[str], settings: _Settings, scratch: Path, outcome: Outcome, last: Path
) -> None:
    systems: list[SystemType] = [RaftKV, *([Etcd] if Etcd.binary() is not None else ())]
    measured = outcome.measured
    parts = _parts(systems, settings, measured)
    for name in names:
        title, seconds_max, part = parts[name]
        recorder = Recorder(title, measured, click.echo)
        click.echo(f"---- {title}")
        with recorder.guard("both", "the whole part"):
            async with asyncio.timeout(seconds_max):
                await part(scratch, recorder)
        last.write_bytes(msgspec.json.encode(outcome))  # noqa: ASYNC240 - no other task is running


def _parts(
    systems: Sequence[SystemType], settings: _Settings, measured: Measured
) -> dict[str, tuple[str, float, _Part]]:
    """Return the title, timeout in seconds and function of each part."""
    cases = closed_loop.QUICK if settings.is_quick else closed_loop.FULL
    plan = closed_loop.Plan(settings.rounds, settings.closed_seconds, cases)

    async def closed(scratch: Path, recorder: Recorder) -> None:
        await closed_loop.run_all(systems, scratch, plan, recorder)

    async def opened(scratch: Path, recorder: Recorder) -> None:
        peak = _peaks(measured).get(JSON)
        await latency.run_all(
            systems,
            scratch,
            settings.rounds,
            settings.open_seconds,
            scheduled=latency.cases(peak, is_quick=settings.is_quick),
            recorder=recorder,
        )

    async def same(scratch: Path, recorder: Recorder) -> None:
        await same_clients.run_all(
            systems, scratch, settings.rounds, settings.closed_seconds, recorder
        )

    async def lost(scratch: Path, recorder: Recorder) -> None:
        await failover.run_all(systems, scratch, settings.kills, settings.terminations, recorder)

    async def watched(scratch: Path, recorder: Recorder) -> None:
        # Use several rounds, because one 100 ms stall would determine the p99 of a single run.
        for _ in range(settings.rounds):
            await fan_out.run_all(systems, scratch, (100,), 10.0, recorder)
        await fan_out.run_all(systems, scratch, (1000,), 10.0, recorder)

    async def overloaded(scratch: Path, recorder: Recorder) -> None:
        await overload.run_all(systems, scratch, _peaks(measured), recorder)

    async def raftkv_only(scratch: Path, recorder: Recorder) -> None:
        await alone.client_writes(scratch, settings.rounds, recorder)
        await alone.simulation(recorder)

    async def backed_up(scratch: Path, recorder: Recorder) -> None:
        await backups.run_all(scratch, settings.backup_megabytes, recorder)

    async def under_kubernetes(scratch: Path, recorder: Recorder) -> None:
        await api_server.run_all(systems, scratch, settings.rounds, recorder)

    stored = partial(_store, systems, settings)
    return {
        "closed": (closed_loop.PART, 1200.0, closed),
        "open": (latency.PART, 600.0, opened),
        "grpc": (same_clients.PART, 600.0, same),
        "failover": (failover.PART, 600.0, lost),
        "store": (store.PART, 1200.0, stored),
        "watch": (fan_out.PART, 600.0, watched),
        "overload": (overload.PART, 240.0, overloaded),
        "alone": (alone.PART, 400.0, raftkv_only),
        "backup": (backups.PART, 1200.0, backed_up),
        "kubernetes": (api_server.PART, 600.0, under_kubernetes),
    }


async def _store(
    systems: Sequence[SystemType], settings: _Settings, scratch: Path, recorder: Recorder
) -> None:
    await store.run_all(
        systems,
        scratch,
        settings.keys,
        settings.idle_seconds,
        recorder,
        is_quick=settings.is_quick,
    )


def _peaks(measured: Measured) -> dict[str, float]:
    """Return each interface's peak puts per second: the closed-loop median with 64 clients."""
    metric = closed_loop.PUT_64.metric("throughput")
    values: dict[str, list[float]] = {}
    for sample in measured.samples:
        if sample.metric == metric:
            values.setdefault(sample.system, []).append(sample.value)
    return {system: median(each) for system, each in values.items()}


def _write(outcome: Outcome) -> None:
    _BESIDE.mkdir(exist_ok=True)
    drawn = _draw(outcome.measured)
    for name, svg in drawn.items():
        (_BESIDE / name).write_text(svg)
    _PAGE.write_text(markdown(outcome, list(drawn), _saved_results()))
    click.echo(f"written: {_PAGE.relative_to(_ROOT)}")


def _draw(measured: Measured) -> dict[str, str]:
    table = rows(measured.samples)
    throughput = closed_loop.PUT_64.metric("throughput").part
    transactions = TRANSACTIONS.name  # plotted on a different scale
    drawn = {
        "throughput.svg": plots.bars(
            "Operations per second, closed loop (higher is better)",
            [
                row
                for row in table
                if row.metric.part == throughput and not row.metric.what.startswith(transactions)
            ],
        ),
        "latency.svg": plots.bars(
            "p99 in open loop, milliseconds (lower is better)",
            [
                row
                for row in table
                if row.metric.part.startswith(latency.PART) and row.metric.what.endswith("p99")
            ],
        ),
        "failover.svg": plots.bars(
            "After the loss of a leader, seconds (lower is better)",
            [row for row in table if row.metric.part == failover.PART and row.metric.unit == "s"],
        ),
    }
    return {name: svg for name, svg in drawn.items() if svg}


def _saved_results() -> list[str]:
    """Load the JSON results that other commands have saved next to the page."""
    return [
        line
        for path in sorted(_BESIDE.glob("*.json"))
        for line in section(path.stem, json.loads(path.read_text()))
    ]


if __name__ == "__main__":
    main()
