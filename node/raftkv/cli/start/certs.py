"""`raftkv certs`: create the built-in CA of a cluster."""

import re
import time
from pathlib import Path
from typing import Final

import click

from raftkv.cli.support.new_names import check_new_name
from raftkv.cli.support.printing import print_note
from raftkv.files.ownership import keeping_owner
from raftkv.server.tls.certificates import (
    CA_DAYS,
    CERTIFICATE_FILE,
    KEY_FILE,
    extend_ca,
    write_ca,
)

_HOST: Final = re.compile(r"[\w-]+(\.[\w-]+)+")

_EPILOG: Final = """\b
A cluster of three machines:
    raftkv certs certs n1.example.com n2.example.com n3.example.com
    raftkv node --ca-dir certs ...

\b
Before you add a machine with another name:
    raftkv certs --extend certs n4.example.com

Copy DIR to every node. Give clients only ca.crt. An existing CA is never overwritten.
"""


@click.command("certs", epilog=_EPILOG)
@click.argument("name", metavar="DIR", type=click.Path(file_okay=False), callback=check_new_name)
@click.argument("hosts", metavar="[HOST]...", nargs=-1)
@click.option(
    "--extend",
    is_flag=True,
    help="Make the existing CA in DIR valid for each HOST too. Its key stays the same.",
)
def certs_command(*, name: str, hosts: tuple[str, ...], extend: bool) -> None:
    """Create a CA from which nodes issue their own certificates.

    Each HOST is the name or domain of a node. The CA is valid for no other names except localhost.
    It is valid for every IP address, so addresses need not be listed.
    """
    directory = Path(name)
    if extend:
        _extend(directory, hosts)
        return
    if _HOST.fullmatch(name) and name not in hosts and not directory.exists():
        print_note(f"Warning: {name} is taken as the directory ./{name}, and not as a HOST.")
    try:
        with keeping_owner(directory):
            write_ca(directory, hosts, time.time())
    except FileExistsError as error:
        raise click.ClickException(
            f"{error.filename or error} exists; choose another DIR, or add hosts with --extend"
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


def _extend(directory: Path, hosts: tuple[str, ...]) -> None:
    if not hosts:
        raise click.UsageError("--extend needs at least one HOST")
    try:
        with keeping_owner(directory / CERTIFICATE_FILE):
            extend_ca(directory, hosts)
    except OSError as error:
        raise click.ClickException(f"{error.filename}: {error.strerror}") from None
    except ValueError as error:
        raise click.ClickException(str(error)) from None
    click.echo(
        f"{directory / CERTIFICATE_FILE} permits {', '.join(hosts)}.\n"
        "Copy it to all nodes and clients before you add the new node. Nodes need no restart."
    )
