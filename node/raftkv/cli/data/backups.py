"""`raftkv backups`."""

import click

from raftkv.backup.lineage import find_histories
from raftkv.backup.repository import Repository
from raftkv.cli.data.report import reporting_errors
from raftkv.cli.support.options import output_option
from raftkv.cli.support.printing import print_listing
from raftkv.cli.support.streams import OutputFormat
from raftkv.times import format_time

_HEADER = (
    "taken at", "cluster", "revision", "bytes", "verified", "restorable times", "url", "encrypted",
)  # fmt: skip


@click.command("backups")
@click.argument("url")
@output_option
def backups_command(*, url: str, form: OutputFormat) -> None:
    """List the backups under URL, oldest first, and the times that can be restored.

    An unverified backup is left by an interrupted run. Restorable times cover the periods when
    `raftkv backup follow` was running; use them with `raftkv restore URL --before TIME`. The
    segments of the archive are counted with the backup that they follow.

    For credentials, see `raftkv backup run --help`.
    """
    with reporting_errors():
        repository = Repository(url)
        listing = repository.scan()
        encrypted = set(filter(repository.is_encrypted, listing.backups))
    spans, segments = {}, {}
    for history in find_histories(repository, listing):
        spans.update(history.timeline.spans_by_backup())
        segments.update(history.timeline.segments_by_backup())
    listed = []
    rows: list[tuple[object, ...]] = []
    for each in listing.backups:
        times = [tuple(map(format_time, span)) for span in spans.get(each.path, ())]
        fields: dict[str, object] = {
            "taken_at": format_time(each.taken_ms, "seconds"),
            "cluster_id": each.cluster_id,
            "revision": each.revision,
            "size_bytes": each.size_bytes,
            "verified": each.is_verified,
        }
        marks = [segment.is_encrypted for segment in segments.get(each.path, ())]
        state = "yes" if each in encrypted else "no"
        if others := marks.count(each not in encrypted):
            state += f", except {others} of {len(marks)} segments"
        text = ", ".join(f"{start} to {end}" for start, end in times)
        rows.append((*fields.values(), text or None, repository.url_of(each.path), state))
        fields |= {"encrypted": each in encrypted, "unencrypted_segments": marks.count(False)}
        fields["moments"] = [{"from": start, "to": end} for start, end in times]
        listed.append(fields | {"url": repository.url_of(each.path)})
    print_listing(form, listed, _HEADER, rows)
