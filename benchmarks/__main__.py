"""`python -m benchmarks`: compare RaftKV with etcd, and write the page after each round.

A scenario that fails is reported on the page, and does not affect the others.
"""

import asyncio
import shutil
import signal
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from math import inf
from pathlib import Path
from subprocess import CalledProcessError
from tempfile import TemporaryDirectory
from time import monotonic
from typing import Final

import click
from msgspec.structs import replace

from benchmarks import programs, report, results
from benchmarks.contenders import Contender, raftkv_at
from benchmarks.machine import inspect_machine, steal_seconds
from benchmarks.results import Result
from benchmarks.samples import ETCD, OURS, Measured, Recorder, rows
from benchmarks.scenarios import METHOD, SCENARIOS, SHARING, Comparison, Setup, fitting, needs_round
from benchmarks.systems import NODES, Etcd

_SCENARIO_SECONDS_MAX: Final = 1800.0
_NAMESPACES: Final = 200  # of the objects


@click.command(context_settings={"help_option_names": ["-h", "--help"], "show_default": True})
@click.option("--commit", default=".", help="The commit to measure, or . for the working tree.")
@click.option("--against", default=ETCD, help="etcd, a commit, or . for the working tree.")
@click.option("--rounds", type=click.IntRange(1), default=15, help="The most rounds to run.")
@click.option(
    "--minutes", default=54.0, help="Repeat no scenario that would end later; 0 for no limit."
)
@click.option("--seconds", type=float, default=2.5, help="Duration of a row's slices in one round.")
@click.option(
    "--objects", type=click.IntRange(_NAMESPACES), default=20_000, help="Objects of 3 kB."
)
@click.option("--only", multiple=True, type=click.Choice(list(SCENARIOS)), help="A scenario.")
@click.option("--workload", "workloads", multiple=True, help="A row in slices, such as one-put.")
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
@click.option("--publish", is_flag=True, help="With --only, replace those sections of the page.")
@click.option("--again", is_flag=True, help="Only rewrite the page from the saved results.")
def main(
    *,
    commit: str,
    against: str,
    rounds: int,
    minutes: float,
    seconds: float,
    objects: int,
    only: Sequence[str],
    workloads: Sequence[str],
    directory: Path,
    volumes: tuple[Path, ...],
    rivals: Path,
    publish: bool,
    again: bool,
) -> None:
    """Benchmark RaftKV against etcd on this machine.

    Only a run of the working tree against etcd writes the page: one of all rows, or with --publish.
    """
    if again:
        report.write(results.load())
        return
    if (volumes or "volumes" in only) and len(volumes) != NODES:
        raise click.UsageError(f"the scenario `volumes` needs --volume {NODES} times")
    if objects % _NAMESPACES:
        raise click.UsageError(f"--objects must be a multiple of {_NAMESPACES}")
    is_publishable = (commit, against) == (".", ETCD) and not workloads
    if publish:
        _check_sections(only, is_publishable=is_publishable)
    names = only or [name for name in SCENARIOS if volumes or name != "volumes"]
    _check_programs(names, against)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the members are stopped
    ends_at = monotonic() + 60 * (minutes or inf)
    directory.mkdir(parents=True, exist_ok=True)
    versions = results.current_commit(), Etcd.describe() if against == ETCD else against
    machine = inspect_machine(directory)
    if machine.file_system == "tmpfs":
        raise click.ClickException("that directory is in memory, where fsync is free")
    click.echo(machine.describe())
    date, measured = datetime.now(UTC).strftime("%Y-%m-%d"), Measured()
    with TemporaryDirectory(dir=directory) as scratch:
        contenders = _contenders(commit, against, rivals, Path(scratch))
        client = asyncio.run(programs.build_client(Path(scratch)))
        setup = Setup(client, Path(scratch), seconds, objects, volumes, workloads)
        first_began_at, steal_before = monotonic(), steal_seconds()
        took_seconds: dict[str, float] = {}
        for number in range(1, rounds + 1):
            began_at, measured.round = monotonic(), number
            names = only or [name for name in names if needs_round(name, measured, against)]
            names = fitting(names, took_seconds, ends_at - began_at)
            if not names:
                break
            took_seconds |= asyncio.run(_round(names, contenders, setup, measured))
            steal_share = (steal_seconds() - steal_before) / (monotonic() - first_began_at)
            machine = replace(machine, steal_share=steal_share)
            found = measured.notes, measured.faults, rows(measured.samples, against)
            result = Result(date, *versions, number, machine, *found, METHOD)
            if is_publishable and (publish or not only):
                published = results.updated(results.load(), result, only) if only else result
                results.save(published)
                report.write(published)
            click.echo(f"round {number} took {monotonic() - began_at:.0f} s")
    click.echo("\n\n".join(report.tables(result.rows)))
    if measured.faults:
        sys.exit("some measurements failed")


def _check_sections(only: Sequence[str], *, is_publishable: bool) -> None:
    if not is_publishable:
        raise click.UsageError("--publish excludes --commit, --against and --workload")
    for names in SHARING:
        if names & set(only) and not names <= set(only):
            raise click.UsageError(
                f"publish {', '.join(sorted(names))} together: they share a table"
            )


def _check_programs(names: Sequence[str], against: str) -> None:
    found = {"go": shutil.which("go")}
    if against == ETCD:
        found["etcd"] = Etcd.binary()
        if "commands" in names:
            found |= {name: Etcd.tool(name) for name in ("etcdctl", "etcdutl")}
    if missing := [name for name, path in found.items() if path is None]:
        raise click.ClickException(
            f"not on the path: {', '.join(missing)}. `make tools` builds etcd's programs with Go; "
            "or set ETCD=/path/to/etcd, with the others beside it"
        )


async def _round(
    names: Sequence[str], contenders: Sequence[Contender], setup: Setup, measured: Measured
) -> dict[str, float]:
    """Run each scenario once, and return its seconds."""
    took_seconds = {}
    both = " and ".join(each.name for each in contenders)
    order = contenders if measured.round % 2 else contenders[::-1]
    for name in names:
        recorder, began_at = Recorder(name, measured, click.echo), monotonic()
        with recorder.guard(both, f"`{name}` in round {measured.round}"):
            async with asyncio.timeout(_SCENARIO_SECONDS_MAX), AsyncExitStack() as stack:
                await SCENARIOS[name](Comparison(order, setup, recorder, stack))
        took_seconds[name] = monotonic() - began_at
        click.echo(f"{name} took {took_seconds[name]:.0f} s")
    return took_seconds


def _contenders(commit: str, against: str, rivals: Path, directory: Path) -> list[Contender]:
    try:
        ours = raftkv_at(commit, OURS, directory)
        if against == ETCD:
            return [ours, Contender(ETCD, [str(rivals)])]
        return [ours, raftkv_at(against, against, directory)]
    except CalledProcessError as error:
        raise click.UsageError("--commit and --against must name commits of this clone") from error


if __name__ == "__main__":
    main()
