"""A Raft cluster in one process, driven step by step with text commands.

The golden traces, the paper tests and the random schedules run on it, and `raftkv demo` offers it
interactively. The consensus cores are real (`raftkv.raft.RawNode`). Disks, state machines and the
network are minimal in-memory models, and nothing happens without a command.

    cluster      the nodes, their disks, and the messages in flight
    command      declaring and looking up commands, and parsing their arguments
    setup, inputs, network, inspection
                 the commands
    interpreter  runs a line of text on a cluster
    tour         the guided tour
"""

from raftkv.demo.command import COMMANDS, Command, DemoError, UsageError, find_command
from raftkv.demo.interpreter import Interpreter

__all__ = [
    "COMMANDS",
    "Command",
    "DemoError",
    "Interpreter",
    "UsageError",
    "find_command",
]
