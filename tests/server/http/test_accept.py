"""Content negotiation with Accept and Accept-Encoding."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.server.http.accept import prefers, weight_of

JSON, BYTES, LINES = "application/json", "application/octet-stream", "application/x-ndjson"


@pytest.mark.parametrize(
    ("accept", "expected"),
    [
        ([], False),
        (["*/*"], False),
        (["*"], False),
        (["application/*"], False),
        (["application/json"], True),
        (["APPLICATION/JSON; charset=utf-8"], True),
        (["text/html, application/json;q=0.9, */*;q=0.8"], True),
        (["application/json, text/plain, */*"], True),
        (["text/html", "application/json"], True),
        (["application/json;q=0"], False),
        (["application/json;q=x"], False),
        (["application/json;q=nan"], False),
        (["application/json;q=-1"], False),
        (["application/octet-stream"], False),
        (["application/octet-stream, application/json;q=0.5"], False),
        (["application/octet-stream;q=0.5, application/json"], True),
        (["application/jsonx"], False),
        ([""], False),
        ([",,;q=1,"], False),
        # An unlisted type has the weight of `type/*`, or failing that of `*/*`.
        (["application/json;q=0.5, */*"], False),
        (["application/json;q=0.5, */*;q=0.5"], True),
        (["application/json;q=0.5", "application/*"], False),
        (["application/json;q=0.5, application/*;q=0.4, */*"], True),
        (["application/json;q=0.5, text/*"], True),
        (["application/octet-stream;q=0.5, */*"], True),
        (["application/octet-stream;q=0, */*"], True),
        (["application/octet-stream;q=0.5, application/*;q=0.4, */*"], False),
        (["application/json;q=0, */*"], False),
        (["text/html, image/gif, *; q=.2, */*; q=.2"], False),
    ],
)
def test_json_is_preferred_over_the_raw_value(accept: list[str], expected: bool) -> None:
    assert prefers(JSON, BYTES, accept) is expected


@pytest.mark.parametrize(
    ("accept", "expected"),
    [
        ("application/x-ndjson", True),
        ("application/json, application/x-ndjson", True),
        ("application/x-ndjson, */*", True),
        ("application/x-ndjson;q=0.5, application/json", False),
        ("application/x-ndjson;q=0.5, */*", False),
        ("application/x-ndjson;q=0, application/json", False),
        ("*/*", False),
    ],
)
def test_ndjson_is_preferred_over_a_page(accept: str, expected: bool) -> None:
    assert prefers(LINES, JSON, [accept]) is expected


def test_the_most_specific_entry_decides() -> None:
    lines = ["*/*;q=0.1, text/*;q=0.2", "text/html;q=0.3"]
    kinds = ("text/html", "text/plain", "image/png")
    assert [weight_of(kind, lines) for kind in kinds] == [0.3, 0.2, 0.1]
    assert weight_of("gzip", ["br, *;q=0.5"]) == 0.5
    assert weight_of("gzip", ["gzip;q=0, *"]) == 0.0


@given(st.text(st.characters(max_codepoint=0xFF), max_size=40))
def test_any_header_parses_to_a_weight(text: str) -> None:
    assert 0.0 <= weight_of(JSON, [text]) <= 1.0
    assert prefers(JSON, BYTES, [text]) in (True, False)
