"""docs/client-reference.md, `help` and `inspect` describe the real client."""

import inspect
import pydoc
import re
from collections.abc import Iterator
from pathlib import Path
from typing import get_type_hints

import pytest

import raftkv.client
import raftkv.testing
from raftkv.client import Client, Event, Item, SyncClient, SyncWatch
from tests.client.reference import reference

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


def test_the_blocking_client_shows_its_arguments() -> None:
    assert inspect.signature(SyncClient) == inspect.signature(Client)
    shown = pydoc.render_doc(SyncClient, renderer=pydoc.plaintext)
    assert "*args" not in shown
    assert "fail_fast: fail as soon as" in shown


def test_blocking_methods_show_what_they_return() -> None:
    client = SyncClient("127.0.0.1:1")  # none of these connects
    calls = {
        "backup": client.backup(),
        "batch": client.batch(),
        "election": client.election("a"),
        "lease": client.lease(1),
        "lock": client.lock("a"),
        "register": client.register("a"),
        "watch": client.watch(key="a"),
        "writer": client.writer(),
    }
    client.close()
    results = {getattr(SyncClient, name): type(result) for name, result in calls.items()}
    results |= {SyncClient.range: Iterator[Item], SyncClient.stream: Iterator[Item]}
    results[SyncWatch.groups] = Iterator[tuple[Event, ...]]
    for method, result in results.items():
        assert inspect.signature(method).return_annotation == result
        assert get_type_hints(method)["return"] == result
    assert get_type_hints(Client.lock)["return"] is raftkv.client.Lock
