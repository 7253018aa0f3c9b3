"""`raftkv lock`: run a command under a lock, and manage locks."""

import signal
from contextlib import suppress
from typing import Final, override

import click

from raftkv.cli.coordination.jobs import JobResult, run_job
from raftkv.cli.support.errors import AbsentError, CommandError
from raftkv.cli.support.guesses import Forgiving, resembled
from raftkv.cli.support.options import bytes_of, client_options
from raftkv.cli.support.printing import (
    print_fields,
    print_json,
    print_listing,
    print_note,
    print_outcome,
    print_rows,
    text_fields,
)
from raftkv.cli.support.quantity_types import duration
from raftkv.cli.support.session import Session
from raftkv.cli.support.streams import OutputFormat
from raftkv.client import LockInfo, RequestFailedError
from raftkv.client.locks.lock import Lock, checked_label, unique_owner
from raftkv.client.locks.semaphores import LIMIT_MAX, Semaphore, SemaphoreCalls

_HEADER: Final = ("lock", "token", "owner", "remaining (s)", "waiting")

# Words that users try as subcommands, besides misspellings.
_SYNONYMS: Final = {
    "del": "release", "delete": "release", "exec": "run", "get": "show", "ls": "list",
    "renew": "keepalive", "rm": "release", "status": "show", "unlock": "release",
}  # fmt: skip


class LockGroup(Forgiving):
    """`lock NAME command` is short for `lock run NAME -- command`."""

    @override
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args and args[0] not in self.commands and args[0] not in ctx.help_option_names:
            args = self._run_line(ctx, args, is_short=True)
        elif args[:1] == ["run"]:
            args = self._run_line(ctx, args[1:], is_short=False)
        return super().parse_args(ctx, args)

    def _run_line(self, ctx: click.Context, args: list[str], *, is_short: bool) -> list[str]:
        """Insert a missing `--` before the command, and report what may have been meant instead."""
        with_value = {
            flag
            for option in run_command.params
            if isinstance(option, click.Option) and not option.is_flag
            for flag in option.opts
        }
        positions: list[int] = []  # of the name, and of the command's first word
        words = iter(enumerate(args))
        for position, word in words:
            if word == "--" or len(positions) == 2:
                break
            if word in with_value:
                next(words, None)
            elif word == "-" or not word.startswith("-"):
                positions.append(position)
        if len(positions) < 2 or ctx.resilient_parsing:
            return ["run", *args]
        name, command = args[positions[0]], args[positions[1] :]
        if is_short and (meant := _SYNONYMS.get(name) or resembled(name, self.commands)):
            print_note(
                f"Warning: running {command[0]!r} under the lock {name!r}. If you meant `raftkv"
                f" lock {meant}`, start the line with that; if not, put -- before the command."
            )
        flags = (word.partition("=")[0] for word in command if word.startswith("--"))
        if flag := next((each for each in flags if each in with_value), None):
            print_note(
                f"Note: {flag} is passed to {command[0]!r}. Options of `raftkv lock` go before the"
                " command; put -- before the command to omit this note."
            )
        return ["run", *args[: positions[1]], "--", *command]


_ttl = click.option(
    "--ttl",
    type=duration(),
    default="10s",
    show_default=True,
    help="Release the lock this long after its holder stops renewing it.",
)
_owner = click.option(
    "--owner",
    help="Identity of the holder. Everyone with the same owner holds the lock together, so prefer"
    " --label.  [default: unique, with the host and process]",
)
_label = click.option("--label", help="Description of the holder, shown by `raftkv lock list`.")


@click.group("lock", cls=LockGroup)
def lock_group() -> None:
    """Run a command under a distributed lock, or manage locks.

    \b
        raftkv lock nightly-report -- ./report.sh
        raftkv lock exports --limit 3 -- ./export.sh
        raftkv lock list

    `raftkv lock NAME -- COMMAND` is short for `raftkv lock run NAME -- COMMAND`. Use the long form
    if NAME is also the name of a subcommand.

    These locks do not exclude those of `etcdctl lock`, even with the same name.
    """  # noqa: D301 click needs a literal \b


@lock_group.command("run")
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option(
    "--wait",
    type=duration(),
    help="How long to wait for the lock before exiting with 4.  [default: no limit]",
)
@click.option(
    "--limit",
    type=click.IntRange(1, LIMIT_MAX),
    metavar="N",
    help="Use the semaphore NAME instead, which admits N holders at a time.",
)
@_ttl
@_label
@_owner
@client_options
def run_command(
    session: Session,
    *,
    name: str,
    command: tuple[str, ...],
    wait: float | None,
    limit: int | None,
    ttl: float,
    label: str | None,
    owner: str | None,
) -> None:
    """Run COMMAND while holding the lock NAME, and exit with its exit code.

    Options go before COMMAND: everything from its first word on is passed to it.

    RAFTKV_LOCK_NAME, RAFTKV_LOCK_TOKEN, RAFTKV_FENCE and RAFTKV_FENCE_EPOCH are set in its
    environment. The last two make `raftkv put`, `append`, `incr`, `del` and `txn` fail once the
    lock is lost.

    COMMAND runs as under flock(1), except that it receives the signals sent to this process, and
    that its processes end before the lock is released. Those that outlive COMMAND get 10 s to
    finish, then SIGTERM, and SIGKILL after another 10 s. A daemon that has called setsid stays.

    If the lock is lost, all its processes get SIGTERM, then SIGKILL after 1 s. Outside Linux, that
    reaches only its process group. Only fenced writes are safe: a paused command may resume after
    another client has acquired the lock.

    With --limit, the lock is one of the semaphore's permits, such as NAME/semaphore/0. A semaphore
    and a lock of the same name do not exclude each other.
    """
    if limit is not None and owner is not None:
        raise click.UsageError("--owner cannot be used with --limit; use --label")

    def block(client: SemaphoreCalls) -> Lock | Semaphore:
        if limit is None:
            return client.lock(
                name, ttl, wait_seconds=wait, label=label, owner=owner, cancel_on_loss=False
            )
        return client.semaphore(
            name, limit, ttl_seconds=ttl, wait_seconds=wait, label=label, cancel_on_loss=False
        )

    async def call(client: SemaphoreCalls) -> JobResult:
        if session.connect_seconds:  # waiting for the lock would retry a wrong address forever
            with suppress(RequestFailedError):
                await client.get_lock(name)
        async with block(client) as lock:
            variables = {
                "RAFTKV_LOCK_NAME": lock.name,
                "RAFTKV_LOCK_TOKEN": str(lock.token),
                "RAFTKV_FENCE": f"{lock.name}:{lock.token}",
                "RAFTKV_FENCE_EPOCH": lock.fence.epoch,
            }
            job = await run_job(command, variables, lock.lost)
        survivors = job.survivors and f", but this may still be running: {job.survivors}"
        if job.code is None:
            raise CommandError(
                f"the lock {lock.name!r} was lost, and the command was stopped{survivors}"
            )
        if lock.is_lost:
            raise CommandError(
                f"the lock {lock.name!r} was lost before the command exited with"
                f" {job.code}{survivors}"
            )
        if survivors:
            print_note(f"Note: the lock {lock.name!r} was released{survivors}")
        return job

    with suppress(KeyboardInterrupt):
        job = session.call_in_loop(SemaphoreCalls, call, prefer_leader=True)
        if not job.is_interrupted:
            raise SystemExit(job.code)
    # A shell stops its script after Ctrl-C only if the command has died of that signal.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.raise_signal(signal.SIGINT)
    raise SystemExit(128 + signal.SIGINT)  # the first process of a container is still alive


@lock_group.command("acquire")
@click.argument("name")
@click.option(
    "--wait",
    type=duration(),
    default=0.0,
    help="How long to wait for the lock before exiting with 4.  [default: 0]",
)
@_ttl
@_label
@_owner
@client_options
def acquire_command(
    session: Session, *, name: str, wait: float, ttl: float, label: str | None, owner: str | None
) -> None:
    """Acquire a lock and print its fencing token; it expires after --ttl unless renewed.

    \b
        TOKEN=$(raftkv lock acquire jobs --ttl 5m)
        raftkv put jobs/state busy --fence jobs:$TOKEN
        raftkv lock release jobs $TOKEN
    """  # noqa: D301 click needs a literal \b

    async def call(client: SemaphoreCalls) -> LockInfo:
        checked_label(label, owner)
        holder = owner or unique_owner(label)
        return await client.acquire_lock(name, ttl, owner=holder, wait_seconds=wait)

    lock = session.call_in_loop(SemaphoreCalls, call)
    holding = f"holding {name!r} for {lock.ttl_seconds:g} s, token {lock.token}"
    print_outcome(session.form, _fields(lock), holding, pipe=lock.token)


@lock_group.command("keepalive")
@click.argument("name")
@click.argument("lock_token", metavar="TOKEN", type=click.IntRange(min=1))
@client_options
def keepalive_command(session: Session, *, name: str, lock_token: int) -> None:
    """Renew a lock for its full TTL; exit with 4 if it has been lost."""

    async def call(client: SemaphoreCalls) -> LockInfo:
        return await client.keep_lock_alive(name, lock_token)

    lock = session.call_in_loop(SemaphoreCalls, call)
    seconds = f"{lock.ttl_seconds:g}"
    renewed = f"renewed {name!r} for {seconds} s"
    print_outcome(session.form, _fields(lock), renewed, pipe=seconds)


@lock_group.command("release")
@click.argument("name")
@click.argument("lock_token", metavar="TOKEN", type=click.IntRange(min=1))
@client_options
def release_command(session: Session, *, name: str, lock_token: int) -> None:
    """Release a lock; exit with 4 if it is not held with TOKEN."""

    async def call(client: SemaphoreCalls) -> None:
        await client.release_lock(name, lock_token)

    session.call_in_loop(SemaphoreCalls, call)
    fields = {"name": name, "token": lock_token, "released": True}
    print_outcome(session.form, fields, f"released {name!r}")


@lock_group.command("list")
@client_options
def list_command(session: Session) -> None:
    """List all held locks."""

    async def call(client: SemaphoreCalls) -> list[LockInfo]:
        return await client.list_locks()

    locks = session.call_in_loop(SemaphoreCalls, call)
    fields = [_fields(lock) for lock in locks]
    print_listing(session.form, fields, _HEADER, [_row(lock) for lock in locks])


@lock_group.command("show")
@click.argument("name")
@client_options
def show_command(session: Session, *, name: str) -> None:
    """Show the holder of a lock; exit with 3 if it is free."""

    async def call(client: SemaphoreCalls) -> LockInfo | None:
        return await client.get_lock(name)

    lock = session.call_in_loop(SemaphoreCalls, call)
    if lock is None:
        raise AbsentError(f"lock {name!r} is not held")
    match session.form:
        case OutputFormat.JSON:
            print_json(_fields(lock))
        case OutputFormat.RAW:
            print_rows([_row(lock)])
        case OutputFormat.TABLE:
            print_fields(_HEADER, _row(lock))


def _fields(lock: LockInfo) -> dict[str, object]:
    return {
        **text_fields("name", bytes_of(lock.name)),
        "token": lock.token,
        **text_fields("owner", bytes_of(lock.owner)),
        "waiters": [text_fields("owner", bytes_of(waiter)) for waiter in lock.waiters],
        "lease": lock.lease,
        "ttl_seconds": lock.ttl_seconds,
        "remaining_seconds": lock.remaining_seconds,
    }


def _row(lock: LockInfo) -> tuple[object, ...]:
    return (lock.name, lock.token, lock.owner, lock.remaining_seconds, len(lock.waiters))
