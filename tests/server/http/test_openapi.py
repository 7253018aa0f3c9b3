"""`/openapi.json` is valid, and matches the code for every call."""

import json
from typing import Any

import msgspec
import pytest

from raftkv.server import problems
from raftkv.server.http.bodies import decode_body
from raftkv.server.http.openapi import document
from raftkv.server.http.routes import ROUTES
from raftkv.server.problems import Kind
from raftkv.server.web.calls import Route
from tests.server.http.harness import Served

KINDS = {kind for kind in vars(problems).values() if isinstance(kind, Kind)}
DOCUMENT: dict[str, Any] = json.loads(document(ROUTES))


@pytest.mark.long
def test_document_is_valid_openapi() -> None:
    pytest.importorskip("openapi_spec_validator").validate(DOCUMENT)
    assert DOCUMENT["openapi"] == "3.1.0"


async def test_document_needs_no_token(served: Served) -> None:
    answer = await served.ask("GET", "/openapi.json")
    assert (answer.status, answer.headers["Content-Type"]) == (200, "application/json")
    assert answer.json() == DOCUMENT
    assert (await served.ask("GET", "/openapi.json?x=1")).code() == "bad_parameter"


def test_document_has_exactly_the_routes() -> None:
    served = {(route.method, route.path) for route in ROUTES}
    listed = {
        (method.upper(), path)
        for path, methods in DOCUMENT["paths"].items()
        for method in methods
        if method != "head"
    }
    assert listed == served
    for methods in DOCUMENT["paths"].values():
        assert ("head" in methods) is ("get" in methods)
    ids = [
        each["operationId"] for methods in DOCUMENT["paths"].values() for each in methods.values()
    ]
    assert len(ids) == len(set(ids))


def target_of(route: Route) -> str:
    """Return a concrete path for the route, without a query."""
    segments = {"key": "a", "base64url": "YQ", "id": "00000000000000ff", "name": "a"}
    segments["file"] = "console.css"
    return route.path.format(**segments)


@pytest.mark.long
@pytest.mark.parametrize("route", ROUTES, ids=lambda route: f"{route.method} {route.path}")
async def test_every_parameter_is_known_to_the_call(served: Served, route: Route) -> None:
    """Any parameter that is not listed is rejected as unknown."""
    operation = DOCUMENT["paths"][route.path][route.method.lower()]
    listed = {each["name"] for each in operation["parameters"] if each["in"] == "query"}
    everywhere = {
        each["name"]
        for methods in DOCUMENT["paths"].values()
        for described in methods.values()
        for each in described["parameters"]
        if each["in"] == "query"
    }
    for name in sorted(everywhere | {"x"}):
        # Repeating it makes every call fail. An unknown name is rejected before that.
        answer = await served.ask(
            route.method, f"{target_of(route)}?{name}=%00&{name}=%00", body=b""
        )
        detail = answer.json()["detail"]
        assert answer.status == 400, (name, answer)
        if operation.get("requestBody") and answer.code() == "bad_body":
            continue
        assert (f"unknown query parameter '{name}'" in detail) is (name not in listed), detail
    assert not served.driver.commands


@pytest.mark.parametrize(
    "route",
    [route for route in ROUTES if isinstance(route.body, type)],
    ids=lambda route: f"{route.method} {route.path}",
)
def test_body_examples_are_valid(route: Route) -> None:
    assert decode_body(msgspec.json.encode(route.example), route.body)


def test_every_problem_is_in_the_document() -> None:
    errors = DOCUMENT["components"]["responses"].values()
    assert {code for each in errors for code in each["x-codes"]} == {kind.code for kind in KINDS}


def objects_in(value):
    if isinstance(value, dict):
        yield value
        value = list(value.values())
    if isinstance(value, list):
        for each in value:
            yield from objects_in(each)


def test_every_number_has_64_bits():
    numbers = [each for each in objects_in(DOCUMENT) if each.get("type") in ("integer", "number")]
    assert {each.get("format") for each in numbers} == {"int64", "double"}


def test_no_parameter_has_a_default_that_a_client_would_send():
    parameters = [each for each in objects_in(DOCUMENT) if "in" in each]
    assert len(parameters) > 100
    assert [each["name"] for each in parameters if "default" in each["schema"]] == []


def test_no_response_to_head_has_a_body():
    heads = [each["head"]["responses"] for each in DOCUMENT["paths"].values() if "head" in each]
    keys = {key for responses in heads for each in responses.values() for key in each}
    assert keys == {"description", "headers", "x-codes"}


def test_only_requests_forbid_unknown_fields():
    schemas = DOCUMENT["components"]["schemas"]
    for route in ROUTES:
        if isinstance(route.body, type):
            assert schemas[route.body.__name__]["additionalProperties"] is False
        for shape in (of for content in route.responses.values() for of in content.values()):
            if isinstance(shape, type):
                assert schemas[shape.__name__]["additionalProperties"] is True


def test_every_status_of_a_call_has_its_problems() -> None:
    for methods in DOCUMENT["paths"].values():
        for described in methods.values():
            assert {"400", "401", "403", "404", "405", "421", "429", "500"} <= set(
                described["responses"]
            )
