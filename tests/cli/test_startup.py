"""What a command imports, which decides how long a short one takes."""

import ast
import subprocess
import sys
from pathlib import Path

import raftkv.client
from tests.support.platforms import needs_lazy_imports

PROGRAM = """
import atexit, gc, sys
from raftkv.__main__ import main

atexit.register(lambda: print(gc.isenabled(), *sys.modules, file=sys.stderr))
main()
"""
NEVER_NEEDED = {
    "_colorize", "aiohttp", "difflib", "hashlib", "multiprocessing", "rich", "yarl",
    "raftkv.client.client", "raftkv.client.blocking", "raftkv.raft", "raftkv.server",
}  # fmt: skip
DECLARATION = "__lazy_modules__ ="


def output_of(program: str) -> list[str]:
    return subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60).split()


def modules_of(line: str) -> set[str]:
    command = [sys.executable, "-W", "error", "-c", PROGRAM, *line.split()]
    done = subprocess.run(
        command, input="then put k v", capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
    collects_garbage, *modules = done.stderr.splitlines()[-1].split()
    assert collects_garbage == "True"
    return set(modules)


@needs_lazy_imports
def test_short_commands_need_neither_asyncio_nor_ssl(node):
    for line in ("put k v", "get k", "ls", "txn", "rm k", "status", "members list"):
        assert modules_of(line) & {*NEVER_NEEDED, "asyncio", "ssl", "traceback"} == set(), line


@needs_lazy_imports
def test_lock_imports_only_its_part_of_the_client(node):
    assert modules_of("lock job -- true") & NEVER_NEEDED == set()


@needs_lazy_imports
def test_backup_and_restore_import_neither_a_node_nor_each_other(node, tmp_path):
    unneeded = {"asyncio", "caio", "rich", "ssl", "raftkv.client.client", "raftkv.node.core"}
    assert modules_of(f"backup {tmp_path}/b") & {*unneeded, "lmdb", "raftkv.raft"} == set()
    new_node = f"--data {tmp_path}/a --id a --peer-url a:1 --client-url http://a:2"
    restore = modules_of(f"restore {tmp_path}/b {new_node}")
    assert restore & {*unneeded, "raftkv.client.backup"} == set()


@needs_lazy_imports
def test_deferred_modules_are_imported_when_a_command_needs_them(node):
    assert "json" not in modules_of("status")
    assert "json" in modules_of("status -o json")
    assert "rich.cells" in modules_of("status -o table")


@needs_lazy_imports
def test_imports_are_eager_again_after_the_start():
    program = (
        "import sys; from raftkv.cli.startup import quick_imports\n"
        "with quick_imports(): exec('import difflib', {})\n"
        "print('difflib' in sys.modules); import difflib; print('difflib' in sys.modules)"
    )
    assert output_of(program) == ["False", "True"]


@needs_lazy_imports
def test_a_node_postpones_only_imports_that_are_too_short_to_stall_it():
    program = "import sys, raftkv.cli.start.node; print(*sys.lazy_modules - sys.modules.keys())"
    ours = {name for name in output_of(program) if name.startswith("raftkv.")}
    allowed = ("raftkv.server.http.openapi", "raftkv.storage.kernel_sync")
    assert ours
    assert [name for name in ours if not name.startswith(allowed)] == []


def test_every_module_that_is_declared_lazy_is_imported():
    """Python ignores a misspelled name."""
    paths = [p for p in Path(raftkv.__file__).parent.rglob("*.py") if DECLARATION in p.read_text()]
    assert len(paths) > 10
    for path in paths:
        body = ast.parse(path.read_text()).body
        (declared,) = [each.value for each in body if ast.unparse(each).startswith(DECLARATION)]
        imported = {each.module for each in body if isinstance(each, ast.ImportFrom)}
        imported |= {each.names[0].name for each in body if isinstance(each, ast.Import)}
        assert set(ast.literal_eval(declared)) <= imported, path


def test_client_package_exports_only_its_documented_names():
    assert all(getattr(raftkv.client, name) is not None for name in raftkv.client.__all__)
    assert set(raftkv.client.__all__) <= set(dir(raftkv.client))
    assert not hasattr(raftkv.client, "KeyCalls")


@needs_lazy_imports
def test_asyncio_client_does_not_import_the_blocking_one():
    program = "import sys; from raftkv.client import Client; print(*sys.modules)"
    assert "raftkv.client.blocking" not in output_of(program)
