"""`raftkv txn`: a transaction from JSON or from a small language."""

from typing import BinaryIO

import click

from raftkv.cli.common import ConditionError, Form, Session, client_options, read_input
from raftkv.cli.keys import WRITE_OPTIONS, with_options
from raftkv.cli.printing import item_fields, one_line, print_answer, printable
from raftkv.cli.txn_script import parse_script
from raftkv.client import Client, Fence, TxnResult
from raftkv.client.txn import CounterResult, DeleteResult, GetResult, OpResult, PutResult
from raftkv.text_files import decode_text


@click.command("txn")
@click.argument("file", type=click.File("rb"), default="-")
@with_options(WRITE_OPTIONS)
@client_options
def txn_command(
    session: Session, *, file: BinaryIO, fence: Fence | None, idempotency_key: str | None
) -> None:
    """Do several things at once, or none: FILE (default: standard input) says what.

    If all compares hold, the operations after `then` are done, else those after `else`; up to
    128, at one revision. Exits with 4 if a compare does not hold.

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

    Words are split and quoted as in a shell, and a word that begins with # begins a comment. FILE
    may also be the JSON of the HTTP API: {"compare": [...], "success": [...], "failure": [...]}.
    """  # noqa: D301 click wants the character
    data = read_input(file, "lines such as `then put KEY VALUE` (see --help)")
    script = None
    try:
        text = decode_text(data, "surrogateescape")
        if not text.lstrip().startswith("{"):
            script = parse_script(text)
    except ValueError as error:
        raise click.UsageError(f"{error}; see `raftkv txn --help`") from None

    async def call(client: Client) -> TxnResult:
        if script is None:
            return await client.commit_txn(text, fence, idempotency_key)
        txn = client.txn().when(*script.compares).then(*script.then).otherwise(*script.otherwise)
        return await txn.commit(fence=fence, idempotency_key=idempotency_key)

    result = session.run(call)
    _print_result(result, session.form)
    if not result.succeeded:
        raise ConditionError("a compare does not hold: what is under `else` was done instead")


def _print_result(result: TxnResult, form: Form) -> None:
    fields = {
        "succeeded": result.succeeded,
        "revision": result.revision,
        "replayed": result.replayed,
        "results": [_fields(each) for each in result.results],
    }
    what = "done" if result.succeeded else "a compare does not hold"
    sentences = [f"{what}, at revision {result.revision}", *map(_sentence, result.results)]
    items = [each.item for each in result.results if isinstance(each, GetResult)]
    values = b"".join((b"" if item is None else item.value) + b"\n" for item in items)
    print_answer(form, fields, "\n  ".join(sentences), pipe=values)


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


def _sentence(result: OpResult) -> str:
    match result:
        case PutResult():
            return f"stored, version {result.version}"
        case CounterResult():
            return f"the sum is {result.value}"
        case GetResult(None):
            return "there is no such key"
        case GetResult():
            assert result.item is not None
            return f"{one_line(result.item.key)} = {printable(result.item.value)}"
        case DeleteResult():
            return f"deleted {result.deleted}"
