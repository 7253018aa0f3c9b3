"""Command declaration, lookup and argument parsing.

A command is a `CommandSet` method decorated with `command`, and its docstring is its help text. It
parses all arguments before acting, so a rejected command changes nothing.
"""

import difflib
import inspect
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftkv.demo.cluster import DemoCluster, Host
from raftkv.demo.describe import describe_id
from raftkv.raft import ConfState, RawNode

# Real ids are random 64-bit numbers, but here users type them.
NODE_ID_MAX: Final = 9
# The largest value of a field in an injected message. No real node could send more.
NUMBER_MAX: Final = (1 << 63) - 1
TEXT_CHARACTERS_MAX: Final = 1000


class DemoError(Exception):
    """The command failed and changed nothing."""


class UsageError(DemoError):
    """The command is unknown, or its arguments are invalid."""


@dataclass(frozen=True, slots=True)
class Command:
    usage: str  # the name, followed by the arguments
    group: str  # its heading in the help
    method: Callable[..., None]
    takes_text: bool  # the last argument is the rest of the line, verbatim

    @property
    def name(self) -> str:
        return self.usage.split()[0]

    @property
    def help(self) -> str:
        """A summary sentence, optionally followed by a blank line and details."""
        return inspect.getdoc(self.method) or ""

    def arguments(self, line: str) -> tuple[list[str], dict[str, str]]:
        """Split ``line`` into positional and ``name=value`` arguments.

        Raise `UsageError` if they do not fit the command's signature.
        """
        if self.takes_text:
            positional, named = line.split(maxsplit=2)[1:], {}
        else:
            words = line.split()[1:]
            positional = [word for word in words if "=" not in word]
            pairs = [word.split("=", 1) for word in words if "=" in word]
            named = {"from_" if name == "from" else name: value for name, value in pairs}
        try:
            inspect.signature(self.method).bind(None, *positional, **named)
        except TypeError as error:
            reason = str(error).replace("'from_'", "'from'")
            raise UsageError(f"{self.name}: {reason}; usage: {self.usage}") from None
        return positional, named


#: Keyed by name, in declaration order.
COMMANDS: Final[dict[str, Command]] = {}


def command[Method: Callable[..., None]](
    group: str, usage: str, *, takes_text: bool = False
) -> Callable[[Method], Method]:
    """Return a decorator that registers a method as a command."""

    def declare(method: Method) -> Method:
        declared = Command(usage, group, method, takes_text)
        assert declared.name not in COMMANDS, declared.name
        COMMANDS[declared.name] = declared
        return method

    return declare


def find_command(name: str) -> Command:
    """Look up a command. Raise `UsageError`, with a spelling suggestion, if it is unknown."""
    if name in COMMANDS:
        return COMMANDS[name]
    similar = difflib.get_close_matches(name[:TEXT_CHARACTERS_MAX], COMMANDS, n=1)
    hint = f"; did you mean {similar[0]}?" if similar else ""
    raise UsageError(f"there is no command {name[:40]!r}{hint}")


class CommandSet:
    """The state that commands act on, and helpers for resolving node arguments."""

    def __init__(self) -> None:
        self.settings: dict[str, int] = {}  # Config fields for nodes created from now on
        self.cluster = DemoCluster(settings=self.settings)
        self.conf = ConfState()  # the configuration in 1@1 of nodes created from now on

    def say(self, line: str) -> None:
        """Append ``line`` to the output."""
        self.cluster.lines.append(line)

    def host(self, node: str) -> Host:
        """Return the node named ``node``, whether it is up or down."""
        node_id = parse_id(node)
        if node_id not in self.cluster.hosts:
            existing = ", ".join(map(describe_id, self.cluster.hosts)) or "none"
            raise DemoError(f"there is no node {describe_id(node_id)}; choose from: {existing}")
        return self.cluster.hosts[node_id]

    def running_host(self, node: str) -> Host:
        host = self.host(node)
        if not host.is_up:
            raise DemoError(f"{describe_id(host.id)} is down; start it with: restart {host.id}")
        return host

    def raft(self, node: str) -> RawNode:
        return self.running_host(node).raft


def parse_number(text: str, low: int = 0, high: int = NUMBER_MAX) -> int:
    """Parse a decimal number between ``low`` and ``high``, inclusive."""
    if not (text.isascii() and text.isdigit() and len(text) < 20 and low <= int(text) <= high):
        raise UsageError(f"{text[:40]!r} is not a number from {low} to {high}")
    return int(text)


def parse_id(text: str) -> int:
    """Parse ``1`` or ``n1``."""
    digits = text.removeprefix("n")
    if not (digits.isascii() and digits.isdigit() and len(digits) == 1 and digits != "0"):
        raise UsageError(f"{text[:40]!r} is not a node: nodes are numbered 1 to {NODE_ID_MAX}")
    return int(digits)


def parse_ids(text: str) -> list[int]:
    """Parse ``1,2,3``, or an empty string."""
    ids = [parse_id(part) for part in text.split(",")] if text else []
    if len(set(ids)) != len(ids):
        raise UsageError(f"{text!r} names a node twice")
    return ids


def parse_terms(text: str) -> list[int]:
    """Parse the terms of consecutive entries, such as ``1,1,2``, or an empty string."""
    return [parse_number(part, 1) for part in text.split(",")] if text else []


def parse_position(text: str) -> tuple[int, int]:
    """Parse ``3@2`` into index and term."""
    index, at, term = text.partition("@")
    if not at:
        raise UsageError(f"{text[:40]!r} is not INDEX@TERM, such as 3@2")
    return parse_number(index), parse_number(term)


def parse_value(text: str) -> int | bool | None:
    """Parse a number, ``true``, ``false`` or ``none``."""
    if text in {"none", "true", "false"}:
        return None if text == "none" else text == "true"
    return parse_number(text)
