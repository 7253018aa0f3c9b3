"""Every call of both APIs, and which of them may answer a caller without credentials.

The calls come from the tables of routes and methods, so a new one cannot be left out.
`tests/e2e/pods/stranger.py` makes them.
"""

import re
from pathlib import Path

from google.protobuf import json_format

from raftkv.server.etcd import probes
from raftkv.server.etcd.methods import RPCS
from raftkv.server.http.routes import ROUTES
from tests.server.auth.protected_node import request_of

_POLICY = Path(__file__).parents[2] / "SECURITY.md"
_REFUSAL = re.compile(
    "serves only requests to localhost|a token is needed|invalid auth token|authentication failed"
    '|^no HTTP/2$|served only on the|"code":"unknown_path"'
)


def _each_call():
    for route in ROUTES:
        target = re.sub(r"{\w+}", "app.js", route.path)
        name = route.path if route.method == "GET" else f"{route.method} {route.path}"
        yield name, (route.method, target, "")
    for path in (*sorted(probes.PATHS), "/version"):
        yield path, ("GET", path, "")
    for path, rpc in RPCS.items():
        request = request_of(rpc)
        yield path.lstrip("/"), ("gRPC", path, request.SerializeToString().hex())
        for json_path in rpc.json_paths.split():
            body = json_format.MessageToJson(request).encode().hex()
            yield path.lstrip("/"), ("POST", f"/v3/{json_path}", body)


NAMES, CALLS = zip(*_each_call(), strict=True)


def answered(responses):
    """Return the names of the calls that were not refused."""
    return {name for name, text in zip(NAMES, responses, strict=True) if not _REFUSAL.search(text)}


def public(listener):
    """Return the calls that SECURITY.md lists for "client", "admin" or "metrics"."""
    rows = re.findall(r"(?m)^\| (`.*) \| ([a-z, ]+) \|$", _POLICY.read_text())
    listed = (calls for calls, ports in rows if listener in ports or ports == "all")
    return {name for calls in listed for name in re.findall("`(.+?)`", calls)}
