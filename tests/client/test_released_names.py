"""`raftkv.client` keeps every public name, argument and attribute that a release had."""

import inspect
import pkgutil
import re
from pathlib import Path

import pytest

LINES = Path(__file__).with_name("released_names.txt").read_text().splitlines()[1:]


def has_attribute(owner, name):
    if hasattr(owner, name):
        return True
    ours = [base for base in getattr(owner, "__mro__", ()) if base.__module__.startswith("raftkv")]
    return any(re.search(rf"self\.{name}\b[^=\n]* = ", inspect.getsource(base)) for base in ours)


def accepts(function, arguments):
    """Return whether a call written for the released signature still binds the same way."""
    positional, _, keywords = (re.findall(r"\w+", part) for part in arguments.partition("*"))
    parameters = [p for p in inspect.signature(function).parameters.values() if p.name != "self"]
    by_position = [p.name for p in parameters if p.kind <= p.POSITIONAL_OR_KEYWORD]
    required = {
        p.name
        for p in parameters
        if p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)
    }
    return (
        by_position[: len(positional)] == positional
        and set(keywords) <= {p.name for p in parameters}
        and required <= {*positional, *keywords}
    )


@pytest.mark.parametrize("line", LINES, ids=lambda line: line.split()[0])
def test_released_names_still_exist(line):
    path, *members = line.split()
    owner = pkgutil.resolve_name(f"raftkv.{path}")
    for member in members:
        name, is_function, arguments = member.partition("(")
        assert has_attribute(owner, name), member
        if is_function:
            assert accepts(getattr(owner, name), arguments), member
