"""`help` and `inspect` describe the real client."""

import inspect
import pydoc
from collections.abc import Iterator
from typing import get_type_hints

import raftkv.client
from raftkv.client import Client, Event, Item, SyncClient, SyncWatch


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
