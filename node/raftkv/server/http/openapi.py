"""Generates the OpenAPI 3.1 document from the routes and their body types.

Each route declares its own parameters and responses. This module adds the shared parts: the
descriptions of parameters and headers, and the common errors.
"""

from collections.abc import Iterable
from itertools import compress
from typing import Final

import raftkv
from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.quantities import TIME_PATTERN
from raftkv.server import problems
from raftkv.server.console import PAGE, page_files
from raftkv.server.http.responses import encode
from raftkv.server.http.schemas import HEX, INTEGER, TEXT, Json, named_schemas, reference, schema_of
from raftkv.server.problems import Kind
from raftkv.server.web.calls import BYTES, JSON, PROBLEM, Content, Route

_REVISION: Final[Json] = {**INTEGER, "minimum": 1}
_DURATION: Final[Json] = {
    "type": "string",
    "pattern": f"^({TIME_PATTERN}|[0-9]+)$",
    "examples": ["500ms", "30s", "1.5h"],
}
_FLAG: Final[Json] = {"type": "boolean"}
_ANY_KEY: Final[Json] = {"type": "string", "maxLength": KEY_BYTES_MAX}

#: The schema and description of each query parameter. No schema has a `default`: a generated client
#: would send it with every call, although `wait`, for one, turns a read into a long poll.
_QUERY: Final[dict[str, tuple[Json, str]]] = {
    "after": (
        {**INTEGER, "minimum": 0},
        "wait until the key has changed after this revision",
    ),
    "all": (_FLAG, "confirm the deletion of an open-ended range without a prefix"),
    "by": (INTEGER, "the amount for `op=increment`, by default 1"),
    "consistency": (
        {"type": "string", "enum": ["linearizable", "bounded", "local"]},
        "the read's level, by default the first",
    ),
    "count_only": (_FLAG, "return only the number of keys"),
    "cursor": (TEXT, "`next_cursor` of the previous page"),
    "delimiter": (
        _ANY_KEY,
        "group keys up to this text after the prefix, and list the groups in `prefixes`",
    ),
    "end": (_ANY_KEY, "the range ends before this key"),
    "from": (TEXT, "start after this revision or event id"),
    "ignore_case": (_FLAG, "make `match` case-insensitive"),
    "key": (_ANY_KEY, "the key to watch"),
    "keys_only": (_FLAG, "omit the values"),
    "lease": (HEX, "attach the key to this lease"),
    "limit": (
        {**INTEGER, "minimum": 1, "maximum": 10_000},
        "the maximum number of items in a page",
    ),
    "match": (
        {"type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX},
        "return only the keys that match this glob; a page may be empty and still have a cursor",
    ),
    "match_values": (_FLAG, "also return the keys whose value matches `match`"),
    "local": (_FLAG, "save what this member has, without a quorum; it may lack writes"),
    "max_stale": (_DURATION, "the maximum staleness for `consistency=bounded`"),
    "min_revision": (
        {**INTEGER, "minimum": 0},
        "wait until the node has this revision",
    ),
    "op": (
        {"type": "string", "enum": ["append", "increment"]},
        "the operation to apply to the value",
    ),
    "order": (
        {"type": "string", "enum": ["asc", "desc"]},
        "the sort order of the keys, by default ascending",
    ),
    "prefix": (_ANY_KEY, "only keys that start with these bytes"),
    "prev": (_FLAG, "also return the previous item"),
    "redirect": (_FLAG, "redirect to the leader (307) instead of forwarding"),
    "revision": (_REVISION, "read the store as of this revision"),
    "start": (_ANY_KEY, "the range starts at this key"),
    "timeout": (_DURATION, "5s by default, up to 60s"),
    "token": (_REVISION, "the fencing token of the lock"),
    "ttl": (
        _DURATION,
        "delete the key after this time; for `op=increment`, only if that creates it",
    ),
    "wait": (_DURATION, "how long to wait for a change: 30s by default, up to 10m"),
    "verbose": (_FLAG, "list all checks"),
    "exclude": (TEXT, "skip the check with this name; may be repeated"),
}
#: Required parameters.
_REQUIRED: Final = {("POST", "op"), ("POST", "token"), ("DELETE", "token")}

_HEADERS: Final[dict[str, tuple[Json, str]]] = {
    "Idempotency-Key": (
        {"type": "string", "pattern": "^[\\x21-\\x7e]{1,128}$"},
        "the write takes effect once for this key, and retries get the first response",
    ),
    "If-Match": (TEXT, "only if the key has one of these tags"),
    "If-None-Match": (
        TEXT,
        "only if the key has none of these tags; `*` on a write: only if the key does not exist",
    ),
    "Last-Event-ID": (TEXT, "the id of the last event received"),
    "X-RaftKV-Cluster": (TEXT, "fail with 421 if the node is in another cluster"),
    "X-RaftKV-Epoch": (
        TEXT,
        "fail with 410 unless the cluster has or descends from these epochs",
    ),
    "X-RaftKV-End-Line": (TEXT, '`true`: end NDJSON with `{"end":true}`, and echo this header'),
    "X-RaftKV-Heartbeat": (TEXT, "`true`: send a comment every second, and echo this header"),
    "X-RaftKV-Archiver": (TEXT, "only for `raftkv backup follow`; needs the right to back up"),
    "X-RaftKV-Fence": (
        {"type": "string", "pattern": "^[^:]+.*:[1-9][0-9]*$"},
        "`<name>:<token>`: only if this token still holds the lock",
    ),
}
_RESPONSE_HEADERS: Final[dict[str, tuple[Json, str]]] = {
    "Access-Control-Allow-Origin": (TEXT, "the allowed origin, if it is a member"),
    "Content-Security-Policy": (TEXT, "the security policy of the page"),
    "Content-Disposition": (TEXT, "the suggested file name"),
    "ETag": (TEXT, "the entity tag, for conditional requests"),
    "Idempotency-Replayed": (_FLAG, "set if this is a replayed response"),
    "X-RaftKV-Age-Seconds": (TEXT, "the maximum age of a read served locally, or `unknown`"),
    "X-RaftKV-Consistency": (
        {"type": "string", "enum": ["linearizable", "bounded", "local"]},
        "the consistency level at which the read was served",
    ),
    "X-RaftKV-Create-Revision": (INTEGER, "the revision that created the key"),
    "X-RaftKV-Epoch": (TEXT, "identifies the cluster; absent until the node has joined one"),
    "X-RaftKV-Lease": (TEXT, "the lease of the key, or 0"),
    "X-RaftKV-Mod-Revision": (INTEGER, "the revision that last modified the key"),
    "X-RaftKV-Node": (TEXT, "the node that responded"),
    "X-RaftKV-Revision": (INTEGER, "the store revision that the response reflects"),
    "X-RaftKV-Version": (INTEGER, "the number of writes since the key was created"),
}
_PATH: Final[dict[str, tuple[Json, str]]] = {
    "base64url": (
        {"type": "string", "pattern": "^[A-Za-z0-9_-]+={0,2}$"},
        "the key in base64url, with or without padding",
    ),
    "file": ({"type": "string", "enum": sorted({*page_files()} - {PAGE})}, "the file name"),
    "id": (HEX, "16 hex digits"),
    "key": (
        {"type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX},
        f"1 to {KEY_BYTES_MAX:,} bytes, percent-encoded; slashes need no encoding",
    ),
    "name": (
        {"type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX},
        f"1 to {KEY_BYTES_MAX:,} bytes, percent-encoded",
    ),
}

# The errors common to all calls, to methods other than GET, to reads, and to writes.
_ALL_PROBLEMS: Final = (
    problems.MALFORMED, problems.BAD_PARAMETER, problems.BAD_HEADER, problems.UNAUTHENTICATED,
    problems.FORBIDDEN, problems.FOREIGN_HOST, problems.UNKNOWN_PATH, problems.METHOD_NOT_ALLOWED,
    problems.TARGET_TOO_LONG, problems.WRONG_CLUSTER, problems.HEAD_TOO_LARGE,
    problems.OVERLOADED, problems.INTERNAL, problems.TOKEN_UNCHECKED, problems.UNINITIALISED,
    problems.LOCAL_ONLY, problems.CREDENTIALS_MISSING, problems.EPOCH_CHANGED,
)  # fmt: skip
_BODY_PROBLEMS: Final = (
    problems.BAD_BODY, problems.FOREIGN_ORIGIN, problems.BODY_TIMEOUT, problems.TOO_LARGE,
    problems.CONTENT_ENCODING, problems.EXPECTATION_FAILED,
)  # fmt: skip
_READ_PROBLEMS: Final = (problems.NO_LEADER, problems.STOPPING, problems.DEADLINE)
_WRITE_PROBLEMS: Final = (
    problems.LOCK_LOST, problems.IDEMPOTENCY_MISMATCH, problems.IDEMPOTENCY_FULL,
    problems.SESSION_REQUIRED, problems.STALE_WRITE, problems.INVALID,
    problems.NO_LEADER, problems.STOPPING, problems.UNKNOWN,
)  # fmt: skip


#: The groups of common errors, by the calls that can return them.
COMMON_PROBLEMS: Final = {
    "all calls": _ALL_PROBLEMS,
    "methods other than GET": _BODY_PROBLEMS,
    "reads": _READ_PROBLEMS,
    "writes": _WRITE_PROBLEMS,
}


def common_groups(route: Route) -> list[str]:
    """Return the keys of `COMMON_PROBLEMS` that apply to ``route``."""
    applies = (True, route.method != "GET", route.is_read, route.is_write)
    return list(compress(COMMON_PROBLEMS, applies))


def document(routes: tuple[Route, ...]) -> bytes:
    """Return the OpenAPI document as JSON."""
    paths: Json = {}
    failures: Json = {}
    for route in routes:
        operation = _operation(route, failures)
        methods = paths.setdefault(route.path, {})
        methods[route.method.lower()] = operation
        if route.method == "GET":
            methods["head"] = _head_operation(operation, failures)
    return encode(
        {
            "openapi": "3.1.0",
            "info": {
                "title": "RaftKV",
                "version": raftkv.__version__,
                "description": "A replicated key-value store: every node serves every call.",
                "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
            },
            "servers": [{"url": "/"}],
            "paths": paths,
            "components": {
                "schemas": named_schemas(routes),
                "responses": failures,
                "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            },
        }
    )


def _operation(route: Route, failures: Json) -> Json:
    operation: Json = {
        "operationId": f"{route.method.lower()}{_camel(route.path)}",
        "summary": route.summary,
        "tags": [_tag(route.path)],
        "parameters": _parameters(route),
        "responses": _responses(route, failures),
    }
    if route.needs_token:
        # A token is needed only if authentication is enabled.
        operation["security"] = [{"token": []}, {}]
    if route.body is not None:
        operation["requestBody"] = _request_body(route)
    return operation


def _head_operation(operation: Json, failures: Json) -> Json:
    """Derive the HEAD operation from a GET operation. Not even its errors have a body."""
    responses = {}
    for status, response in operation["responses"].items():
        full = failures[response["$ref"].rpartition("/")[2]] if "$ref" in response else response
        responses[status] = {name: part for name, part in full.items() if name != "content"}
    operation_id = "head" + operation["operationId"].removeprefix("get")
    return {**operation, "operationId": operation_id, "responses": responses}


def _parameters(route: Route) -> list[Json]:
    found: list[Json] = []
    if "{" in route.path:
        name = route.path.partition("{")[2].partition("}")[0]
        schema, text = _PATH[name]
        found.append(
            {"name": name, "in": "path", "required": True, "description": text, "schema": schema}
        )
    for name in sorted(route.query):
        schema, text = _QUERY[name]
        if name == "limit" and route.path != "/v1/kv":
            schema = {**schema, "maximum": 1000}
        found.append({"name": name, "in": "query", "description": text, "schema": schema})
        if (route.method, name) in _REQUIRED:
            found[-1]["required"] = True
    for name in (*route.headers, "X-RaftKV-Cluster", "X-RaftKV-Epoch"):
        schema, text = _HEADERS[name]
        found.append({"name": name, "in": "header", "description": text, "schema": schema})
    return found


def _request_body(route: Route) -> Json:
    schema = schema_of(route.body)
    if route.body == "binary":
        content: Json = {BYTES: {"schema": schema}}
    else:
        content = {JSON: {"schema": schema, "example": route.example}}
    return {"required": route.is_body_needed, "content": content}


def _responses(route: Route, failures: Json) -> Json:
    """Return the responses by status. Errors are added to ``failures`` and referenced."""
    names = ["X-RaftKV-Node", "X-RaftKV-Epoch", *route.response_headers]
    first, *others = (COMMON_PROBLEMS[group] for group in common_groups(route))
    kinds = [*first, *route.problems, *(kind for group in others for kind in group)]
    if route.is_read:
        names += ["X-RaftKV-Consistency", "X-RaftKV-Age-Seconds"]
    if "Idempotency-Key" in route.headers:
        names.append("Idempotency-Replayed")
    if route.path.startswith("/v1/") and route.method != "OPTIONS":
        names.append("X-RaftKV-Revision")
    responses: Json = {
        str(status): _response(_REASONS[status], content, names)
        for status, content in route.responses.items()
    }
    if "redirect" in route.query:
        responses["307"] = _response(_REASONS[307], {}, ["X-RaftKV-Revision"])
    for status in sorted({kind.status for kind in kinds}):
        with_status = [kind for kind in kinds if kind.status == status]
        codes = dict.fromkeys(kind.code for kind in with_status)
        name = "_or_".join([str(status), *codes]) if len(codes) < 3 else f"{status}_{len(codes)}"
        problem = _problem_response(with_status)
        while failures.setdefault(name, problem) != problem:
            name += "_"
        responses[str(status)] = {"$ref": f"#/components/responses/{name}"}
    return responses


_REASONS: Final = {
    200: "OK",
    201: "Created",
    202: "Still waiting: send the request again",
    204: "No change before the wait ended",
    304: "Not modified",
    307: "Redirect to the leader",
    503: "Service unavailable",
}


def _response(text: str, content: Content, headers: Iterable[str]) -> Json:
    response: Json = {
        "description": text,
        "headers": {
            name: {"description": _RESPONSE_HEADERS[name][1], "schema": _RESPONSE_HEADERS[name][0]}
            for name in headers
        },
    }
    if content:
        response["content"] = {kind: {"schema": schema_of(of)} for kind, of in content.items()}
    return response


def _problem_response(kinds: Iterable[Kind]) -> Json:
    kinds = list({kind.code: kind for kind in kinds}.values())
    first = kinds[0]
    example = {
        "type": f"urn:raftkv:problem:{first.code}",
        "title": first.title,
        "status": first.status,
        "detail": "a human-readable explanation",
        "code": first.code,
        "retryable": first.retryable,
        "outcome": first.outcome,
    }
    return {
        "description": "; ".join(kind.title for kind in kinds),
        # As an enum in the schema, the codes would give each error its own type in a client.
        "x-codes": [kind.code for kind in kinds],
        "content": {PROBLEM: {"schema": reference("Problem"), "example": example}},
    }


def _camel(path: str) -> str:
    if path == "/":
        return "Console"
    words = path.replace("{", "/by/").replace("}", "").replace(".", "/").split("/")
    return "".join(word.title() for word in words if word)


def _tag(path: str) -> str:
    if path == "/" or path.startswith("/console/"):
        return "console"
    segment = path.removeprefix("/v1/").split("/")[0]
    return {"k": "kv", "": "probes"}.get(segment, segment)
