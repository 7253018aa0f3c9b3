"""`raftkv apply`. The comparison and the writes are in `raftkv.interchange.plans`."""

from collections import Counter
from difflib import unified_diff
from itertools import islice
from pathlib import Path
from typing import Final

import click

from raftkv.cli.data.interchange_input import WriteProgress, input_options, keys_text, open_input
from raftkv.cli.support.errors import CommandError
from raftkv.cli.support.options import client_options, fence_option, note_unused
from raftkv.cli.support.printing import one_line, print_json, print_note, text_fields
from raftkv.cli.support.session import Session
from raftkv.cli.support.streams import OutputFormat
from raftkv.client import Client, Fence
from raftkv.interchange import plans
from raftkv.interchange.inputs import KeyForm
from raftkv.interchange.plans import Plan
from raftkv.interchange.records import Format
from raftkv.interchange.transfer import check_value_limit

_DRIFT_EXIT_CODE: Final = 5
# difflib takes quadratic time or worse, so larger values are summarized.
_DIFF_LINES_MAX: Final = 2000
_DIFF_CHARACTERS_MAX: Final = 8000  # of the lines that are printed for one key
_SIGNS: Final = {"create": "+", "update": "~", "delete": "-"}


@click.command("apply")
@click.option("-f", is_flag=True, expose_value=False, help="Ignored; allows `apply -f PATH`.")
@input_options
@click.option("--prune", is_flag=True, help="Delete the keys under --prefix that are not in PATH.")
@click.option(
    "--max-deletes",
    type=click.IntRange(min=0),
    metavar="N",
    help="Fail if --prune would delete more than N keys.",
)
@click.option("--force", is_flag=True, help="Prune even if --prefix looks like a mistake.")
@click.option("--dry-run", is_flag=True, help="Show the differences and change nothing.")
@click.option("--exit-code", is_flag=True, help="With --dry-run, exit with 5 if anything differs.")
@click.option("--atomic", is_flag=True, help="Fail if the changes do not fit one transaction.")
@fence_option
@client_options
def apply_command(
    session: Session,
    *,
    path: Path,
    prefix: str,
    file_format: Format | None,
    encoding: str | None,
    key_form: KeyForm | None,
    exclude: tuple[str, ...],
    no_ignore: bool,
    allow_empty: bool,
    prune: bool,
    max_deletes: int | None,
    force: bool,
    dry_run: bool,
    exit_code: bool,
    atomic: bool,
    fence: Fence | None,
) -> None:
    """Make a prefix match a file or folder, writing only the keys that differ.

    Up to 128 changes and 3 MiB are applied atomically. Larger updates print a note and use several
    transactions. Exits with 4 if another client modifies one of these keys in the meantime, or if
    two runs with --prune or --atomic overlap.

    With a folder, --format yaml or json reads each YAML and JSON file in it as a tree.

    \b
        raftkv apply config.yaml --prefix config/ --prune --dry-run
        raftkv apply config.yaml --prefix config/ --prune
        raftkv apply config/ --format yaml --prefix config/ --prune --max-deletes 10
    """  # noqa: D301 click needs a literal \b
    if prune and not prefix:
        raise click.UsageError("--prune requires a non-empty --prefix")
    if exit_code and not dry_run:
        raise click.UsageError("--exit-code requires --dry-run")
    if not prune:
        note_unused("without --prune", "max_deletes", "force")
    written = WriteProgress()

    async def check(client: Client, plan: Plan) -> None:
        await check_value_limit(client, plan.largest)
        await plans.check_missing_values(client, records)
        await plans.check_ignored_files(client, records, prune=prune)
        _check_plan(plan, max_deletes=max_deletes, force=force, atomic=atomic)

    async def preview(client: Client) -> Plan:
        plan = await plans.plan_apply(client, records, prune=prune)
        _print_plan(plan, session.form, dry_run=True)
        await check(client, plan)
        return plan

    async def write(client: Client) -> Plan:
        is_exclusive = prune or atomic
        planned = plans.planned(client, records, prune=prune, is_exclusive=is_exclusive)
        async with planned as (plan, own_fence):
            await check(client, plan)
            with written.bar(len(plan.changes), plan.largest) as progress:
                await plans.apply_plan(client, plan, progress, fence or own_fence)
        return plan

    with (
        open_input(
            session,
            path,
            prefix=prefix,
            file_format=file_format,
            encoding=encoding,
            key_form=key_form,
            exclude=exclude,
            no_ignore=no_ignore,
            allow_empty=allow_empty,
        ) as records,
        written.reporting_failure(),
    ):
        if prune and not records.keys:
            raise CommandError(f"{path} has no keys, so --prune would delete the whole prefix")
        plan = session.run(preview) if dry_run else session.run(write, prefer_leader=True)
    if not dry_run:
        _print_plan(plan, session.form, dry_run=False)
    elif exit_code and plan.changes:
        raise SystemExit(_DRIFT_EXIT_CODE)


def _check_plan(plan: Plan, *, max_deletes: int | None, force: bool, atomic: bool) -> None:
    deletes = plan.deletes
    would_delete = f"--prune would delete {keys_text(len(deletes))}"
    if max_deletes is not None and len(deletes) > max_deletes:
        raise CommandError(
            f"{would_delete}, but --max-deletes allows {max_deletes:,}; nothing was changed"
        )
    if plan.doubt is not None and not force:
        raise CommandError(
            f"{would_delete}, more than half of the prefix, and {plan.doubt}; nothing was changed."
            "\nCheck --prefix for an unset variable. If this is intended, add --force."
        )
    if len(plan.transactions) > 1:
        reason = f"{len(plan.changes):,} changes need {len(plan.transactions):,} transactions"
        if atomic:
            raise CommandError(f"{reason}, but --atomic allows only one; nothing was changed")
        print_note(f"Note: not atomic: {reason}, and readers can see intermediate states.")
    if leased := sum(record.is_leased for record in deletes):
        print_note(f"Note: --prune includes {keys_text(leased)} with a lease; see --exclude.")


def _print_plan(plan: Plan, form: OutputFormat, *, dry_run: bool) -> None:
    """List the changes. Only a dry run shows values, which keeps them out of deployment logs."""
    if form is OutputFormat.JSON:
        changes = [
            {"action": change.action, **text_fields("key", change.record.key)}
            for change in plan.changes
        ]
        print_json(
            {
                "changes": changes,
                "unchanged": plan.unchanged_keys,
                "not_pruned": plan.extra_keys,
                "transactions": len(plan.transactions),
                "dry_run": dry_run,
            }
        )
        return
    for change in plan.changes:
        is_leased = change.action == "delete" and change.record.is_leased
        mark = " (leased)" if is_leased and dry_run else ""
        click.echo(f"{_SIGNS[change.action]} {one_line(change.record.key)}{mark}")
        if dry_run:
            for line in _diff(change.old_value, change.record.value):
                click.echo(f"    {line}")
    counts = Counter(change.action for change in plan.changes)
    summary = ", ".join(
        f"{counts[action]:,} {f'to {action}' if dry_run else f'{action}d'}"
        for action in ("create", "update", "delete")
    )
    summary += f", {plan.unchanged_keys:,} unchanged"
    if plan.extra_keys:
        summary += f", {plan.extra_keys:,} not in the input (kept without --prune)"
    click.echo(f"{summary} (dry run)" if dry_run else summary)


def _diff(old: bytes, new: bytes) -> list[str]:
    summary = [f"({len(old):,} bytes -> {len(new):,} bytes)"]
    try:
        before, after = (data.decode().split("\n") if data else [] for data in (old, new))
    except UnicodeDecodeError:
        return summary
    if len(before) + len(after) > _DIFF_LINES_MAX:
        return summary
    lines = [one_line(line) for line in islice(unified_diff(before, after, lineterm=""), 3, None)]
    if sum(map(len, lines)) > _DIFF_CHARACTERS_MAX:
        return summary
    return ["..." if line.startswith("@@") else line for line in lines]
