"""`raftkv certs`: create the built-in CA of a cluster."""

import time
from pathlib import Path
from typing import Final

import click

from raftkv.server.tls.certificates import (
    CA_DAYS,
    CERTIFICATE_FILE,
    KEY_FILE,
    write_ca,
)

_EPILOG: Final = """\b
A cluster of three machines:
    raftkv certs certs n1.example.com n2.example.com n3.example.com
    raftkv node --ca-dir certs ...

Copy DIR to every node. Give clients only ca.crt. An existing CA is never overwritten.
"""


@click.command("certs", epilog=_EPILOG)
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path, file_okay=False))
@click.argument("hosts", metavar="[HOST]...", nargs=-1)
def certs_command(*, directory: Path, hosts: tuple[str, ...]) -> None:
    """Create a CA from which nodes issue their own certificates.

    Each HOST is the name or domain of a node. The CA is valid for no other names except localhost.
    It is valid for every IP address, so addresses need not be listed.
    """
    try:
        write_ca(directory, hosts, time.time())
    except FileExistsError as error:
        raise click.ClickException(
            f"{error.filename or error} exists; choose another DIR"
        ) from None
    except OSError as error:
        raise click.ClickException(f"cannot write to {directory}: {error.strerror}") from None
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    click.echo(
        f"{directory / KEY_FILE} signs this cluster's certificates. Keep it on the nodes only.\n"
        f"Start each node with: raftkv node --ca-dir {directory} ...\n"
        f"Clients trust {directory / CERTIFICATE_FILE} (valid for {CA_DAYS // 365} years): "
        f"raftkv --cacert, curl --cacert."
    )
