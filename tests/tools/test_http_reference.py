"""docs/http-reference.md says what `/openapi.json` says."""

from pathlib import Path

from tools.http_reference import reference

PAGE = Path(__file__).parents[2] / "docs" / "http-reference.md"


def test_the_page_is_current() -> None:
    assert PAGE.read_text() == reference(), "run: make reference"
