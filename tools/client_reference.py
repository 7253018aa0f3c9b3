"""Generates docs/client-reference.md from the docstrings: `make reference`.

Annotations and comments are read from the source, because their text at run time has lost its
aliases, and differs between versions of Python.
"""

import ast
import inspect
import re
import sys
import textwrap
from collections.abc import Callable, Iterator
from functools import cache
from types import FunctionType, ModuleType
from typing import NamedTuple, get_args

import raftkv.client
import raftkv.testing
from raftkv.client import backup, errors, model, txn
from raftkv.client import cache as caching
from raftkv.client.blocking import coordination

INTRO = """\
# Python client reference

Everything that `raftkv.client` and `raftkv.testing` export. Start with the [guide](client.md).
`make reference` generates this page from the docstrings.

A class whose name starts with `Sync` blocks, and the one without that prefix is for asyncio.
Start from a client or a `LocalCluster`: their methods create the other objects."""

# The modules of each section. A blocking class stands before its asyncio counterpart.
SECTIONS = {
    "Clients": ("client", "tls"),
    "Results": ("model",),
    "Transactions and batches": ("txn", "batch"),
    "Watches, caches and settings": ("watch", "cache", "settings"),
    "Coordination": ("leases", "locks.lock", "locks.semaphores", "registrations", "elections"),
    "Backups": ("backup",),
    "Errors": ("errors", "runtime.threads"),
    "Testing": ("cluster",),
}
EXPORTS = {
    name: getattr(package, name)
    for package in (raftkv.client, raftkv.testing)
    for name in package.__all__
}
CONSTRUCTED = ("SyncClient", "LocalCluster")
# Aliases, constants and classes that signatures mention, by the module that defines them.
OTHER_NAMES = {
    model: ("Data", "Consistency", "IfMatch", "JsonObject", "NO_LEASE"),
    txn: ("Sign", "OpResult", "Compare", "Op"),
    caching: ("CacheState", "Contents"),
    errors: ("Outcome",),
    coordination: ("Lost",),
    backup: ("Readable",),
}
STARS: dict[int, str] = {inspect.Parameter.VAR_POSITIONAL: "*", inspect.Parameter.VAR_KEYWORD: "**"}
WIDTH = 96

Definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef


class Member(NamedTuple):
    """A method, or an attribute, which has no parameters."""

    doc: str
    type: str
    parameters: tuple[str, ...] | None = None
    is_async: bool = False


def reference() -> str:
    blocks = [INTRO]
    for title, modules in SECTIONS.items():
        blocks.append(f"## {title}")
        for module in modules:
            for name in _defined_in(module):
                if twin := EXPORTS.get(f"Sync{name}"):
                    blocks += _definition(twin)
                blocks += _definition(EXPORTS[name], twin)
    blocks.append("## Types and constants")
    for owner, names in OTHER_NAMES.items():
        for name in names:
            blocks += _other(owner, name)
    return "\n\n".join(filter(None, blocks)) + "\n"


def _defined_in(module: str) -> list[str]:
    """Return a module's exported classes and functions, with the results of transactions last."""
    package = "testing" if module == "cluster" else "client"
    tree, _ = _source(f"raftkv.{package}.{module}")
    names = [name for node in tree.body if (name := getattr(node, "name", "")) in EXPORTS]
    return sorted(names, key=lambda name: name.endswith("Result"))


# ---- Markdown ------------------------------------------------------------------------------


def _definition(value: type | FunctionType, twin: type | None = None) -> Iterator[str]:
    name = value.__name__
    yield f"### {name}"
    if isinstance(value, FunctionType):
        yield from _method(name, _function(value))
        return
    base = value.__bases__[0]
    is_derived = base.__name__ in EXPORTS
    yield _prose(inspect.cleandoc(value.__doc__ or ""))
    if is_derived:
        yield _prose(f"A subclass of `{base.__name__}`.")
    if name in CONSTRUCTED:
        constructor = _function(inspect.getattr_static(value, "__init__"))
        yield from _method(name, constructor._replace(type=""), keyword="class")
    members = _members(value)
    inherited = _members(base) if is_derived else {}
    shared = _members(twin) if twin else {}
    same = [each for each, member in members.items() if _is_like(member, shared.get(each))]
    own = {each: members[each] for each in members if each not in (*inherited, *same)}
    for is_async, how in ((False, ""), (True, ", with `await`")):
        names = [f"`{each}`" for each in same if members[each].is_async == is_async]
        if twin and names:
            yield _prose(f"As in `{twin.__name__}`{how}: {', '.join(names)}.")
    if attributes := [_attribute(each, own[each]) for each in own if own[each].parameters is None]:
        yield "Attributes:\n\n" + "\n".join(attributes)
    for each, member in own.items():
        if member.parameters is not None:
            yield f"#### {name}.{each}"
            yield from _method(each, member)


def _is_like(member: Member, other: Member | None) -> bool:
    if other is None:
        return False
    return (member.doc.split(), member.parameters) == (other.doc.split(), other.parameters)


def _other(module: ModuleType, name: str) -> Iterator[str]:
    tree, lines = _source(module.__name__)
    for node in tree.body:
        if isinstance(node, ast.ClassDef) and node.name == name:
            yield from _definition(getattr(module, name))
        elif isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == name:
            yield f"### {name}"
            yield f"```python\n{lines[node.lineno - 1]}\n```"
            yield _prose(_comment(node, lines))


def _attribute(name: str, member: Member) -> str:
    kind = f" (`{member.type}`)" if member.type else ""
    doc = " ".join(member.doc.split())
    return _prose(f"- **`{name}`**{kind}{f': {doc}' if doc else ''}")


def _method(name: str, member: Member, keyword: str = "def") -> Iterator[str]:
    assert member.parameters is not None
    start = f"{'async ' * member.is_async}{keyword} {name}("
    end = f") -> {member.type}" if member.type else ")"
    signature = start + ", ".join(member.parameters) + end
    if len(signature) > WIDTH:
        signature = "\n".join([start, *(f"    {each}," for each in member.parameters), end])
    yield f"```python\n{signature}\n```"
    yield _prose(member.doc)


def _prose(doc: str) -> str:
    """Convert a docstring in Google's style to Markdown, and link the names of classes."""

    def to_list(section: re.Match[str]) -> str:
        start = "Raises " if section[1] == "Raises" else ""
        entries = re.findall(r"^(\S.*?): (.*(?:\n .*)*)", textwrap.dedent(section[2]), re.MULTILINE)
        return "".join(
            f"- {start}`{names.replace(', ', '`, `')}`: {' '.join(text.split())}\n"
            for names, text in entries
        )

    def link(code: re.Match[str]) -> str:
        name = code[1].partition(".")[0]
        return f"[{code[0]}](#{name.lower()})" if name in EXPORTS else code[0]

    text = re.sub(r"^(Args|Raises):\n((?: .*\n?)+)", to_list, doc, flags=re.MULTILINE)
    return re.sub(r"`([^`]+)`", link, text.replace("``", "`")).strip()


# ---- reading the source --------------------------------------------------------------------


@cache
def _source(module: str) -> tuple[ast.Module, list[str]]:
    text = inspect.getsource(sys.modules[module])
    return ast.parse(text), text.splitlines()


def _node(module: str, qualified_name: str) -> Definition:
    outer, _, name = qualified_name.rpartition(".")
    parent = _node(module, outer) if outer else _source(module)[0]
    return next(each for each in parent.body if isinstance(each, Definition) and each.name == name)


def _members(owner: type) -> dict[str, Member]:
    """Return the public members, starting with those that are not inherited."""
    found: dict[str, Member] = {}
    for base in owner.__mro__:
        if not base.__module__.startswith("raftkv."):
            continue
        for name, member in _attributes(base):
            found.setdefault(name, member)
        for name in vars(base):
            value = getattr(base, name, None)
            if name.startswith("_"):
                continue
            if isinstance(value, property) and value.fget:
                found.setdefault(name, _function(value.fget)._replace(parameters=None))
            elif inspect.isfunction(value):
                found.setdefault(name, _function(value))
    if "get" in found and found["get"].type == "Value | None":  # the last argument of a `Feed`
        value = get_args(inspect.getattr_static(owner, "__orig_bases__")[0])[-1]
        found["get"] = found["get"]._replace(type=f"{value.__name__} | None")
    return found


def _attributes(owner: type) -> Iterator[tuple[str, Member]]:
    """Yield the fields of a struct, and the public attributes that methods assign."""
    definition, (_, lines) = _node(owner.__module__, owner.__name__), _source(owner.__module__)
    for node in ast.walk(definition):
        target: ast.expr
        if isinstance(node, ast.AnnAssign):
            target, kind, is_field = (
                node.target,
                _annotation(node.annotation),
                node in definition.body,
            )
        elif isinstance(node, ast.Assign):
            target, kind, is_field = node.targets[0], "", False
        else:
            continue
        pattern = r"([a-z]\w*)" if is_field else r"self\.([a-z]\w*)"
        if match := re.fullmatch(pattern, ast.unparse(target)):
            yield match[1], Member(_comment(node, lines), kind)


def _comment(node: ast.stmt, lines: list[str]) -> str:
    """Return the comment at the end of a statement, or else those above it, as a sentence."""
    parts = lines[node.lineno - 1].split("  # ", 1)[1:]
    above = node.lineno - 2
    while lines[above].lstrip().startswith("#"):
        parts.insert(0, lines[above].lstrip(" #:"))
        above -= 1
    text = " ".join(parts)
    return text and f"{text[0].upper()}{text[1:].removesuffix('.')}."


def _function(function: Callable[..., object]) -> Member:
    original = inspect.unwrap(function)
    node = _node(original.__module__, original.__qualname__)
    assert not isinstance(node, ast.ClassDef)
    assert node.returns is not None
    arguments = [each for each in ast.walk(node.args) if isinstance(each, ast.arg)]
    annotations = {each.arg: _annotation(each.annotation) for each in arguments if each.annotation}
    signature, parameters = inspect.signature(function), []
    for name, parameter in signature.parameters.items():
        stars = STARS.get(parameter.kind, "")
        if parameter.kind == parameter.KEYWORD_ONLY and "*" not in parameters:
            parameters.append("*")
        if name != "self":
            default = "" if parameter.default is parameter.empty else f" = {parameter.default!r}"
            parameters.append(f"{stars}{name}: {annotations[name]}{default}".replace("'", '"'))
    result = _annotation(node.returns)
    if signature.return_annotation != inspect.signature(original).return_annotation:
        result = _blocking_result(signature.return_annotation, result)
    is_async = inspect.iscoroutinefunction(function)
    return Member(inspect.cleandoc(function.__doc__ or ""), result, tuple(parameters), is_async)


def _blocking_result(annotation: type, async_result: str) -> str:
    if get_args(annotation):
        return re.sub(r"AsyncGenerator\[(.*)]", r"Iterator[\1]", async_result)
    return annotation.__name__


def _annotation(node: ast.expr) -> str:
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    return ast.unparse(node).replace("'", '"')


if __name__ == "__main__":
    sys.stdout.write(reference())
