"""`raftkv certs`: what a cluster needs for encrypted connections."""

import time
from pathlib import Path
from typing import Final

import click

from raftkv.server.tls.certificates import (
    AUTHORITY_DAYS,
    CERTIFICATE_FILE,
    KEY_FILE,
    write_authority,
)

_EPILOG: Final = """\b
A cluster of three machines:
    raftkv certs certs n1.example.com n2.example.com n3.example.com
    raftkv node --authority certs ...

Copy DIR to all nodes, and ca.crt alone to clients. An existing authority is never replaced.
"""


@click.command("certs", epilog=_EPILOG)
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path, file_okay=False))
@click.argument("hosts", metavar="[HOST]...", nargs=-1)
def certs_command(*, directory: Path, hosts: tuple[str, ...]) -> None:
    """Make an authority, from which nodes make their own certificates.

    HOST is where a node is found: a name, a domain, an address, or a network such as 10.0.0.0/8.
    Certificates are valid there and on the node's own machine, nowhere else.
    """
    try:
        write_authority(directory, hosts, time.time())
    except FileExistsError as error:
        raise click.ClickException(f"{error.filename or error} exists; name another DIR") from None
    except OSError as error:
        raise click.ClickException(f"cannot write to {directory}: {error.strerror}") from None
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    click.echo(
        f"{directory / KEY_FILE} makes certificates of this cluster: only its nodes may read it.\n"
        f"Start each node with: raftkv node --authority {directory} ...\n"
        f"Clients trust {directory / CERTIFICATE_FILE}, for {AUTHORITY_DAYS // 365} years: "
        f"raftkv --cacert, curl --cacert."
    )
