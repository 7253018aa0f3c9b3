"""Live settings: parsing into models, updates, invalid values and outages."""

import asyncio
import enum
import queue
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Literal

import msgspec
import pydantic
import pytest

from raftkv.client import (
    AccessError,
    Client,
    InvalidSettingsError,
    StaleCacheError,
    SyncClient,
    UnreachableError,
    op,
)
from raftkv.client.binding.model import parse_settings
from tests.client.support import node_with_tokens
from tests.support.http_relay import Fault
from tests.support.waiting import until


class Level(enum.Enum):
    INFO = "info"
    DEBUG = "debug"


@dataclass
class Database:
    host: str = "localhost"
    port: int = 5432


@dataclass
class Plain:
    name: str = ""
    max_size: Annotated[int, msgspec.Meta(ge=0)] = 0
    ratio: float | None = 1.0
    enabled: bool = False
    level: Level = Level.INFO
    mode: Literal[1, 2] = 1
    hosts: list[str] = field(default_factory=list)
    flags: dict[str, bool] = field(default_factory=dict)
    db: Database = field(default_factory=Database)
    path: Path = Path()
    blob: bytes = b""


class Validated(pydantic.BaseModel):
    name: str = ""
    max_size: int = pydantic.Field(0, ge=0)
    ratio: float | None = 1.0
    enabled: bool = False
    level: Level = Level.INFO
    mode: Literal[1, 2] = 1
    hosts: list[str] = []
    flags: dict[str, bool] = {}
    db: Database = Database()
    path: Path = Path()
    blob: bytes = b""


@dataclass(frozen=True)
class Range:
    low: int
    high: int = 10

    def __post_init__(self):
        assert self.low <= self.high, "low exceeds high"


@pytest.mark.parametrize("model", [Plain, Validated])
@pytest.mark.parametrize(
    ("key", "stored", "expected"),
    [
        *(("name", text.encode(), text) for text in ("007", "no", "1.10", "[1]", " a\n", "")),
        ("max_size", b"5\r\n", 5),
        ("max-size", "5".encode("utf-16"), 5),
        ("ratio", b"0.5", 0.5),
        ("ratio", b"null", None),
        ("enabled", b"Yes\n", True),
        ("level", b"debug", Level.DEBUG),
        ("mode", b"2", 2),
        ("hosts", '["a"]'.encode("utf-8-sig"), ["a"]),
        ("flags/new-ui", b"off", {"new-ui": False}),
        ("db/port", b"1", Database(port=1)),
        ("db", b'{"host": "h"}', Database(host="h")),
        ("db/", b"", Database()),
        ("path", b"/a/b", Path("/a/b")),
        ("blob", b"\xff\x00", b"\xff\x00"),
    ],
)
def test_value_is_read_by_the_type_of_its_field(model, key, stored, expected):
    value, unknown = parse_settings(model, {key: stored})
    assert getattr(value, key.partition("/")[0].replace("-", "_")) == expected
    assert not unknown


@pytest.mark.parametrize("model", [Plain, Validated])
@pytest.mark.parametrize(
    "stored",
    [
        {"max_size": b"hunter2"},
        {"max_size": b"-1"},
        {"max_size": b"1", "max-size": b"2"},
        {"enabled": b"maybe"},
        {"hosts": b"[1,"},
        {"name": b"\xff\xff\xff"},
        {"name/x": b""},
        {"db": b"{}", "db/port": b"1"},
    ],
)
def test_invalid_value_names_its_key(model, stored):
    name = next(iter(stored)).partition("/")[0].replace("_", ".")
    with pytest.raises(ValueError, match=name) as caught:
        parse_settings(model, stored)
    assert "hunter2" not in str(caught.value)


@dataclass
class Pool:
    size: int = 1
    ports: dict[int, bool] = field(default_factory=dict)


@pytest.mark.parametrize("decorate", [dataclass, pydantic.dataclasses.dataclass])
@pytest.mark.parametrize(
    ("stored", "key"),
    [
        ({"flags/a": b"on", "flags/b.c": b"hunter2", "flags/d": b"hunter2"}, "flags/b.c"),
        ({"flags": b'{"a": true, "b": "hunter2"}'}, "flags/b"),
        ({"pools/a/size": b"2", "pools/b/size": b"hunter2"}, "pools/b/size"),
        (
            {"pools/a/ports/1": b"on", "pools/a/ports/2": b"?", "pools/b/ports/1": b"?"},
            "pools/a/ports/2",
        ),
        ({"pools/a/ports/80": b"on", "pools/a/ports/http": b"on"}, "pools/a/ports/http"),
        ({"rules": b'[{"a": 1}, {"b": 2, "c": "hunter2"}]'}, "rules/1/c"),
    ],
)
def test_invalid_entry_of_a_dict_names_its_key(decorate, stored, key):
    @decorate
    class Config:
        flags: dict[str, bool] = field(default_factory=lambda: {"z": True})
        pools: dict[str, Pool] = field(default_factory=dict)
        rules: list[dict[str, int]] = field(default_factory=list)

    with pytest.raises(ValueError, match=rf"^{key}(/\[key\])?: ") as caught:
        parse_settings(Config, stored)
    assert "hunter2" not in str(caught.value)


def test_pydantic_aliases_and_extra_keys():
    class Strict(pydantic.BaseModel, extra="forbid"):
        max_size: int = pydantic.Field(alias="maxSize")

    assert parse_settings(Strict, {"maxSize": b"1"})[0].max_size == 1
    with pytest.raises(ValueError, match="typo"):
        parse_settings(Strict, {"maxSize": b"1", "typo": b""})


def test_client_does_not_import_pydantic():
    program = "import sys, raftkv.client; sys.exit('pydantic' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


async def test_updates_are_whole_revisions_and_invalid_ones_are_ignored(client, caplog):
    changes = asyncio.Queue()

    async def on_change(old, new):
        changes.put_nowait((old, new))
        raise KeyError("a bug in the callback")

    await client.put("app/low", "1")
    await client.put("apple", "not in the folder")
    async with client.settings("app", Range, on_change=on_change) as settings:
        assert settings.value == Range(1)
        await client.txn().then(op.put("app/low", "20"), op.put("app/high", "30")).commit()
        assert await changes.get() == (Range(1), Range(20, 30))
        assert "invalid" not in caplog.text  # as the first half of the transaction would be

        await settings.wait_for((await client.put("app/high", "5")).revision)
        assert settings.value == Range(20, 30)
        assert "low exceeds high" in str(settings.validation_error)
        assert "low exceeds high" in caplog.text

        await client.put("app/high", "30")  # valid again, but not a change
        await client.put("app/hihg", "50")
        await client.put("app/high", "40")
        assert await changes.get() == (Range(20, 30), Range(20, 40))
        assert settings.validation_error is None
        assert caplog.text.count("'hihg'") == 1
    with pytest.raises(RuntimeError, match="not open"):
        _ = settings.value


async def test_invalid_settings_at_start_raise_unless_there_is_a_default(client):
    with pytest.raises(InvalidSettingsError, match="low"):
        await client.settings("app/", Range).__aenter__()
    async with client.settings("app/", Range, default=Range(0)) as settings:
        assert settings.value == Range(0)
        assert settings.validation_error is not None


async def test_missing_key_gets_the_models_default_rather_than_the_given_one(client):
    await client.put("app/low", "1")
    async with client.settings("app/", Range, default=Range(0, 99)) as settings:
        assert settings.value == Range(1, 10)


async def test_start_from_the_default_during_an_outage(tmp_path):
    with node_with_tokens(tmp_path, "app", "other") as node:
        node.put("app/low", "1")
        async with Client(node.url, token="other", timeout_seconds=60) as client:
            with pytest.raises(AccessError):
                await client.settings("app/", Range, default=Range(0)).__aenter__()
        node.relay.faults = lambda _: Fault(before=True)
        async with Client(node.url, token="app", timeout_seconds=0.3) as client:
            with pytest.raises(UnreachableError):
                await client.settings("app/", Range).__aenter__()
            changes = []
            settings = client.settings(
                "app/", Range, default=Range(0), on_change=lambda *both: changes.append(both)
            )
            async with settings:
                assert (settings.value, settings.state) == (Range(0), "stale")
                with pytest.raises(StaleCacheError):
                    settings.get("app/low")
                node.relay.faults = lambda _: None
                await until(lambda: settings.state == "live" and changes, 60, what="it is live")
                assert changes == [(Range(0), Range(1))]


async def test_invalid_arguments_are_rejected_early(client):
    for model, options, name in (
        (dict, {}, "model"),
        (Range(1), {}, "model"),
        (Range, {"default": {}}, "default"),
        (Range, {"on_change": lambda new: new}, "on_change"),
    ):
        with pytest.raises(TypeError, match=name):
            client.settings("app/", model, **options)


def test_blocking_callback_can_use_the_client(node):
    seen = queue.SimpleQueue()
    with SyncClient(node.url, timeout_seconds=60) as client:

        def on_change(_old, new):
            seen.put((new.port, client.get("db/port").text))

        settings = client.settings("db/", Database, on_change=on_change).open()
        client.put("db/port", "1")
        assert seen.get(timeout=60) == (1, "1")
        client.close()
        settings.close()
        assert settings.open().value == Database(port=1)
