"""The node class depends only on the events it is given."""

import ast
import subprocess
import sys
from collections.abc import Iterator
from inspect import iscoroutinefunction
from pathlib import Path

import raftkv
from raftkv.kv.commands import Put, encode_command
from raftkv.node.events import DiskDone, Effect, Event, SubmitDisk, Tick, WriteRequest
from raftkv.node.node import Node
from tests.kv.memory_engine import MemoryEngineFactory
from tests.node.single_nodes import SETTINGS, Alone
from tests.simulation.disk import SimDisk
from tests.simulation.world import World

PACKAGE = Path(raftkv.__file__).parent
PURE = ("raft", "kv", "storage", "node")
# Built-ins and modules that give access to files.
OPENERS = {"open", "__import__", "eval", "exec"}
FILES = {"os", "io", "pathlib", "shutil", "tempfile", "mmap", "fcntl", "lmdb", "caio", "glob"}

_LOADED = """
import sys
import raftkv.node.node
print(*sorted({"asyncio", "selectors", "socket", "aiohttp", "uvloop", "lmdb", "caio"} & {*sys.modules}))
"""  # noqa: E501


# ---- without event loop, socket and file ------------------------------


def test_the_node_class_comes_without_event_loop_socket_and_file() -> None:
    """This includes its transitive imports."""
    loaded = subprocess.run(
        [sys.executable, "-c", _LOADED],
        capture_output=True,
        check=True,
        text=True,
        timeout=30,
    )
    assert loaded.stdout.split() == []
    assert not iscoroutinefunction(Node.handle)


def life(seed: int) -> Iterator[tuple[Event | None, list[str]]]:
    """Return a node's effects as it bootstraps, takes writes and runs for a few seconds."""
    alone = Alone(seed)
    yield None, [repr(effect) for effect in alone.effects]
    for number in range(1, 40):
        event: Event = Tick()
        if number % 3:
            event = WriteRequest(number, encode_command(Put(b"k%d" % number, b"v")), 100.0)
        elif alone.waiting:
            submission = alone.waiting.pop(0)
            event = DiskDone(submission.submission, alone.disk.perform(submission.ops))
        alone.now += 0.02
        alone.effects.clear()
        alone.handle(event)
        yield event, [repr(effect) for effect in alone.effects]


def test_equal_events_at_equal_times_have_equal_effects() -> None:
    """It has no clock and no shared state: two nodes with the same inputs behave identically."""
    turns = list(life(seed=5))
    assert sum(len(effects) for _, effects in turns) > 40
    for turn, again in zip(turns, life(seed=5), strict=True):
        assert turn == again


# ---- files only through adapters, randomness from one source ------------------------------


def ways_to_files(module: Path) -> set[str]:
    """Return the module's imports and built-ins that give access to files."""
    found = set()
    for node in ast.walk(ast.parse(module.read_text())):
        if isinstance(node, ast.Import):
            found |= FILES & {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            found |= FILES & {(node.module or "").partition(".")[0]}
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
            found |= OPENERS & {node.func.id}
    return found


def test_files_are_opened_by_the_adapters_only() -> None:
    """import-linter checks only imports, so this also checks built-ins."""
    modules = [path for part in PURE for path in (PACKAGE / part).rglob("*.py")]
    assert len(modules) > 40
    openers = {str(path.relative_to(PACKAGE)) for path in modules if ways_to_files(path)}
    assert openers == {"storage/os_disk.py", "storage/kernel_sync.py"}


def first_turns(seed: int) -> tuple[int, int, list[Effect]]:
    """Return the ids and disk operations of a node that starts on an empty disk."""
    disk = SimDisk()
    node = Node(SETTINGS, MemoryEngineFactory(), World(seed).rng)
    asked = list(node.start(0.0))
    effects = list(asked)
    while asked:
        submissions = [effect for effect in asked if isinstance(effect, SubmitDisk)]
        done = [DiskDone(each.submission, disk.perform(each.ops)) for each in submissions]
        asked = list(node.handle(done, 0.0)) if done else []
        effects += asked
    assert node.identity is not None
    return node.identity.member_id, node.parts.writes._incarnation, effects


def test_ids_and_nonces_come_from_the_injected_random() -> None:
    member_id, incarnation, effects = first_turns(seed=1)
    assert repr(first_turns(seed=1)) == repr((member_id, incarnation, effects))
    other_id, other_incarnation, _ = first_turns(seed=2)
    assert other_id != member_id
    assert other_incarnation != incarnation
