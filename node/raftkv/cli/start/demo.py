"""`raftkv demo`: the terminal front end of `raftkv.demo`.

On a terminal it is a prompt with history and completion. Otherwise it runs a script and stops at
the first error.
"""

import io
import sys
import textwrap
from collections.abc import Callable
from typing import Final

import click
from rich.console import Console
from rich.text import Text

from raftkv.cli.support.errors import CommandError
from raftkv.cli.support.escaping import escape
from raftkv.demo import COMMANDS, DemoError, Interpreter, UsageError, find_command
from raftkv.demo.command import parse_number
from raftkv.demo.tour import TOUR, TourStep

_DEFAULT_VOTERS: Final = "1,2,3"
_LINE_CHARACTERS_MAX: Final = 4096
_WIDTH: Final = 92
_USAGE_WIDTH: Final = 22
_CONTINUE_PROMPT: Final = "Press Enter to continue or q to leave the tour "
_INTRO: Final = """\
Raft in one process: a new cluster of n1, n2 and n3, with no leader yet. You control when time
passes and when messages arrive. Try:

    timeout 1         expire the election timer of node 1
    settle            deliver, write and apply everything; node 1 is elected
    propose 1 hello   append an entry; `settle` again to replicate it
    status            show the state of each node

`tour` explains elections, crashes and partitions step by step, and `help` lists all commands.
Tab completes commands; Ctrl-D exits."""
_NOTATION: Final = """\
n1@2 -> n3 Append base=3@2 [4@2] commit=3   node 1, in term 2, sends this to node 3
4@2                                         the entry at index 4, of term 2
n1 write 3 term=2 vote=n1 commit=3 [4@2]    the third write to node 1's disk, and its contents"""

# Usage and help text for the commands that the interpreter does not document.
_BUILTINS: Final = {
    "quiet": ("quiet COMMAND", "Run COMMAND without output."),
    "reset": (
        "reset [VOTERS | none]",
        f"Start over with a cluster of VOTERS (default: {_DEFAULT_VOTERS}), or with no nodes.",
    ),
    "tour": (
        "tour [STEP]",
        "Take a guided tour of Raft. Your cluster is not affected.",
    ),
    "help": ("help [COMMAND]", "List all commands, or explain one."),
    "quit": ("quit", "Exit (or press Ctrl-D)."),
}
_WORDS: Final = sorted({*COMMANDS, *_BUILTINS})
# The first marker found in a line determines its style.
_STYLES: Final = {
    "(lost)": "red",
    "dropped": "red",
    "Refused: ": "red",
    " -> ": "cyan",
    " leader ": "bold green",
    " candidate ": "yellow",
    " pre_candidate ": "yellow",
    " applies ": "green",
    " write ": "dim",
}


@click.command("demo")
def demo_command() -> None:
    """Explore Raft in one process: elections, crashes and partitions.

    Starts three nodes without a leader and prompts for commands. `help` lists them, and `tour`
    starts a guided tour. The golden traces in tests/raft/testdata use the same commands.

    A script can be piped in, as in `raftkv demo < script`, with one command per line and # for
    comments. An invalid command exits with 2, and one that cannot run in the current state with 1.
    """
    if sys.stdin.isatty():
        _run_interactive()
    else:
        _run_script()


class _LeaveError(Exception):
    """The user is leaving the demo or the tour."""


class _ScriptError(CommandError):
    def __init__(self, number: int, message: str, exit_code: int) -> None:
        super().__init__(f"line {number}: {message}")
        self.exit_code = exit_code  # type: ignore[misc]


class Demo:
    """Runs interpreter and front-end commands, and prints their output."""

    def __init__(self, pause: Callable[[], None]) -> None:
        """``pause`` blocks between steps of the tour, and may raise `_LeaveError`."""
        self._pause = pause
        self._console = Console(highlight=False, soft_wrap=True)
        self._interpreter = _bootstrap(_DEFAULT_VOTERS)

    def run(self, line: str) -> None:
        """Run one line, ignoring blank lines and comments.

        Raises:
            UsageError, CommandError, AssertionError: From `Interpreter.run`.
            _LeaveError: The command is `quit`.
        """
        line = line.strip()
        name, *arguments = line.split() or [""]
        if name == "" or name.startswith("#"):
            return
        if name not in _BUILTINS or name == "quiet":
            self._run(self._interpreter, line)
            return
        if len(arguments) > 1:
            raise UsageError(f"{name}: too many arguments; usage: {_BUILTINS[name][0]}")
        argument = arguments[0] if arguments else ""
        match name:
            case "reset":
                self._interpreter = _bootstrap(argument or _DEFAULT_VOTERS)
                self.print("ok")
            case "help":
                self._help(argument)
            case "tour":
                self._tour(_step_number(argument) if argument else 1)
            case _:  # quit
                raise _LeaveError

    def print(self, text: str, style: str = "") -> None:
        self._console.print(Text(escape(text), style))

    def prompt(self) -> str:
        """Return the prompt, which lists the nodes with pending work."""
        to_do = self._interpreter.to_do()
        return f"raft ({to_do}) > " if to_do else "raft > "

    def _run(self, interpreter: Interpreter, line: str, when_nothing: str = "ok") -> None:
        try:
            interpreter.run(line)
        finally:
            lines = interpreter.take_lines()
            for each in lines:
                style = next((s for mark, s in _STYLES.items() if mark in each), "")
                self.print(each, style)
        if when_nothing and not lines:
            self.print(when_nothing)

    def _help(self, name: str) -> None:
        if name in _BUILTINS:
            usage, text = _BUILTINS[name]
        elif name:
            command = find_command(name)
            usage, text = command.usage, command.help
        else:
            self._list()
            return
        self.print(f"usage: {usage}", "bold")
        self.print(text)

    def _list(self) -> None:
        groups: dict[str, list[tuple[str, str]]] = {}
        for command in COMMANDS.values():
            row = (command.usage, command.help.splitlines()[0])
            groups.setdefault(command.group, []).append(row)
        groups["This demo"] = list(_BUILTINS.values())
        for group, rows in groups.items():
            self.print(group, "bold")
            for usage, summary in rows:
                if len(usage) <= _USAGE_WIDTH:
                    self.print(f"  {usage:{_USAGE_WIDTH}}  {summary}")
                else:
                    self.print(f"  {usage}\n  {'':{_USAGE_WIDTH}}  {summary}")
        self.print("Notation", "bold")
        self.print(textwrap.indent(_NOTATION, "  "))

    def _tour(self, first: int) -> None:
        try:
            for number, step in enumerate(TOUR[first - 1 :], first):
                if number > first:
                    self.print("")
                title = f"Step {number} of {len(TOUR)}: {step.title}"
                self.print(title, "bold underline")
                self.print(f"({step.source})\n", "dim")
                self._show(step)
        except _LeaveError:
            pass
        self.print("\nYour own cluster is as you left it.")

    def _show(self, step: TourStep) -> None:
        """Run a step of the tour on a separate cluster, pausing after each move."""
        interpreter = Interpreter()
        self.print(textwrap.fill(step.intro, _WIDTH))
        for move in step.moves:
            self.print("")
            for command in move.commands:
                self.print(f"> {command}", "bold")
                self._run(interpreter, command, when_nothing="")
            self.print("")
            self.print(textwrap.fill(move.why, _WIDTH), "italic")
            self._pause()


def _bootstrap(voters: str) -> Interpreter:
    """Create a cluster that has applied its bootstrap entry, or no nodes for ``none``."""
    interpreter = Interpreter()
    if voters != "none":
        interpreter.run(f"quiet founded {voters}")
        interpreter.run("quiet settle")
    return interpreter


def _step_number(text: str) -> int:
    try:
        return parse_number(text, 1, len(TOUR))
    except UsageError as error:
        raise UsageError(f"tour: {error}; usage: {_BUILTINS['tour'][0]}") from None


def _invariant_message(error: AssertionError) -> str:
    """Describe a failed assertion, which only injected messages or logs can cause."""
    reason = str(error).partition("\n")[0]
    return (
        f"Raft's invariants are broken: {reason}. A real node would stop here; `reset` starts over."
    )


def _run_script() -> None:
    """Run commands from standard input, echoing each before its output."""
    demo = Demo(pause=lambda: None)
    stream = io.TextIOWrapper(sys.stdin.buffer, encoding="utf-8-sig", errors="replace")
    number = 0
    while line := stream.readline(_LINE_CHARACTERS_MAX + 1):
        number += 1
        if len(line) > _LINE_CHARACTERS_MAX:
            message = f"it has more than {_LINE_CHARACTERS_MAX} characters"
            raise _ScriptError(number, message, exit_code=2)
        if line.strip() and not line.lstrip().startswith("#"):
            demo.print(f"> {line.strip()}")
        try:
            demo.run(line)
        except UsageError as error:
            raise _ScriptError(number, str(error), exit_code=2) from None
        except DemoError as error:
            raise _ScriptError(number, str(error), exit_code=1) from None
        except AssertionError as error:
            raise _ScriptError(number, _invariant_message(error), exit_code=1) from None
        except _LeaveError:
            return


def _run_interactive() -> None:
    demo = Demo(pause=_wait_for_enter)
    _enable_readline()
    demo.print(_INTRO)
    while True:
        try:
            demo.run(input(demo.prompt()))
        except DemoError as error:
            demo.print(f"Error: {error}", "red")
        except AssertionError as error:
            demo.print(f"Error: {_invariant_message(error)}", "red")
        except UnicodeDecodeError:
            demo.print("Error: the input is not valid UTF-8", "red")
        except KeyboardInterrupt:
            demo.print("\nType `quit` or press Ctrl-D to exit.")
        except _LeaveError:
            return
        except EOFError:
            demo.print("")
            return


def _wait_for_enter() -> None:
    try:
        reply = input(_CONTINUE_PROMPT)
    except EOFError, KeyboardInterrupt:
        reply = "q"
        click.echo()
    if reply.strip().lower() in {"q", "quit", "exit"}:
        raise _LeaveError


def _enable_readline() -> None:
    """Enable history and completion if readline is available."""
    try:
        import readline  # noqa: PLC0415 - the import enables line editing
    except ImportError:
        return
    readline.set_completer(_complete)
    readline.set_completer_delims(" ")
    is_libedit = "libedit" in (readline.__doc__ or "")
    readline.parse_and_bind("bind ^I rl_complete" if is_libedit else "tab: complete")


def _complete(text: str, state: int) -> str | None:
    """Return completion number ``state`` of ``text``, as readline expects."""
    words = [word for word in _WORDS if word.startswith(text)] if text else _WORDS
    return f"{words[state]} " if state < len(words) else None
