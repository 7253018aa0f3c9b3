"""`make simulate`: run many seeds, or replay one.

A failing seed prints the invariant, the end of its trace and the command that replays it.
"""

import ast
import shlex
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor

import click

from tests.simulation.progress import explain_progress
from tests.simulation.rare import never_reached
from tests.simulation.run import LENGTHS, run_or_explain

# A campaign of at least this many standard seeds must take every rare path.
ALL_REACHED_SEEDS = 200
# Seeds that are a multiple of this also check progress under load.
PROGRESS_EVERY = 9


@click.command()
@click.option("--seeds", default=200, show_default=True, help="How many seeds to run.")
@click.option("--first", default=1, show_default=True, help="The first seed.")
@click.option(
    "--length",
    type=click.Choice(list(LENGTHS)),
    default="standard",
    show_default=True,
    help="standard: at least 60 virtual seconds, 3 crashes and 500 operations.",
)
@click.option(
    "--option",
    "options",
    multiple=True,
    metavar="NAME=VALUE",
    help="Choose a feature of options.py for all seeds, such as copies=True or size=5.",
)
@click.option("--jobs", default=2, show_default=True, help="Processes.")
def main(seeds: int, first: int, length: str, options: tuple[str, ...], jobs: int) -> None:
    """Run whole nodes in virtual time under faults, and check every invariant."""
    pairs = (option.split("=", 1) for option in options)
    chosen = {name: ast.literal_eval(value) for name, value in pairs}
    began = time.monotonic()
    reached: Counter[str] = Counter()
    failed: set[int] = set()
    short: list[int] = []
    totals: Counter[str] = Counter()
    virtual_seconds = 0.0
    with ProcessPoolExecutor(jobs) as pool:
        numbers = range(first, first + seeds)
        for seed, result in zip(
            numbers,
            pool.map(run_or_explain, numbers, [length] * seeds, [chosen] * seeds),
            strict=True,
        ):
            if isinstance(result, str):
                failed.add(seed)
                click.echo(result)
                click.echo(
                    f"replay: python -m tests.simulation --seeds 1 --first {seed} --length {length}"
                    + "".join(f" --option {shlex.quote(option)}" for option in options)
                )
                continue
            reached.update(result.reached)
            least = LENGTHS[length]
            if result.operations < least.operations or result.crashes < least.crashes:
                short.append(seed)
            virtual_seconds += result.virtual_seconds
            totals.update(
                steps=result.events,
                operations=result.operations,
                elections=result.elections,
                crashes=result.crashes,
            )
        loaded = [seed for seed in numbers if seed % PROGRESS_EVERY == 0]
        for seed, failure in zip(loaded, pool.map(explain_progress, loaded), strict=True):
            if failure is None:
                reached["progress under load"] += 1
            else:
                failed.add(seed)
                click.echo(
                    f"{failure}\nreplay: python -m tests.simulation --seeds 1 --first {seed}"
                )
    seconds = time.monotonic() - began
    click.echo(
        f"{seeds} {length} seeds, {virtual_seconds / 3600:.1f} virtual hours, "
        f"{totals['crashes']} crashes, {totals['elections']} elections, "
        f"{totals['operations']} client operations, {totals['steps']} steps in {seconds:.0f} s "
        f"with {jobs} processes"
    )
    click.echo(
        f"throughput: {totals['steps'] / seconds:.0f} steps/s, "
        f"{virtual_seconds / seconds:.0f} virtual seconds/s"
    )
    click.echo(
        "reached: " + ", ".join(f"{name} {count}" for name, count in sorted(reached.items()))
    )
    missing = never_reached(reached)
    if missing:
        click.echo("never reached: " + ", ".join(missing))
    if short:
        click.echo(f"fewer crashes or operations than required: {short}")
    click.echo(f"{seeds - len(failed)} passed, {len(failed)} failed")
    is_blind = bool(missing) and length == "standard" and seeds >= ALL_REACHED_SEEDS
    if failed or is_blind:
        raise SystemExit(1)


if __name__ == "__main__":
    main()
