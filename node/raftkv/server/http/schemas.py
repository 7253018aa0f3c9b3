"""The JSON schemas of the bodies in the OpenAPI document, in a form that suits code generators."""

from collections.abc import Iterable
from typing import Any, Final

import msgspec

from raftkv.node.problems import NodeProblem
from raftkv.node.status import ClusterStatus, MemberStatus, Status
from raftkv.server.api.process_state import CertificateStatus, TlsStatus
from raftkv.server.auth.closed import Anonymous
from raftkv.server.http.members import MEMBER_GROUPS
from raftkv.server.http.parameters import HEX_ID
from raftkv.server.http.responses import ProblemBody
from raftkv.server.web.calls import Route

Json = dict[str, Any]

HEX: Final[Json] = {"type": "string", "pattern": f"^{HEX_ID}$"}
TEXT: Final[Json] = {"type": "string"}
INTEGER: Final[Json] = {"type": "integer", "format": "int64"}

_REF: Final = "#/components/schemas/{name}"
_NULL: Final[Json] = {"type": "null"}
# Without a format, generators choose 32 bits. The revisions of a restored cluster need more.
_FORMATS: Final = {"integer": "int64", "number": "double"}


def reference(name: str) -> Json:
    return {"$ref": _REF.format(name=name)}


def schema_of(shape: object) -> Json:
    """Return the schema of a route's body: a Struct, "binary", "text", or a schema."""
    if isinstance(shape, dict):
        return shape
    if shape == "binary":
        return {"type": "string", "format": "binary"}
    if shape == "text":
        return TEXT
    assert isinstance(shape, type)
    return reference(shape.__name__)


def named_schemas(routes: Iterable[Route]) -> Json:
    """Return all schemas that `schema_of` refers to for these routes."""
    shapes = {
        shape
        for route in routes
        for shape in (
            route.body,
            *(of for content in route.responses.values() for of in content.values()),
        )
        if isinstance(shape, type)
    }
    by_name = sorted(shapes, key=lambda shape: shape.__name__)
    types = [*by_name, ProblemBody, NodeProblem, CertificateStatus, TlsStatus]
    _, schemas = msgspec.json.schema_components([*types, Status, ClusterStatus], ref_template=_REF)
    _describe_problem(schemas)
    _describe_status(schemas)
    for schema in schemas.values():
        if schema.get("type") == "object":
            # Only requests forbid unknown fields. A later release may add some to a response, and
            # a generated Go client accepts them only if that is explicit.
            schema.setdefault("additionalProperties", True)
    return {name: _for_generators(schema) for name, schema in sorted(schemas.items())}


def _describe_problem(schemas: Json) -> None:
    """Add the fields that only some errors have."""
    problem = schemas["Problem"] = schemas.pop(ProblemBody.__name__)
    problem["properties"] |= {
        "branch": {"enum": ["success", "failure"]},
        "op": {**INTEGER, "minimum": 0},
        "oldest_revision": INTEGER,
        "reason": TEXT,
    }
    problem["description"] = "Why a request failed (RFC 9457); `code` is stable."


def _describe_status(schemas: Json) -> None:
    """Change the schemas of ids to hex strings, and add the fields that the handlers insert."""
    status = schemas["Status"]
    cluster = schemas["Cluster"] = schemas.pop(ClusterStatus.__name__)
    member = schemas["Member"] = schemas.pop(MemberStatus.__name__)
    status["properties"] |= {
        "member_id": HEX,
        "leader": {"anyOf": [HEX, _NULL]},
        "uptime_seconds": {"type": "number"},
        "warnings": {"type": "array", "items": TEXT},
        "upgrade": {"anyOf": [reference("UpgradeStatus"), _NULL]},
        "problems": {"type": "array", "items": reference("NodeProblem")},
        "anonymous": {"enum": [each.value for each in Anonymous]},
        "insecure_listeners": {"type": "array", "items": TEXT},
        "certificates": {"type": "array", "items": reference("CertificateStatus")},
        "tls": reference("TlsStatus"),
    }
    cluster["properties"] |= {
        "leader": {"anyOf": [HEX, _NULL]},
        **{name: {"type": "array", "items": HEX} for name in MEMBER_GROUPS},
        "joint": {"type": "boolean"},
        "members": {"type": "array", "items": reference("Member")},
    }
    member["properties"]["id"] = schemas["Unstarted"]["properties"]["id"] = HEX


def _for_generators(schema: Json) -> Json:
    """Return a copy of msgspec's ``schema`` that leaves a generator nothing to guess."""
    # A generator would name the type after its title, which may be that of an internal class.
    found = {name: part for name, part in schema.items() if name != "title"}
    if "properties" in found:
        found["properties"] = {
            name: _for_generators(each) for name, each in found["properties"].items()
        }
    if "items" in found:
        found["items"] = _for_generators(found["items"])
    if "anyOf" in found:
        choices = [_for_generators(each) for each in found.pop("anyOf")]
        if {"type": "number", "format": "double"} in choices and INTEGER in choices:
            # A duration, which may also be a number of seconds. Its text can say the same, and
            # spares typed languages a union.
            choices = [each for each in choices if each["type"] not in _FORMATS]
        keyword = "oneOf" if "discriminator" in found else "anyOf"
        found |= {keyword: choices} if len(choices) > 1 else choices[0]
    if "enum" in found:
        found["type"] = "string"
    if found.get("type") in _FORMATS:
        found["format"] = _FORMATS[found["type"]]
    if "pattern" in found:
        found["pattern"] = found["pattern"].replace("\\Z", "$")  # the syntax of ECMAScript
    return found
