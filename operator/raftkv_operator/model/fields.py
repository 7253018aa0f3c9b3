"""Find the fields of a resource that this version of the operator does not know.

The CRD keeps unknown fields, so that rolling the chart back deletes nothing that a later version
added.
"""

from collections.abc import Iterator
from functools import cache

from msgspec import Struct, inspect

from raftkv_operator.model.objects import JsonObject


@cache
def fields_of(kind: type[Struct]) -> dict[str, tuple[type[Struct] | None, bool]]:
    """Map each JSON name to the API type in that field, if any, and whether it is a list."""
    info = inspect.type_info(kind)
    assert isinstance(info, inspect.StructType)
    return {item.encode_name: _content(item.type) for item in info.fields}


def _content(info: inspect.Type) -> tuple[type[Struct] | None, bool]:
    match info:
        case inspect.StructType():
            return info.cls, False
        case inspect.Metadata():
            return _content(info.type)
        case inspect.UnionType():  # T | None
            return _content(info.types[0])
        case inspect.ListType() | inspect.VarTupleType():
            return _content(info.item_type)[0], True
        case _:
            return None, False


def unknown_paths(value: JsonObject, kind: type[Struct], path: str) -> Iterator[str]:
    """Yield the paths, such as ``spec.tls.ciphers``, of the fields that ``kind`` lacks."""
    known = fields_of(kind)
    for name, content in value.items():
        if name not in known:
            yield f"{path}.{name}"
            continue
        inner, is_list = known[name]
        if inner is not None and content is not None:
            for item in content if is_list else [content]:
                yield from unknown_paths(item, inner, f"{path}.{name}")


def keep_unknown(new: JsonObject, old: JsonObject, kind: type[Struct]) -> JsonObject:
    """Return ``new`` with the fields of ``old`` that ``kind`` lacks."""
    known = fields_of(kind)
    merged = {name: content for name, content in old.items() if name not in known}
    for name, content in new.items():
        inner, is_list = known.get(name, (None, False))
        before = old.get(name)
        if inner is None or not before:
            merged[name] = content
        elif is_list:
            # An item of a list has no identity, so it is kept only while it is unchanged.
            merged[name] = [_same_item(item, before, inner) for item in content]
        else:
            merged[name] = keep_unknown(content, before, inner)
    return merged


def _same_item(item: JsonObject, candidates: list[JsonObject], kind: type[Struct]) -> JsonObject:
    return next((old for old in candidates if keep_unknown(item, old, kind) == old), item)
