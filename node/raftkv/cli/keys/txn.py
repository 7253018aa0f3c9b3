"""`raftkv txn`: run a transaction written as a script or as JSON."""

from typing import BinaryIO

import click

from raftkv.cli.keys.options import WRITE_OPTIONS
from raftkv.cli.keys.txn_script import parse_script
from raftkv.cli.support.errors import ConditionError
from raftkv.cli.support.options import client_options, with_options
from raftkv.cli.support.printing import item_fields, one_line, print_outcome, printable
from raftkv.cli.support.session import Session
from raftkv.cli.support.streams import OutputFormat, read_input
from raftkv.client import Fence
from raftkv.client.txn import (
    CounterResult,
    DeleteResult,
    GetResult,
    OpResult,
    PutResult,
    TxnCalls,
    TxnResult,
)
from raftkv.text_files import decode_text


@click.command("txn")
@click.argument("file", type=click.File("rb"), default="-")
@with_options(WRITE_OPTIONS)
@client_options
def txn_command(
    session: Session, *, file: BinaryIO, fence: Fence | None, idempotency_key: str | None
) -> None:
    """Run a transaction from FILE (default: standard input).

    If all comparisons succeed, the `then` operations are applied; otherwise the `else` operations
    are, and the exit code is 4. Each list holds up to 128 operations, applied at one revision.

    \b
        raftkv txn <<'END'
        if value stock = 1
        if absent sold
        then delete stock
        then put sold 'ann and bob'
        else get sold
        END

    \b
    Compares:   if value KEY SIGN VALUE      SIGN is =, !=, < or >
                if version KEY SIGN N        also mod_revision, create_revision
                if lease KEY SIGN ID
                if exists KEY
                if absent KEY
    Operations: put KEY VALUE, get KEY, delete KEY, append KEY VALUE,
                increment KEY [N], delete_prefix PREFIX

    Words are split and quoted as in a shell, and # at the start of a word starts a comment. FILE
    may also contain the HTTP API's JSON: {"compare": [...], "success": [...], "failure": [...]}.
    """  # noqa: D301 click needs a literal \b
    data = read_input(file, "lines such as `then put KEY VALUE` (see --help)")
    script = None
    try:
        text = decode_text(data, "surrogateescape")
        if not text.lstrip().startswith("{"):
            script = parse_script(text)
    except ValueError as error:
        raise click.UsageError(f"{error}; see `raftkv txn --help`") from None

    async def call(client: TxnCalls) -> TxnResult:
        if script is None:
            return await client.commit_txn(text, fence, idempotency_key)
        txn = client.txn().when(*script.compares).then(*script.then).otherwise(*script.otherwise)
        return await txn.commit(fence=fence, idempotency_key=idempotency_key)

    result = session.call(TxnCalls, call)
    _print_result(result, session.form)
    if not result.succeeded:
        raise ConditionError("a comparison failed, so the `else` operations were applied")


def _print_result(result: TxnResult, form: OutputFormat) -> None:
    fields = {
        "succeeded": result.succeeded,
        "revision": result.revision,
        "replayed": result.replayed,
        "results": [_fields(each) for each in result.results],
    }
    status = "succeeded" if result.succeeded else "comparison failed"
    lines = [f"{status} at revision {result.revision}", *map(_describe, result.results)]
    items = [each.item for each in result.results if isinstance(each, GetResult)]
    values = b"".join((b"" if item is None else item.value) + b"\n" for item in items)
    print_outcome(form, fields, "\n  ".join(lines), pipe=values)


def _fields(result: OpResult) -> dict[str, object]:
    match result:
        case PutResult():
            return {"version": result.version}
        case CounterResult():
            return {"value": result.value, "version": result.version}
        case GetResult():
            return {"item": None if result.item is None else item_fields(result.item)}
        case DeleteResult():
            return {"deleted": result.deleted}


def _describe(result: OpResult) -> str:
    match result:
        case PutResult():
            return f"stored, version {result.version}"
        case CounterResult():
            return f"incremented to {result.value}"
        case GetResult(None):
            return "key not found"
        case GetResult():
            assert result.item is not None
            return f"{one_line(result.item.key)} = {printable(result.item.value)}"
        case DeleteResult():
            return f"deleted {result.deleted}"
