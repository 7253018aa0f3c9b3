"""`raftkv watch`: stream changes."""

from functools import partial
from typing import Final

import click

from raftkv.cli.keys.options import key_or_prefix, prefix_option
from raftkv.cli.support.options import bytes_of, client_options
from raftkv.cli.support.printing import item_fields, one_line, print_json_line, text_fields
from raftkv.cli.support.session import Session
from raftkv.cli.support.streams import OutputFormat, check_reader, is_terminal
from raftkv.client import Client, Event

_CHECK_SECONDS: Final = 0.25


@click.command("watch")
@click.argument("key", required=False)
@prefix_option("Watch all keys with this prefix ('' for all). Without a value, KEY is the prefix.")
@click.option(
    "--from",
    "--after",
    "from_revision",
    type=click.IntRange(min=0),
    metavar="REVISION",
    help="Start with the changes after this revision.  [default: now]",
)
@click.option("--prev", "--prev-kv", is_flag=True, help="Also show the previous value.")
@click.option(
    "--count",
    type=click.IntRange(min=1),
    metavar="N",
    help="Exit after N changes.  [default: never]",
)
@client_options
def watch_command(
    session: Session,
    *,
    key: str | None,
    prefix: str | None,
    from_revision: int | None,
    prev: bool,
    count: int | None,
) -> None:
    """Print each change to KEY until Ctrl-C.

    After a broken connection, the watch resumes on any node without losing or repeating a change.
    --timeout applies only to the first connection. With -o json, each change is one line of JSON.

    \b
        raftkv watch greeting
        raftkv watch --prefix users/ --from 12 -o json
    """  # noqa: D301 click needs a literal \b
    key, prefix = key_or_prefix(key, prefix)
    if (key is None) == (prefix is None):
        raise click.UsageError("specify either KEY or --prefix")

    async def call(client: Client) -> None:
        watched = client.watch(
            key=None if key is None else bytes_of(key),
            prefix=None if prefix is None else bytes_of(prefix),
            from_revision=from_revision,
            prev=prev,
        )
        async with watched as watch:
            if session.form is OutputFormat.TABLE:
                click.echo(
                    f"watching from revision {watch.revision}; press Ctrl-C to stop", err=True
                )
            seen = 0
            while seen != count:
                try:
                    event = await watch.get(_CHECK_SECONDS)
                except TimeoutError:
                    check_reader()  # `raftkv watch | grep -m1` must not wait for another change
                    continue
                assert event is not None
                _print_event(event, session.form, with_prev=prev)
                seen += 1

    try:
        session.run(call)
    except KeyboardInterrupt:
        raise SystemExit(130) from None


def _print_event(event: Event, form: OutputFormat, *, with_prev: bool) -> None:
    if form is OutputFormat.JSON:
        fields: dict[str, object] = {"event": event.kind, "revision": event.revision}
        item = event.item
        fields |= text_fields("key", event.key) if item is None else item_fields(item)
        if with_prev:
            fields["prev"] = None if event.prev is None else item_fields(event.prev)
        print_json_line(fields)
        return
    shown = partial(one_line, for_pipe=form is OutputFormat.RAW and not is_terminal())
    line = f"{event.revision} {event.kind} {shown(event.key)}"
    if event.item is not None:
        line += f" = {shown(event.item.value)}"
    if with_prev and event.prev is not None:
        line += f" (previous: {shown(event.prev.value)})"
    click.echo(line if form is OutputFormat.TABLE else line.encode())
