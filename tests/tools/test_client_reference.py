"""docs/client-reference.md describes the real client."""

import inspect
import re
from pathlib import Path

import pytest

import raftkv.client
import raftkv.testing
from tools.client_reference import reference

PAGE = (Path(__file__).parents[2] / "docs" / "client-reference.md").read_text()


def test_the_page_is_current() -> None:
    assert reference() == PAGE, "run: make reference"


@pytest.mark.parametrize("package", [raftkv.client, raftkv.testing], ids=lambda each: each.__name__)
def test_the_page_names_every_export_and_its_members(package) -> None:
    sections = dict(re.findall(r"^### (\w+)\n(.*?)(?=^#{2,3} |\Z)", PAGE, re.DOTALL | re.MULTILINE))
    assert set(package.__all__) <= sections.keys()
    for name in package.__all__:
        value = getattr(package, name)
        if inspect.isclass(value):
            base = value.__bases__[0]
            is_described = base.__name__ in sections or not base.__module__.startswith("raftkv")
            members = set(dir(value)) - set(dir(base) if is_described else ())
            named = set(re.findall(r"(?:`|^#### \w+\.)(\w+)", sections[name], re.MULTILINE))
            assert {each for each in members if not each.startswith("_")} <= named, name
