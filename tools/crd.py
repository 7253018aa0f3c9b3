"""Generate the CustomResourceDefinition from the spec and status types (`make manifests`).

Nested defaults are repeated in the enclosing default: with `default: {}`, a rule that reads a
nested default makes the whole CRD invalid.
"""

import hashlib
import json
from collections.abc import Iterator
from typing import Any

import msgspec
from msgspec import inspect

from raftkv_operator.model import names
from raftkv_operator.model.cluster import ROOT_RULES
from raftkv_operator.model.fields import fields_of
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.model.spec import Rule, Spec
from raftkv_operator.model.status import ClusterStatus
from tools.crd_amounts import amount_rules

_FRACTION_ADVICE = "a whole number, or an amount with a unit: write 100m for 0.1 cores"
_READY = '.status.conditions[?(@.type=="Ready")]'
# Name, type, JSON path, and whether the column is shown only with `-o wide`.
PRINTER_COLUMNS = (
    ("Replicas", "integer", ".spec.replicas", False),
    ("Ready", "integer", ".status.readyReplicas", False),
    ("Leader", "string", ".status.leader", False),
    ("Term", "integer", ".status.term", False),
    ("Tolerance", "integer", ".status.faultTolerance", False),
    ("Image", "string", ".spec.image", False),
    ("Status", "string", f"{_READY}.reason", False),
    ("Age", "date", ".metadata.creationTimestamp", False),
    ("Message", "string", f"{_READY}.message", True),
)


def build_crd() -> JsonObject:
    kind = names.CLUSTER_KIND
    spec = _spec()
    digest = hashlib.sha256(json.dumps(spec, sort_keys=True).encode()).hexdigest()[:16]
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {
            "name": f"{kind.plural}.{names.GROUP}",
            # Uninstalling the chart must leave existing clusters running.
            "annotations": {"helm.sh/resource-policy": "keep", f"{names.GROUP}/schema": digest},
            "labels": {names.LABEL_NAME: "raftkv-operator"},
        },
        "spec": spec,
    }


def _spec() -> JsonObject:
    kind = names.CLUSTER_KIND
    return {
        "group": names.GROUP,
        "scope": "Namespaced",
        "names": {
            "kind": kind.name,
            "listKind": f"{kind.name}List",
            "plural": kind.plural,
            "singular": kind.name.lower(),
            "shortNames": ["rkv"],
            "categories": ["all"],
        },
        "versions": [_version(name) for name in names.SERVED_VERSIONS],
    }


def _version(name: str) -> JsonObject:
    """All versions have the same schema, so Kubernetes converts them without a webhook."""
    return {
        "name": name,
        "served": True,
        "storage": name == names.VERSION,
        "subresources": {
            "status": {},
            "scale": {
                "specReplicasPath": ".spec.replicas",
                "statusReplicasPath": ".status.replicas",
                "labelSelectorPath": ".status.selector",
            },
        },
        "additionalPrinterColumns": [
            {"name": title, "type": kind, "jsonPath": path, **({"priority": 1} if is_wide else {})}
            for title, kind, path, is_wide in PRINTER_COLUMNS
        ],
        "schema": {"openAPIV3Schema": root_schema()},
    }


def root_schema() -> JsonObject:
    return {
        "type": "object",
        "description": "A replicated key-value store: Raft members on persistent volumes.",
        "required": ["spec"],
        "x-kubernetes-validations": [
            *_validations(ROOT_RULES),
            # Without a path, the API server's message would start with "<nil>".
            *({**rule._asdict(), "fieldPath": ".spec"} for rule in amount_rules()),
        ],
        "properties": {
            "apiVersion": {"type": "string"},
            "kind": {"type": "string"},
            "metadata": {"type": "object"},
            "spec": schema_of(Spec),
            # Without a default status, `helm install --wait`, Flux and Argo CD would consider a new
            # object ready before the operator has seen it.
            "status": {**schema_of(ClusterStatus), "default": {"observedGeneration": -1}},
        },
    }


def field_validations(
    kind: type[msgspec.Struct] = Spec, path: str = "spec", *, is_list: bool = False
) -> Iterator[JsonObject]:
    """Yield the rules of the admission policy that rejects misspelled fields.

    The schema cannot, because it keeps unknown fields. A field that the resource already has stays
    allowed, so that the resource can be edited after a rollback.
    """

    def objects_in(root: str) -> str:
        """Return the CEL list of the objects at the path."""
        value = f"{root}.?{path.replace('.', '.?')}.orValue(null)"
        objects = f"({value} == null ? [] : {value})" if is_list else f"[{value}]"
        return f"{objects}.filter(v, v != null)"

    known = fields_of(kind)
    is_old = f"oldObject != null && {objects_in('oldObject')}.exists(old, k in old)"
    is_unknown = f"!(k in {json.dumps(list(known))}) && !({is_old})"
    unknown = (
        f"{objects_in('object')}.map(v, v.filter(k, {is_unknown})).filter(found, size(found) > 0)"
    )
    yield {
        "expression": f"size({unknown}) == 0",
        "messageExpression": f"'unknown field {path}.' + {unknown}[0][0]",
    }
    for name, (inner, has_items) in known.items():
        if inner is not None:
            yield from field_validations(inner, f"{path}.{name}", is_list=has_items)


def schema_of(kind: type[msgspec.Struct]) -> JsonObject:
    """Return the structural schema of an API type."""
    return _schema(inspect.type_info(kind))


def _schema(info: inspect.Type) -> JsonObject:
    """Translate a msgspec type description to OpenAPI."""
    match info:
        case inspect.Metadata():
            return _present({**_schema(info.type), **(info.extra_json_schema or {})})
        case inspect.StructType():
            return _struct_schema(info)
        case inspect.BoolType():
            return {"type": "boolean"}
        case inspect.IntType():
            bounds = {"minimum": info.ge, "maximum": info.le}
            return {"type": "integer", "format": "int64", **_present(bounds)}
        case inspect.StrType():
            limits = {
                "pattern": info.pattern,
                "minLength": info.min_length,
                "maxLength": info.max_length,
            }
            return {"type": "string", **_present(limits)}
        case inspect.EnumType():
            return {"type": "string", "enum": [member.value for member in info.cls]}
        case inspect.DictType():
            if isinstance(info.value_type, inspect.AnyType):
                return {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
            return {"type": "object", "additionalProperties": _schema(info.value_type)}
        case inspect.ListType() | inspect.VarTupleType():
            bounds = {"maxItems": info.max_length}
            return {"type": "array", "items": _schema(info.item_type), **_present(bounds)}
        case inspect.UnionType():
            return _union_schema(info)
        case _:
            raise TypeError(f"no schema for {info!r}")


def _struct_schema(info: inspect.StructType) -> JsonObject:
    # Otherwise a rollback to this CRD would delete the fields that later versions have added.
    schema: JsonObject = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    if info.cls.__doc__:
        # kubectl wraps the lines itself.
        paragraphs = info.cls.__doc__.split("\n\n")
        schema["description"] = "\n\n".join(" ".join(each.split()) for each in paragraphs)
    # If the API server filled in defaults that the type omits, the stored status would never equal
    # the written one.
    with_defaults = not info.cls.__struct_config__.omit_defaults
    schema["properties"] = {
        item.encode_name: _field_schema(item, with_default=with_defaults) for item in info.fields
    }
    required = sorted(item.encode_name for item in info.fields if item.required)
    if required:
        schema["required"] = required
    rules: tuple[Rule, ...] = getattr(info.cls, "rules", ())
    if rules:
        schema["x-kubernetes-validations"] = _validations(rules)
    return schema


def _field_schema(item: inspect.Field, *, with_default: bool) -> JsonObject:
    """Return the schema of a field, omitting an empty default."""
    schema = _schema(item.type)
    default = _default(item) if with_default else None
    if default is not None and default not in ({}, [], ""):
        schema = {**schema, "default": default}
    if item.encode_name == "conditions":
        schema |= {"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["type"]}
    return schema


def _default(item: inspect.Field) -> object:
    """Return the field's default as JSON, including nested defaults."""
    if item.default is not msgspec.NODEFAULT:
        value = item.default
    elif item.default_factory is not msgspec.NODEFAULT:
        value = item.default_factory()
    else:
        return None
    return _without_none(msgspec.to_builtins(value))


def _without_none(value: object) -> object:
    """Remove None and empty values recursively."""
    if isinstance(value, dict):
        pruned = {name: _without_none(item) for name, item in value.items()}
        return {name: item for name, item in pruned.items() if item not in (None, {}, [], "")}
    return value


def _union_schema(info: inspect.UnionType) -> JsonObject:
    """Map ``T | None`` to a nullable type and ``int | str`` to a Kubernetes quantity."""
    others = [item for item in info.types if not isinstance(item, inspect.NoneType)]
    if len(others) == 1:
        schema = _schema(others[0])
        # A nullable enum would have to list null. The API server drops a null that is not allowed,
        # which has the same effect.
        return schema if "enum" in schema else {**schema, "nullable": True}
    # A CRD cannot accept `cpu: 0.1`, and after an error of type the API server runs no rule that
    # could give advice. But it prints the enum of the first alternative, if the second fails too.
    # Strings and whole numbers pass the second.
    return {
        "anyOf": [{"enum": [_FRACTION_ADVICE]}, {"multipleOf": 1}],
        "x-kubernetes-int-or-string": True,
    }


def _validations(rules: tuple[Rule, ...]) -> list[JsonObject]:
    return [{"rule": item.rule, "message": item.message} for item in rules]


def _present(values: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}
