"""Gives a release's tests the internals of that release, so that ours are free to change.

The release's package is copied to `previous_raftkv`. Its tests then import from there:

- the node's packages, from which they build servers and files for the client to work with;
- any other internal name that no longer exists. A module that has one test of such a name can then
  still be imported, and its other tests run.

Everything else is today's code, under its new name if its module has moved. That always includes
the names that the public packages export.
"""

import ast
import pkgutil
import re
import shutil

PUBLIC_PACKAGES = ("raftkv.client", "raftkv.testing")
NODE_PACKAGES = ("kv", "lmdb_store", "node", "raft", "server", "storage")
#: Internal names that have moved since the release, wherever its tests spell them out.
#: For example, {"raftkv.client.sse": "raftkv.client.protocol.sse"}.
MOVED = {
    "raftkv.backup.bucket._RETRY_TIME_MAX": "raftkv.backup.bucket_connection._RETRY_TIME_MAX",
    "raftkv.client.deadlocks": "raftkv.client.locks.deadlocks",
    "raftkv.client.lock_queue": "raftkv.client.locks.waiter",
    "raftkv.client import lock_queue": "raftkv.client.locks import waiter as lock_queue",
    "raftkv.client import locks": "raftkv.client.locks import lock as locks",
    "raftkv.client.transport.lock_waits": "raftkv.client.locks.places",
    "raftkv.client.runtime.loop_thread": "raftkv.client.blocking.loop_thread",
    "raftkv.client.runtime import loop_thread": "raftkv.client.blocking import loop_thread",
}

# The start of a target such as that of `monkeypatch.setattr("raftkv.server.http.routes.x", 1)`.
_PATCH_OF_THE_NODE = re.compile(rf'(?<=setattr\(")(?=raftkv\.({"|".join(NODE_PACKAGES)})\.)')


def redirect_imports(release):
    """Rewrite the imports in the directory of an extracted release."""
    copy = shutil.copytree(release / "node" / "raftkv", release / "previous_raftkv")
    for file in copy.rglob("*.py"):
        file.write_text(redirect(file.read_text(), lambda _module, _name: True))

    def is_from_release(module, name):
        module, _, name = follow_moves(f"{module} import {name}").partition(" import ")
        name = name.partition(" as ")[0]
        if module in PUBLIC_PACKAGES and not _is_module(
            copy.joinpath(*module.split(".")[1:], name)
        ):
            return False
        return f"{module}.{name}".split(".")[1] in NODE_PACKAGES or not _exists(module, name)

    for file in (release / "tests").rglob("*.py"):
        source = follow_moves(redirect(file.read_text(), is_from_release))
        file.write_text(_PATCH_OF_THE_NODE.sub("previous_", source))


def follow_moves(source):
    for old, new in MOVED.items():
        source = re.sub(rf"(?<!previous_){re.escape(old)}", new, source)
    return source


def redirect(source, is_from_release):
    """Return ``source`` with the chosen names of `raftkv` imported from `previous_raftkv`.

    Each name gets its own statement, so that it can move alone. All lines keep their numbers, so
    that tracebacks match the release.
    """
    lines = source.split("\n")
    for node in ast.walk(ast.parse(source)):
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        statements = [_import(node, alias, is_from_release) for alias in node.names]
        if any("raftkv" in statement for statement in statements):
            replacement = [" " * node.col_offset + "; ".join(statements)]
            replacement += [""] * (node.end_lineno - node.lineno)
            lines[node.lineno - 1 : node.end_lineno] = replacement
    return "\n".join(lines)


def _import(node, alias, is_from_release):
    is_plain = isinstance(node, ast.Import)
    module, _, name = (alias.name if is_plain else f"{node.module}.{alias.name}").rpartition(".")
    is_ours = module.partition(".")[0] == "raftkv"
    prefix = "previous_" if is_ours and is_from_release(module, name) else ""
    if is_plain:
        return f"import {prefix}{ast.unparse(alias)}"
    return f"from {prefix}{module} import {ast.unparse(alias)}"


def _is_module(path):
    return path.is_dir() or path.with_suffix(".py").exists()


def _exists(module, name):
    try:
        pkgutil.resolve_name(f"{module}.{name}")
    except (ImportError, AttributeError):
        return False
    return True
