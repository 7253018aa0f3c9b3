"""`python -m benchmarks`: run the parts, and update `docs/benchmarks.md` after each one.

Each part has a timeout, and a failed run is reported on the page without affecting the others.
A part that measured nothing keeps its earlier results.
"""

import asyncio
import signal
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import click
import msgspec

from benchmarks import etcd_tool, report, results, wrk
from benchmarks.machine import Machine, inspect_machine
from benchmarks.parts import NAMES, QUICK, QUICK_NAMES, Part, Settings, parts
from benchmarks.results import Conditions, Result
from benchmarks.samples import Measured, Recorder, rows
from benchmarks.systems import NODES, Etcd, RaftKV, SystemType

_ETCD_HINT: Final = (
    "etcd is not on the path, so RaftKV runs alone. Releases: https://github.com/etcd-io/etcd;"
    " or build it with Go, and set ETCD=/path/to/etcd."
)
_TOOL_HINT: Final = (
    "etcd's benchmark tool is not on the path (as etcd-benchmark) and ETCD_BENCHMARK does not name"
    " it, so gRPC is left out: go build go.etcd.io/etcd/v3/tools/benchmark."
)


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--quick", is_flag=True, help="Measure only the targets, and write nothing.")
@click.option("--only", multiple=True, type=click.Choice(NAMES), help="This part; repeatable.")
@click.option("--rounds", type=click.IntRange(1), help="Rounds.  [default: 3 or 5, by part]")
@click.option("--keys", type=click.IntRange(1000), help="Keys in the large store.")
@click.option("--megabytes", type=click.IntRange(1, 2000), help="Size of the store to back up.")
@click.option(
    "--directory",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    default=results.ROOT / ".bench",
    help="Data directory for all nodes, on a real disk.  [default: .bench]",
)
@click.option(
    "--volume",
    "volumes",
    multiple=True,
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    help="A directory on an otherwise idle volume, once for each of three members.",
)
@click.option("--volume-kind", default="separate volumes", help="Their description on the page.")
@click.option("--write/--no-write", default=True, help="Replace the parts in docs/benchmarks.md.")
@click.option("--again", is_flag=True, help="Only rewrite the page from the saved results.")
def main(  # noqa: PLR0917 - click passes them by name
    quick: bool,
    only: Sequence[str],
    rounds: int | None,
    keys: int | None,
    megabytes: int | None,
    directory: Path,
    volumes: tuple[Path, ...],
    volume_kind: str,
    write: bool,
    again: bool,
) -> None:
    """Benchmark RaftKV against etcd on this machine."""
    if again:
        report.write()
        return
    if (volumes or "volumes" in only) and len(volumes) != NODES:
        raise click.UsageError(f"the part `volumes` needs --volume {NODES} times")
    names = only or [
        name for name in (QUICK_NAMES if quick else NAMES) if volumes or name != "volumes"
    ]
    if wrk.binary() is None:
        raise click.ClickException("wrk is not on the path; Debian and Ubuntu: apt install wrk")
    # Stop the nodes on any kind of interruption.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    settings = QUICK if quick else Settings()
    settings = msgspec.structs.replace(
        settings,
        rounds=rounds or settings.rounds,
        long_rounds=rounds or settings.long_rounds,
        keys=keys or settings.keys,
        backup_megabytes=megabytes or settings.backup_megabytes,
        volumes=volumes,
        volume_kind=volume_kind,
    )
    directory.mkdir(parents=True, exist_ok=True)
    machine, commit, etcd = _machine(directory), results.current_commit(), _etcd_version()
    systems: list[SystemType] = [RaftKV, Etcd] if etcd else [RaftKV]
    saved, new = results.load(), dict[str, Result]()
    with TemporaryDirectory(dir=directory) as scratch:
        for name in names:
            part = parts(systems, Path(scratch), settings, saved | new)[name]
            measured = asyncio.run(_run(part))
            date = datetime.now(UTC).strftime("%Y-%m-%d")
            conditions = Conditions(date, commit, etcd, part.plan, machine)
            new[name] = Result(conditions, measured.notes, measured.faults, rows(measured.samples))
            click.echo("\n".join(report.sections(new[name])))
            if write and not quick and measured.samples:
                results.save(name, new[name])
                report.write()
    click.echo(report.summary(new))
    failed = [name for name, result in new.items() if result.faults or not result.rows]
    if failed:
        sys.exit(f"results are missing or were discarded in: {', '.join(failed)}")


def _machine(directory: Path) -> Machine:
    machine = inspect_machine(directory)
    if machine.file_system == "tmpfs":
        raise click.ClickException("that directory is in memory, where fsync is free")
    click.echo(machine.describe())
    if not machine.is_quiet:
        click.echo("The machine is busy, so the results will be unreliable.")
    return machine


def _etcd_version() -> str:
    """Return etcd's name and version, or "" if it is not installed."""
    if Etcd.binary() is None:
        click.echo(_ETCD_HINT)
        return ""
    if etcd_tool.binary() is None:
        click.echo(_TOOL_HINT)
    return Etcd.describe()


async def _run(part: Part) -> Measured:
    measured = Measured()
    recorder = Recorder(part.title, measured, click.echo)
    click.echo(f"---- {part.title}")
    with recorder.guard("both", "the whole part"):
        async with asyncio.timeout(part.seconds_max):
            await part.run(recorder)
    return measured


if __name__ == "__main__":
    main()
