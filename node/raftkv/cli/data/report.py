"""The --report option, through which a Kubernetes Job passes its result to the operator."""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from raftkv.backup.errors import BackupError
from raftkv.cli.data.output_names import is_stream, open_stream
from raftkv.cli.support.errors import CommandError
from raftkv.cli.support.printing import print_json_line, print_note, print_outcome
from raftkv.cli.support.streams import OutputFormat
from raftkv.files.ownership import keeping_owner

if TYPE_CHECKING:
    from raftkv.cli.support.session import Session

report_option: Final = click.option(
    "--report",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Also write the result to this file as one line of JSON, with `error` after a failure.",
)


@contextmanager
def reporting_errors(
    report: Path | None = None, status: Mapping[str, Any] | None = None
) -> Iterator[None]:
    """Convert a `BackupError` to a command error, and write any failure to the report."""
    try:
        yield
    except BackupError as error:
        code = {} if error.code is None else {"code": error.code}
        write_report(report, {**(status or {}), "error": str(error), **code})
        raise CommandError(str(error)) from None
    except click.ClickException as error:
        write_report(report, {**(status or {}), "error": error.format_message()})
        raise


def report_result(
    session: Session, report: Path | None, result: Mapping[str, Any], summary: str
) -> None:
    """Write a result to the report and print it: ``summary`` on a terminal, otherwise JSON."""
    is_written = write_report(report, result)
    if session.form is OutputFormat.TABLE:
        print_outcome(session.form, result, summary)
    else:
        print_json_line(result)
    if not is_written:
        raise CommandError(f"the operation succeeded, but {report} was not written")


def write_report(report: Path | None, result: Mapping[str, Any]) -> bool:
    """Replace the content of the report file, if there is one. Return False if that fails."""
    if report is None:
        return True
    line = (json.dumps(result, ensure_ascii=False) + "\n").encode(errors="backslashreplace")
    try:
        if is_stream(str(report)):
            with open_stream(str(report)) as stream:
                stream.write(line)
                stream.flush()
        else:
            with keeping_owner(report):
                report.write_bytes(line)
    except OSError as error:
        print_note(f"Note: cannot write {report}: {error.strerror}")
        return False
    return True
