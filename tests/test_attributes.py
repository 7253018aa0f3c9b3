"""Classes with many attributes keep CPython's fast attribute access."""

import ast
from pathlib import Path

import raftkv

# With more than this, an instance gets a dict of its own, and every attribute access and method
# call on it takes a slower path. Each request makes dozens of those on the node and the driver.
INLINE_ATTRIBUTES_MAX = 29


def stored_names(definition):
    """Return the names that a class assigns, in its body or as attributes of ``self``."""
    return {
        node.attr if isinstance(node, ast.Attribute) else node.id
        for node in ast.walk(definition)
        if isinstance(getattr(node, "ctx", None), ast.Store)
        and (ast.unparse(node).rpartition(".")[0] == "self" or ast.unparse(node) == "__slots__")
        and isinstance(node, ast.Attribute | ast.Name)
    }


def test_large_classes_have_slots():
    large = {
        definition.name: "__slots__" in names
        for path in Path(raftkv.__file__).parent.rglob("*.py")
        for definition in ast.parse(path.read_text()).body
        if isinstance(definition, ast.ClassDef)
        and len(names := stored_names(definition)) > INLINE_ATTRIBUTES_MAX
    }
    assert "Node" in large
    assert [name for name, has_slots in large.items() if not has_slots] == []
