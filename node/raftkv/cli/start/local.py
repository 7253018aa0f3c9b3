"""`raftkv local`: a development cluster on this machine.

Starts one `raftkv node` process per member and reports what happens to them. The nodes exit with
this process, even if it is killed. A node that was killed is restarted after a delay, so that
failover and catch-up can be observed; a node that failed on its own stays down.
"""

import asyncio
import http.client
import json
import shlex
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Coroutine, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Final

import click

from raftkv.cli.support.options import note_unused
from raftkv.cli.support.printing import one_line, print_table
from raftkv.cli.support.quantity_types import duration
from raftkv.client import AccessError, Client, ClientError
from raftkv.client.model import JsonObject
from raftkv.files.ownership import note_foreign_data

PORT_STEP: Final = 10
POLL_SECONDS: Final = 0.2
STATUS_TIMEOUT_SECONDS: Final = 1.0
STARTUP_SECONDS_MAX: Final = 60.0
STOP_SECONDS_MAX: Final = 10.0
# Records the node count and ports in --data, because members find each other by port.
LAYOUT_FILE: Final = "local.json"


class LocalNode:
    """One member's process and its last known status."""

    def __init__(
        self, name: str, port: int, directory: Path, peers: str, extra_arguments: Sequence[str]
    ) -> None:
        self.name = name
        self.port = port
        self.log = directory / f"{name}.log"
        self.arguments = [
            "node", "--id", name, "--addr", f"127.0.0.1:{port}", "--peers", peers,
            "--data", str(directory / name), *extra_arguments,
        ]  # fmt: skip
        self.process: asyncio.subprocess.Process | None = None
        self.exited_at: float | None = None  # time.monotonic(); None while running
        # None if it does not respond. If it requires credentials, this has only "is_ready".
        self.status: JsonObject | None = None
        # As of its last response. A killed node may stop responding a poll before its exit shows.
        self.was_leading = False

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    @property
    def has_exited(self) -> bool:
        return self.process is not None and self.process.returncode is not None

    @property
    def was_killed(self) -> bool:
        """Whether the process was stopped externally: by a signal, or by draining on SIGTERM."""
        return self.process is not None and (self.process.returncode or 0) <= 0 and self.has_exited

    async def start(self) -> None:
        """Start or restart the process, appending to its log."""
        with self.log.open("ab") as log:
            self.process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-m",
                "raftkv",
                *self.arguments,
                # The pipe closes even if this process is killed, so no node is orphaned.
                "--stop-at-eof",
                stdin=asyncio.subprocess.PIPE,
                stdout=log,
                stderr=log,
                # Ctrl-C must reach only this process, which then stops the nodes.
                start_new_session=True,
            )
        self.exited_at = None

    async def stop(self) -> None:
        """Stop the process cleanly, without waiting for load balancers."""
        if self.process is None or self.has_exited:
            return
        # The second signal skips the drain (`raftkv.server.process.drain`).
        for number in (signal.SIGTERM, signal.SIGINT):
            self.process.send_signal(number)
        try:
            async with asyncio.timeout(STOP_SECONDS_MAX):
                await self.process.wait()
        except TimeoutError:
            self.process.kill()
            await self.process.wait()

    def probe(self) -> JsonObject | None:
        """Return what the node reveals without credentials, or None if it does not respond."""
        link = http.client.HTTPConnection("127.0.0.1", self.port, timeout=STATUS_TIMEOUT_SECONDS)
        try:
            with closing(link):
                link.request("GET", "/readyz")
                return {"is_ready": link.getresponse().status == 200}
        except OSError, http.client.HTTPException:
            return None

    def last_log_line(self) -> str:
        lines = self.log.read_text(errors="replace").strip().splitlines()
        return lines[-1] if lines else "the log is empty"

    def exit_reason(self) -> str:
        assert self.process is not None
        code = self.process.returncode
        if code is not None and code < 0:
            return f"killed by {signal.Signals(-code).name}"
        if code == 0:
            return "stopped cleanly"
        return f"exit code {code}; last log line: {self.last_log_line()}"


@click.command("local")
@click.option(
    "--nodes",
    type=click.IntRange(1, 9),
    default=3,
    show_default=True,
    help="Number of nodes.",
)
@click.option(
    "--data",
    "--data-dir",
    metavar="DIR",
    type=click.Path(path_type=Path, file_okay=False),
    help="Data directory.  [default: a temporary directory, deleted on exit]",
)
@click.option(
    "--port",
    type=click.IntRange(1, 65000),
    default=7400,
    show_default=True,
    help="Client port of the first node. Each further node adds 10; peer ports add 1.",
)
@click.option(
    "--restart-after",
    type=duration("", "1d"),
    default="10s",
    show_default=True,
    help="Restart a killed node after this delay.",
)
@click.option(
    "--no-restart",
    is_flag=True,
    help="Do not restart killed nodes; print the command that starts them instead.",
)
def local_command(
    *, nodes: int, data: Path | None, port: int, restart_after: float, no_restart: bool
) -> None:
    """Run a cluster on this machine until Ctrl-C.

    Prints example curl commands, then reports elections and failures. A node that you kill is
    restarted after a delay; a node that fails on its own is not.
    """
    if no_restart:
        note_unused("with --no-restart", "restart_after")
    ports = [port + PORT_STEP * number for number in range(nodes)]
    for each in ports:
        _check_port_is_free(each)
        _check_port_is_free(each + 1)
    with ExitStack() as stack:
        extra_arguments: tuple[str, ...] = ()
        if data is None:
            # A node that was started manually may still be creating files during the deletion.
            temporary = tempfile.TemporaryDirectory(prefix="raftkv-", ignore_cleanup_errors=True)
            directory = Path(stack.enter_context(temporary))
            # A temporary cluster must not leave files elsewhere.
            extra_arguments = ("--runtime-dir", str(directory))
        else:
            directory = data
            note_foreign_data(data)
            try:
                directory.mkdir(parents=True, exist_ok=True)
                _check_layout(directory, nodes, port)
            except OSError as error:
                raise click.ClickException(f"cannot use {data}: {error.strerror}") from None
        peers = ",".join(f"n{i}=127.0.0.1:{each + 1}" for i, each in enumerate(ports, 1))
        members = [
            LocalNode(f"n{i}", each, directory, peers, extra_arguments)
            for i, each in enumerate(ports, 1)
        ]
        count = "1 node" if nodes == 1 else f"{nodes} nodes"
        click.echo(f"Starting {count}; data and logs in {directory}")
        if data is None:
            click.echo("They are deleted at the end. To keep them, pass --data DIRECTORY.")
        asyncio.run(_run(members, None if no_restart else restart_after))


def _check_layout(directory: Path, nodes: int, port: int) -> None:
    """Reject data from a different node count or port: the members would not find each other."""
    requested = {"nodes": nodes, "port": port}
    file = directory / LAYOUT_FILE
    if not file.exists():
        file.write_text(json.dumps(requested) + "\n")
        return
    try:
        stored = json.loads(file.read_text())
        flags = f"--nodes {stored['nodes']:d} --port {stored['port']:d}"
    except ValueError, TypeError, KeyError:
        raise click.ClickException(
            f"{file} is damaged or was not written by `raftkv local`"
        ) from None
    if stored != requested:
        raise click.ClickException(
            f"{directory} holds a cluster started with {flags}; use those flags or another --data"
        )


def _check_port_is_free(port: int) -> None:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
            # bind() alone succeeds if another socket listens on all interfaces.
            probe.listen()
        except OSError as error:
            raise click.ClickException(
                f"port {port} of 127.0.0.1 is in use ({error.strerror}); "
                "choose other ports with --port"
            ) from None


async def _run(members: Sequence[LocalNode], restart_seconds: float | None) -> None:
    stop_requested = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stop_requested.set)
    try:
        await asyncio.gather(*(member.start() for member in members))
        endpoints = [member.url for member in members]
        async with Client(endpoints, timeout_seconds=STATUS_TIMEOUT_SECONDS) as client:
            await _run_until_stopped(stop_requested, _supervise(client, members, restart_seconds))
    finally:
        click.echo("Stopping all nodes")
        for member in members:
            if member.has_exited and member.status is not None:
                click.echo(f"{member.name} was started manually and is still running")
        await asyncio.gather(*(member.stop() for member in members))


async def _run_until_stopped(
    stop_requested: asyncio.Event, work: Coroutine[Any, Any, None]
) -> None:
    """Run ``work`` until it finishes or a stop is requested."""
    working = asyncio.ensure_future(work)
    stopping = asyncio.ensure_future(stop_requested.wait())
    try:
        await asyncio.wait((working, stopping), return_when=asyncio.FIRST_COMPLETED)
        if working.done():
            await working
    finally:
        working.cancel()
        stopping.cancel()


async def _supervise(
    client: Client, members: Sequence[LocalNode], restart_seconds: float | None
) -> None:
    deadline = time.monotonic() + STARTUP_SECONDS_MAX
    while not any(_shows_a_leader(member.status) for member in members):
        for member in members:
            if member.has_exited:
                raise click.ClickException(f"{member.name} exited: {member.exit_reason()}")
        if time.monotonic() > deadline:
            logs = "; ".join(f"{member.name}: {member.last_log_line()}" for member in members)
            raise click.ClickException(f"no leader after {STARTUP_SECONDS_MAX:g} s. {logs}")
        await asyncio.sleep(POLL_SECONDS / 2)
        await _poll(client, members)
    _print_introduction(members, restart_seconds)
    while not all(_stays_down(member, restart_seconds) for member in members):
        before = {member.name: (member.has_exited, member.status) for member in members}
        await asyncio.sleep(POLL_SECONDS)
        await _poll(client, members)
        for member in members:
            _report_changes(member, *before[member.name], restart_seconds)
        if any(member.has_exited and not before[member.name][0] for member in members):
            _report_lost_majority(members)
        for member in members:
            await _restart_if_due(member, restart_seconds)
    raise click.ClickException("all nodes have exited")


def _stays_down(member: LocalNode, restart_seconds: float | None) -> bool:
    return member.has_exited and (restart_seconds is None or not member.was_killed)


async def _restart_if_due(member: LocalNode, restart_seconds: float | None) -> None:
    """Restart ``member`` once the delay has passed, unless it was started manually."""
    if member.exited_at is None or restart_seconds is None or not member.was_killed:
        return
    if member.status is None and time.monotonic() - member.exited_at >= restart_seconds:
        await member.start()
        _report(f"{member.name} restarted as process {member.pid}")


async def _poll(client: Client, members: Sequence[LocalNode]) -> None:
    async def fetch_status(number: int, member: LocalNode) -> None:
        if not _is_hidden(member.status):  # each denied request would add an audit line
            try:
                member.status = await client.status(client.endpoints[number])
            except AccessError:
                member.status = {"is_ready": False}
            except ClientError:
                member.status = None
        if _is_hidden(member.status):
            member.status = await asyncio.to_thread(member.probe)
        if member.status is not None:
            member.was_leading = _is_leading(member.status)

    await asyncio.gather(*(fetch_status(number, member) for number, member in enumerate(members)))


def _is_hidden(status: JsonObject | None) -> bool:
    return status is not None and "role" not in status


def _shows_a_leader(status: JsonObject | None) -> bool:
    return _is_leading(status) or status == {"is_ready": True}


def _is_leading(status: JsonObject | None) -> bool:
    return status is not None and status.get("role") == "leader" and status["state"] == "running"


def _print_introduction(members: Sequence[LocalNode], restart_seconds: float | None) -> None:
    leader = next(member for member in members if _shows_a_leader(member.status))
    reader = members[-1]
    rows = [
        (
            member.name,
            None if member.status is None else member.status.get("role", "hidden"),
            member.url,
            f"127.0.0.1:{member.port + 1}",
            member.pid,
        )
        for member in members
    ]
    click.echo()
    print_table(("node", "role", "clients", "peers", "process"), rows)
    click.echo()
    restart_note = (
        "killed nodes stay down"
        if restart_seconds is None
        else f"it restarts after {restart_seconds:g} s"
    )
    if _is_hidden(leader.status):
        click.echo("The nodes require credentials, so their roles are hidden.")
        click.echo("Ctrl-C stops everything.\n")
        return
    for line in (
        "Write and read a key, through any node:",
        # curl -d would strip newlines from a file.
        f"  curl -X PUT --data-binary hello {members[0].url}/v1/kv/greeting",
        f"  curl {reader.url}/v1/kv/greeting",
        f"Kill the leader and watch the others elect a new one; {restart_note}:",
        f"  kill -9 {leader.pid}",
        "Ctrl-C stops everything.",
        "",
    ):
        click.echo(line)


def _report_changes(
    member: LocalNode,
    had_exited: bool,
    before: JsonObject | None,
    restart_seconds: float | None,
) -> None:
    """Report what changed since the last poll."""
    after = member.status
    if member.has_exited and not had_exited:
        member.exited_at = time.monotonic()
        member.status = None  # any status is from just before the exit
        role = " (leader)" if member.was_leading else ""
        member.was_leading = False
        _report(f"{member.name}{role} exited ({member.exit_reason()})")
        if restart_seconds is not None and member.was_killed:
            _report(f"  restarting in {restart_seconds:g} s")
        else:
            _report(f"  start it again with: {_own_command()} {shlex.join(member.arguments)}")
    elif after is None:
        if before is not None and not member.has_exited:
            _report(f"{member.name} is not responding")
    elif before is None:
        _report(f"{member.name} is up and {_describe_role(after)}")
    elif _describe_role(before) != _describe_role(after):
        _report(f"{member.name} {_describe_role(after)}")


def _report_lost_majority(members: Sequence[LocalNode]) -> None:
    up = sum(not member.has_exited or member.status is not None for member in members)
    if 0 < up <= len(members) // 2:
        _report(
            f"{up} of {len(members)} nodes {'is' if up == 1 else 'are'} left: without a majority,"
            " reads and writes fail"
        )


def _own_command() -> str:
    """Return the command that started this process, since `raftkv` may not be on the PATH."""
    started_as = Path(sys.argv[0])
    return str(started_as) if started_as.name == "raftkv" else f"{sys.executable} -m raftkv"


def _describe_role(status: JsonObject) -> str:
    if _is_hidden(status):
        state = "ready" if status["is_ready"] else "not ready"
        return f"is {state}; its role is hidden, because it requires credentials"
    role, term, leader = status["role"], status["term"], status["leader_name"]
    if term == 0:
        return "is starting"
    if status["state"] == "draining":
        return f"is draining in term {term}"
    match role:
        case "leader":
            return f"leads in term {term}"
        case "follower" | "learner" if leader is not None:
            return f"follows {leader} in term {term}"
        case "follower" | "learner":
            return f"has no leader in term {term}"
        case _:
            return f"is a {str(role).replace('_', '-')} in term {term}"


def _report(message: str) -> None:
    click.echo(f"{time.strftime('%H:%M:%S')}  {one_line(message)}")
