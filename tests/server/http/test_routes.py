"""Routing, and the checks that apply to every request."""

import pytest
from multidict import CIMultiDict

from raftkv.server.api.settings import Listener
from raftkv.server.http.routes import ROUTES, match_route
from raftkv.server.problems import Refused
from raftkv.server.web.origins import check_headers, is_local_host, is_own_origin

ALL = Listener.CLIENT | Listener.ADMIN | Listener.METRICS


@pytest.mark.parametrize(
    ("method", "path", "row", "name"),
    [
        ("GET", "/v1/kv/a", "/v1/kv/{key}", "a"),
        ("HEAD", "/v1/kv/a", "/v1/kv/{key}", "a"),
        ("PUT", "/v1/kv/a//b/", "/v1/kv/{key}", "a//b/"),
        ("DELETE", "/v1/kv/../..", "/v1/kv/{key}", "../.."),
        ("POST", "/v1/kv/%2e", "/v1/kv/{key}", "%2e"),
        ("GET", "/v1/kv", "/v1/kv", ""),
        ("GET", "/v1/kv/", "/v1/kv/{key}", ""),
        ("GET", "/v1/k/YQ", "/v1/k/{base64url}", "YQ"),
        ("GET", "/v1/status", "/v1/status", ""),
        ("HEAD", "/v1/cluster", "/v1/cluster", ""),
        ("GET", "/readyz", "/readyz", ""),
        ("HEAD", "/", "/", ""),
        ("GET", "/console/app.js", "/console/{file}", "app.js"),
        ("POST", "/v1/txn", "/v1/txn", ""),
        ("GET", "/v1/leases", "/v1/leases", ""),
        ("GET", "/v1/leases/7", "/v1/leases/{id}", "7"),
        ("POST", "/v1/leases/7/keepalive", "/v1/leases/{id}/keepalive", "7"),
        ("POST", "/v1/locks/a/b", "/v1/locks/{name}", "a/b"),
        ("POST", "/v1/locks/a/b/keepalive", "/v1/locks/{name}/keepalive", "a/b"),
        ("POST", "/v1/locks/a%2Fkeepalive", "/v1/locks/{name}", "a%2Fkeepalive"),
        ("POST", "/v1/locks/keepalive", "/v1/locks/{name}", "keepalive"),
        ("POST", "/v1/cluster/members", "/v1/cluster/members", ""),
        ("DELETE", "/v1/cluster/members/ff", "/v1/cluster/members/{id}", "ff"),
        ("POST", "/v1/cluster/members/ff/promote", "/v1/cluster/members/{id}/promote", "ff"),
    ],
)
def test_matches(method: str, path: str, row: str, name: str) -> None:
    route, rest = match_route(method, path, ALL)
    assert (route.path, rest) == (row, name)


@pytest.mark.parametrize(
    "path",
    ["/console", "/v1", "/v2/kv/a", "/v1/status/", "/V1/status", "/v1/%73tatus", "//v1/status"],
)
def test_unknown_paths(path: str) -> None:
    with pytest.raises(Refused) as caught:
        match_route("GET", path, ALL)
    assert caught.value.problem.kind.code == "unknown_path"


@pytest.mark.parametrize(
    ("method", "path", "allowed"),
    [
        ("PATCH", "/v1/kv/a", "GET, PUT, DELETE, POST, HEAD"),
        ("get", "/v1/kv/a", "GET, PUT, DELETE, POST, HEAD"),
        ("POST", "/v1/status", "GET, OPTIONS, HEAD"),
        ("GET", "/v1/cluster/bootstrap", "POST"),
        ("PUT", "/v1/maintenance/drain", "POST, DELETE"),
    ],
)
def test_other_methods_name_the_allowed_ones(method: str, path: str, allowed: str) -> None:
    with pytest.raises(Refused) as caught:
        match_route(method, path, ALL)
    problem = caught.value.problem
    assert problem.kind.status == 405
    assert problem.allowed_methods == allowed


CHANGING = [
    "/v1/cluster/bootstrap",
    "/v1/cluster/members",
    "/v1/cluster/members/ff/promote",
    "/v1/cluster/members/ff/replace",
    "/v1/cluster/leader",
    "/v1/maintenance/compact",
    "/v1/maintenance/drain",
    "/v1/maintenance/snapshot",
]
PROBES = ["/livez", "/readyz", "/metrics"]


def is_served(method: str, path: str, listener: Listener) -> bool:
    try:
        match_route(method, path, listener)
    except Refused:
        return False
    return True


def test_admin_calls_are_served_on_the_admin_listener_only() -> None:
    for path in CHANGING:
        assert is_served("POST", path, Listener.ADMIN)
        assert is_served("POST", path, Listener.CLIENT | Listener.ADMIN)
        assert not is_served("POST", path, Listener.CLIENT)
        assert not is_served("POST", path, Listener.METRICS)


def test_keys_are_served_to_clients_only() -> None:
    assert is_served("GET", "/v1/kv/a", Listener.CLIENT)
    assert not is_served("GET", "/v1/kv/a", Listener.ADMIN | Listener.METRICS)


def test_metrics_listener_serves_only_probes_and_metrics() -> None:
    served = {route.path for route in ROUTES if route.listener & Listener.METRICS}
    assert served == set(PROBES)


def test_every_call_has_one_route_and_a_summary() -> None:
    assert all(route.summary for route in ROUTES)
    assert len({(route.method, route.path) for route in ROUTES}) == len(ROUTES)


# ---- what every request must fulfil ---------------------------------------------------------

NO_HEADERS: CIMultiDict[str] = CIMultiDict()


def headers(**lines: str) -> CIMultiDict[str]:
    return CIMultiDict({name.replace("_", "-"): value for name, value in lines.items()})


@pytest.mark.parametrize(
    "host",
    [
        "localhost", "localhost:7400", "LOCALHOST", "localhost.", "a.localhost:1", "127.0.0.1",
        "127.0.0.1:7400", "127.9.9.9", "[::1]", "[::1]:7400",
    ],
)  # fmt: skip
def test_local_hosts(host: str) -> None:
    assert is_local_host(host)


@pytest.mark.parametrize(
    "host",
    [
        "", "example.com", "localhost.example.com", "127.0.0.1.example.com", "xlocalhost",
        "10.0.0.1", "0.0.0.0", "[::]", "[fe80::1]", "1", "127.1", "user@localhost",
    ],
)  # fmt: skip
def test_foreign_hosts(host: str) -> None:
    assert not is_local_host(host)


def test_on_loopback_host_must_be_a_local_name() -> None:
    foreign = headers(Host="evil.example:7400")
    with pytest.raises(Refused) as caught:
        check_headers(foreign, is_write=False, must_be_local=True)
    assert caught.value.problem.kind.status == 403
    check_headers(foreign, is_write=False, must_be_local=False)
    check_headers(headers(Host="localhost:7400"), is_write=False, must_be_local=True)
    check_headers(NO_HEADERS, is_write=False, must_be_local=True)  # HTTP/1.0


@pytest.mark.parametrize(
    ("origin", "host", "own"),
    [
        ("http://db:7400", "db:7400", True),
        ("http://DB:7400", "db:7400", True),
        ("https://db", "db", True),
        ("https://db", "db:443", True),
        ("https://db:443", "db", True),
        ("http://db", "db:80", True),
        ("http://db:80", "db", True),
        ("http://db", "db:7400", False),
        ("http://evil", "db:7400", False),
        ("http://db:7400.evil", "db:7400", False),
        ("null", "db:7400", False),
        ("null", "null", False),
        ("", "db", False),
        ("file://", "db", False),
        ("http://", "", False),
        ("db:7400", "db:7400", False),
        ("http://db", None, False),
    ],
)
def test_own_origin(origin: str, host: str | None, own: bool) -> None:
    assert is_own_origin(origin, host) is own


def test_a_write_from_a_foreign_page_is_refused_a_read_is_not() -> None:
    foreign = headers(Host="db:7400", Origin="http://evil")
    with pytest.raises(Refused) as caught:
        check_headers(foreign, is_write=True, must_be_local=False)
    assert caught.value.problem.kind.status == 403
    check_headers(foreign, is_write=False, must_be_local=False)
    own = headers(Host="db:7400", Origin="http://db:7400")
    check_headers(own, is_write=True, must_be_local=False)


@pytest.mark.parametrize("coding", ["gzip", "identity", ""])
def test_any_content_encoding_is_refused(coding: str) -> None:
    with pytest.raises(Refused) as caught:
        check_headers(headers(Content_Encoding=coding), is_write=True, must_be_local=False)
    assert caught.value.problem.kind.status == 415


@pytest.mark.parametrize("coding", ["gzip, chunked", "GZIP,chunked", "chunked, gzip, chunked"])
def test_unsupported_transfer_encoding_is_refused(coding: str) -> None:
    with pytest.raises(Refused) as caught:
        check_headers(headers(Transfer_Encoding=coding), is_write=True, must_be_local=False)
    assert caught.value.problem.kind.status == 415
    check_headers(headers(Transfer_Encoding="Chunked"), is_write=True, must_be_local=False)
