"""The `raftkv-operator` command.

Heavy imports are deferred until the SIGTERM handler is installed. As PID 1 of a container, the
process ignores signals that have no handler, so a deleted pod would hang for its grace period.
"""

import signal
import socket
import sys
from types import FrameType

import click

from raftkv_operator import __version__

# Each of these means all addresses of every IP family that the machine has.
_ALL_ADDRESSES = ("", "0.0.0.0", "::", "[::]")  # noqa: S104 - chosen by the user


@click.command(
    context_settings={
        "auto_envvar_prefix": "RAFTKV_OPERATOR",
        "help_option_names": ["-h", "--help"],
        "show_default": True,
    }
)
@click.option("--namespaces", default="", help="Comma-separated namespaces to watch; all if empty.")
@click.option(
    "--own-namespace",
    help="The namespace that the operator runs in. Omit when running outside Kubernetes.",
)
@click.option(
    "--lease-namespace",
    default="default",
    help="Namespace of the Lease if --own-namespace is unset.",
)
@click.option(
    "--release",
    help="Release name. Operators of different releases run concurrently, each for its own "
    "namespaces. If unset, only one operator is active per Lease namespace.",
)
@click.option(
    "--openshift",
    default="auto",
    type=click.Choice(["auto", "true", "false"]),
    help="Let the platform assign user and group IDs to pods. auto detects OpenShift.",
)
@click.option("--identity", help="Lease holder identity. Defaults to the host name.")
@click.option("--metrics-addr", default="127.0.0.1:8080", help="HOST:PORT of /metrics and /livez.")
@click.option(
    "--resync-seconds",
    default=30.0,
    type=click.FloatRange(min=1),
    help="Interval between periodic reconciliations of each cluster.",
)
@click.option(
    "--log-level",
    default="info",
    type=click.Choice(["debug", "info", "warning"]),
    help="Minimum log level.",
)
@click.option(
    "--log-format",
    default="text",
    type=click.Choice(["text", "json"]),
    help="Format of the log on standard error.",
)
@click.option("--crash-at", hidden=True, help="For tests: exit at this crash point.")
@click.version_option(__version__)
def main(
    *,
    namespaces: str,
    own_namespace: str | None,
    lease_namespace: str,
    release: str | None,
    openshift: str,
    identity: str | None,
    metrics_addr: str,
    resync_seconds: float,
    log_level: str,
    log_format: str,
    crash_at: str | None,
) -> None:
    """Run RaftKV clusters on Kubernetes. Options can also be set as RAFTKV_OPERATOR_<OPTION>."""
    signal.signal(signal.SIGTERM, _exit_on_signal)
    import uvloop  # noqa: PLC0415 - slow imports follow the signal handler

    from raftkv_operator.controller.failpoints import Failpoints  # noqa: PLC0415
    from raftkv_operator.controller.runtime import Settings, operate  # noqa: PLC0415
    from raftkv_operator.log import configure_logging  # noqa: PLC0415
    from raftkv_operator.model.errors import KubeError  # noqa: PLC0415

    host, _, port = metrics_addr.rpartition(":")
    if not port.isdecimal():
        raise click.UsageError(f"--metrics-addr must be HOST:PORT, not {metrics_addr!r}")
    try:
        failpoints = Failpoints(crash_at or None)
    except ValueError as error:
        raise click.UsageError(f"--crash-at: {error}") from error
    configure_logging(level=log_level.upper(), is_json=log_format == "json")
    settings = Settings(
        namespaces=tuple(part.strip() for part in namespaces.split(",") if part.strip()),
        own_namespace=own_namespace or None,
        lease_namespace=own_namespace or lease_namespace,
        release=release or None,
        assigns_users={"true": True, "false": False}.get(openshift),
        identity=identity or socket.gethostname(),
        metrics_host=None if host in _ALL_ADDRESSES else host.strip("[]"),
        metrics_port=int(port),
        resync_seconds=resync_seconds,
    )
    try:
        uvloop.run(operate(settings, failpoints))
    except (KubeError, OSError) as error:
        raise click.ClickException(str(error)) from error


def _exit_on_signal(_number: int, _frame: FrameType | None) -> None:
    """Exit during startup. The running operator installs its own handler."""
    sys.exit(0)
