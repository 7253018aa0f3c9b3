"""`raftkv keygen`, and the encryption options of the backup and restore commands."""

import os
from typing import Final

import click

from raftkv.backup.encryption import generate_key

_VARIABLE: Final = "RAFTKV_ENCRYPTION_KEYS"

# click would ignore an empty variable, and a script's unset path would then turn encryption off.
keys_option: Final = click.option(
    "--encryption-keys",
    metavar="FILE",
    callback=lambda _context, _option, file: os.environ.get(_VARIABLE) if file is None else file,
    help="A file of keys from `raftkv keygen`, one per line. The first encrypts, and all decrypt."
    f"  [env: {_VARIABLE}]",
)
allow_plain_option: Final = click.option(
    "--allow-unencrypted",
    is_flag=True,
    envvar="RAFTKV_ALLOW_UNENCRYPTED",
    help="Without keys, write plain text even if the newest backup there is encrypted."
    "  [env: RAFTKV_ALLOW_UNENCRYPTED]",
)


@click.command("keygen")
def keygen_command() -> None:
    """Print a new key for encrypting backups.

    \b
        (umask 077; set -C; raftkv keygen > backup.keys)
        raftkv backup run --to s3://backups/raftkv --encryption-keys backup.keys

    Keep a copy in a safe place: if the key is lost, so are the backups. To rotate, add a new key
    as the first line, and keep the others. Keys and backups have the formats of `age`.
    """  # noqa: D301 - click needs the control character
    click.echo(generate_key())
