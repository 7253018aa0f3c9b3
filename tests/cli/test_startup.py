"""What a command imports, which decides how long a short one takes."""

import ast
import builtins
import gc
import importlib
import subprocess
import sys
from pathlib import Path

import pytest

import raftkv.client
from raftkv.cli import startup

PROGRAM = """
import atexit, gc, sys
from raftkv.__main__ import main

atexit.register(lambda: print(gc.isenabled(), *sys.modules, file=sys.stderr))
main()
"""
NEVER_NEEDED = {
    "_colorize", "aiohttp", "difflib", "hashlib", "rich", "yarl",
    "raftkv.client.client", "raftkv.client.blocking", "raftkv.raft", "raftkv.server",
}  # fmt: skip


def modules_of(line: str) -> set[str]:
    command = [sys.executable, "-W", "error", "-c", PROGRAM, *line.split()]
    done = subprocess.run(
        command, input="then put k v", capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
    collects_garbage, *modules = done.stderr.splitlines()[-1].split()
    assert collects_garbage == "True"
    return set(modules)


def test_short_commands_need_neither_asyncio_nor_ssl(node):
    for line in ("put k v", "get k", "ls", "txn", "rm k", "status", "members list"):
        assert modules_of(line) & {*NEVER_NEEDED, "asyncio", "ssl", "traceback"} == set(), line


def test_lock_imports_only_its_part_of_the_client(node):
    assert modules_of("lock job -- true") & NEVER_NEEDED == set()


def test_backup_and_restore_import_neither_a_node_nor_each_other(node, tmp_path):
    unneeded = {"asyncio", "caio", "rich", "ssl", "raftkv.client.client", "raftkv.node.core"}
    assert modules_of(f"backup {tmp_path}/b") & {*unneeded, "lmdb", "raftkv.raft"} == set()
    new_node = f"--data {tmp_path}/a --id a --peer-url a:1 --client-url http://a:2"
    restore = modules_of(f"restore {tmp_path}/b {new_node}")
    assert restore & {*unneeded, "raftkv.client.backup"} == set()


def test_deferred_modules_are_imported_when_a_command_needs_them(node):
    assert "json" not in modules_of("status")
    assert "json" in modules_of("status -o json")
    assert "rich.cells" in modules_of("status -o table")


@pytest.fixture
def deferring(monkeypatch):
    """Make `colorsys`, which nothing else here uses, a deferred module that is not loaded."""
    monkeypatch.setattr(startup, "_DEFERRED", {"colorsys"})
    monkeypatch.setattr(gc, "freeze", lambda: None)
    sys.modules.pop("colorsys", None)


def test_module_replaces_its_placeholder_on_first_use(deferring):
    namespace = {}
    original = builtins.__import__
    with startup.quick_imports():
        exec("import colorsys as colors", namespace)
    assert builtins.__import__ is original
    assert "colorsys" not in sys.modules
    assert namespace["colors"].rgb_to_hsv(0, 0, 0) == (0, 0, 0)
    assert namespace["colors"] is sys.modules["colorsys"]


@pytest.mark.parametrize(
    "source",
    ["from colorsys import ONE_THIRD", "def f():\n import colorsys\nf()", "__import__('colorsys')"],
)
def test_only_top_level_import_statements_are_deferred(deferring, source):
    with startup.quick_imports():
        exec(source, {})
    assert "colorsys" in sys.modules


def test_client_package_exports_what_type_checkers_see():
    tree = ast.parse(Path(raftkv.client.__file__).read_text())
    declared = {
        alias.name: getattr(importlib.import_module(statement.module), alias.name)
        for statement in ast.walk(tree)
        if isinstance(statement, ast.ImportFrom) and statement.module.startswith("raftkv.")
        for alias in statement.names
    }
    assert declared == {name: getattr(raftkv.client, name) for name in raftkv.client.__all__}
    assert declared.keys() <= set(dir(raftkv.client))
    assert not hasattr(raftkv.client, "KeyCalls")


def test_asyncio_client_does_not_import_the_blocking_one():
    program = "import sys; from raftkv.client import Client; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60)
    assert "raftkv.client.blocking" not in modules.split()
