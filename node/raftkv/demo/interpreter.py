"""The command interpreter behind `raftkv demo` and the golden traces."""

from typing import Final

from raftkv.demo.command import UsageError, find_command
from raftkv.demo.describe import describe_id
from raftkv.demo.inputs import Inputs
from raftkv.demo.inspection import Inspection
from raftkv.demo.network import Network
from raftkv.demo.setup import Setup
from raftkv.raft import RaftError

QUIET: Final = "quiet"


class Interpreter(Setup, Inputs, Network, Inspection):
    """An initially empty cluster, and all commands that act on it."""

    def run(self, line: str) -> None:
        """Run the command in ``line``. `take_lines` returns its output.

        A refusal by the core is printed like any other result. ``quiet COMMAND`` prints nothing.

        Raises:
            UsageError: The command or its arguments are invalid. Nothing was done.
            DemoError: The command is not possible now, for example because the node is down.
            AssertionError: An injected message has broken Raft's invariants.
        """
        words = line.split(maxsplit=1)
        if not words:
            raise UsageError("the line is empty")
        if words[0] == QUIET:
            if len(words) == 1:
                raise UsageError("quiet: which command? usage: quiet COMMAND")
            line_count = len(self.cluster.lines)
            self.run(words[1])
            del self.cluster.lines[line_count:]
            return
        command = find_command(words[0])
        positional, named = command.arguments(line)
        try:
            command.method(self, *positional, **named)
        except UsageError as error:
            raise UsageError(f"{command.name}: {error}; usage: {command.usage}") from None
        except RaftError as error:
            self.say(f"{type(error).__name__}: {error}")

    def take_lines(self) -> list[str]:
        """Return and clear the output since the last call."""
        lines = self.cluster.lines[:]
        self.cluster.lines.clear()
        return lines

    def to_do(self) -> str:
        """Summarize the pending work, or return an empty string if the cluster is idle."""
        parts = []
        busy = [
            describe_id(host.id)
            for host in self.cluster.up()
            if host.raft.has_ready() or host.write is not None or host.to_apply
        ]
        if busy:
            parts.append(f"to do: {' '.join(busy)}")
        if self.cluster.in_flight:
            parts.append(f"{len(self.cluster.in_flight)} in flight")
        return ", ".join(parts)
