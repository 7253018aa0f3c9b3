"""`python -m benchmarks`: compare RaftKV with etcd, and write the page after each round.

A scenario that fails is reported on the page, and does not affect the others.
"""

import asyncio
import shutil
import signal
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic
from typing import Final

import click
from msgspec.structs import replace

from benchmarks import aged, applications, report, results
from benchmarks.machine import inspect_machine, steal_seconds
from benchmarks.results import Result
from benchmarks.samples import Measured, Recorder, rows
from benchmarks.scenarios import SCENARIOS, STEADY, STEADY_ROUNDS, Setup
from benchmarks.systems import NODES, Etcd, RaftKV, SystemType

_SCENARIO_SECONDS_MAX: Final = 90.0
_LONG_SCENARIOS: Final = ("volumes", *aged.WORKLOADS)
_LONG_SECONDS_MAX: Final = 900.0


@click.command(context_settings={"help_option_names": ["-h", "--help"], "show_default": True})
@click.option("--rounds", type=click.IntRange(1), default=5)
@click.option("--minutes", type=float, help="Start no round that would end later than this.")
@click.option("--seconds", type=float, default=1.5, help="Duration of each repeated load.")
@click.option("--objects", type=click.IntRange(200), default=20_000, help="Objects of 3 kB.")
@click.option("--only", multiple=True, type=click.Choice(list(SCENARIOS)), help="Write nothing.")
@click.option(
    "--directory",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    default=".bench",
    help="Data directory for all members, on a real disk.",
)
@click.option(
    "--volume",
    "volumes",
    multiple=True,
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    help="A directory on an otherwise idle volume, once for each of three members.",
)
@click.option(
    "--rivals",
    type=click.Path(dir_okay=False, path_type=Path),
    default=".venv-rivals/bin/python",
    help="A Python with the packages in requirements/rivals.lock.",
)
@click.option("--again", is_flag=True, help="Only rewrite the page from the saved results.")
def main(  # noqa: PLR0917 - click passes them by name
    rounds: int,
    minutes: float | None,
    seconds: float,
    objects: int,
    only: Sequence[str],
    directory: Path,
    volumes: tuple[Path, ...],
    rivals: Path,
    again: bool,
) -> None:
    """Benchmark RaftKV against etcd on this machine."""
    if again:
        report.write(results.load())
        return
    if (volumes or "volumes" in only) and len(volumes) != NODES:
        raise click.UsageError(f"the scenario `volumes` needs --volume {NODES} times")
    if Etcd.binary() is None or shutil.which("go") is None:
        raise click.ClickException("go and etcd must be on the path; or set ETCD=/path/to/etcd")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the members are stopped
    ends_at = monotonic() + 60 * (minutes or float("inf"))
    directory.mkdir(parents=True, exist_ok=True)
    machine, commit = inspect_machine(directory), results.current_commit()
    if machine.file_system == "tmpfs":
        raise click.ClickException("that directory is in memory, where fsync is free")
    click.echo(machine.describe())
    names = only or [name for name in SCENARIOS if volumes or name != "volumes"]
    date, measured = datetime.now(UTC).strftime("%Y-%m-%d"), Measured()
    with TemporaryDirectory(dir=directory) as scratch:
        client = asyncio.run(applications.build_client(Path(scratch)))
        setup = Setup(client, Path(scratch), seconds, objects, volumes, rivals)
        first_began_at, steal_before = monotonic(), steal_seconds()
        for number in range(1, rounds + 1):
            began_at = monotonic()
            asyncio.run(_round(number, names, setup, measured))
            steal_share = (steal_seconds() - steal_before) / (monotonic() - first_began_at)
            machine = replace(machine, steal_share=steal_share)
            found = measured.notes, measured.faults, rows(measured.samples)
            result = Result(date, commit, Etcd.describe(), number, machine, *found)
            if not only:
                results.save(result)
                report.write(result)
            click.echo(f"round {number} took {monotonic() - began_at:.0f} s")
            if monotonic() + (monotonic() - began_at) > ends_at:
                break
    click.echo(report.page(result))
    if measured.faults:
        sys.exit("some measurements failed")


async def _round(number: int, names: Sequence[str], setup: Setup, measured: Measured) -> None:
    systems: Sequence[SystemType] = (RaftKV, Etcd) if number % 2 else (Etcd, RaftKV)
    measured.round = number
    for name in names:
        if name in STEADY and number > STEADY_ROUNDS:
            continue
        recorder = Recorder(name, measured, click.echo)
        seconds_max = _LONG_SECONDS_MAX if name in _LONG_SCENARIOS else _SCENARIO_SECONDS_MAX
        for system in systems:
            began_at = monotonic()
            with recorder.guard(system.name, f"`{name}` in round {number}"):
                async with asyncio.timeout(seconds_max):
                    await SCENARIOS[name](system, setup, recorder)
            click.echo(f"{system.name:<8}{name} took {monotonic() - began_at:.0f} s")


if __name__ == "__main__":
    main()
