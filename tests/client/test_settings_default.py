"""Until the first valid load, valid keys apply and `default=` supplies the other fields."""

import asyncio
import copy
import threading
from dataclasses import dataclass, field, make_dataclass
from typing import Annotated, Literal, TypedDict

import msgspec
import pydantic
import pytest
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    BaseModel,
    BeforeValidator,
    Field,
    Json,
    field_validator,
    model_validator,
)

from raftkv.client import Client, InvalidSettingsError, op
from raftkv.client.binding.model import parse_settings
from tests.client.support import WAIT_SECONDS, run
from tests.support.http_relay import Fault
from tests.support.waiting import until


@dataclass
class Database:
    host: str = "localhost"
    port: int = 5432


@dataclass
class Range:
    low: int
    high: int = 10

    def __post_init__(self):
        if self.low > self.high:
            raise ValueError("low exceeds high")


class Limits(TypedDict, total=False):
    soft: int
    hard: int


@dataclass
class Plain:
    workers: Annotated[int, msgspec.Meta(ge=1)] = 4
    payments: bool = True
    hosts: list[int] = field(default_factory=list)
    db: Database = field(default_factory=Database)
    replica: Database | None = None
    ports: dict[int, bool] = field(default_factory=dict)
    ranges: dict[str, Range] = field(default_factory=dict)
    span: Range | None = None
    limits: Limits | None = None


class Validated(BaseModel):
    workers: int = Field(4, ge=1)
    payments: bool = True
    hosts: list[int] = []
    db: Database = Database()
    replica: Database | None = None
    ports: dict[int, bool] = {}
    ranges: dict[str, Range] = {}
    span: Range | None = None
    limits: Limits | None = None


GIVEN = {
    "workers": 2,
    "hosts": [7],
    "db": Database("given", 1),
    "ports": {80: True},
    "ranges": {"a": Range(3, 30)},
}


async def store(client, keys):
    puts = [op.put(f"app/{key}", value) for key, value in keys.items()]
    return (await client.txn().then(*puts).commit()).revision


async def start(client, default, keys):
    """Return the value with which a program starts, although something is wrong with the keys."""
    await store(client, keys)
    original = copy.deepcopy(default)
    async with client.settings("app/", type(default), default=default) as settings:
        assert settings.validation_error is not None
        assert default == original
        assert type(settings.value) is type(default)
        return settings.value


@pytest.mark.parametrize("model", [Plain, Validated])
@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"workers": "8x"}, {"workers": 2}),
        ({"workers": "0"}, {"workers": 2}),
        ({"WORKERS": "8x", "hosts": "[1,"}, {"workers": 2, "hosts": [7]}),
        ({"workers": "8", "workers/x": "9"}, {"workers": 2}),
        ({"hosts": '[1, "x"]'}, {"hosts": [7]}),
        ({"db/host": "h", "db/port": "x"}, {"db": Database("h", 1)}),
        ({"db/host": b"\xff\xff\xff", "DB__PORT": "9"}, {"db": Database("given", 9)}),
        ({"db/port": "x"}, {"db": Database("localhost", 1)}),
        ({"db": '{"host": "h", "port": "x"}'}, {"db": Database("h", 1)}),
        ({"db": "x"}, {"db": Database("given", 1)}),
        ({"replica/host": "h", "replica/port": "x"}, {"replica": Database("h")}),
        ({"ports/80": "?", "ports/81": "?", "ports/82": "no"}, {"ports": {80: True, 82: False}}),
        ({"ports/http": "on", "ports/82": "no"}, {"ports": {82: False}}),
        ({"ranges/a/high": "20"}, {"ranges": {"a": Range(3, 20)}}),
        ({"ranges/b/low": "x", "ranges/c/low": "1"}, {"ranges": {"c": Range(1)}}),
        ({"span/high": "20"}, {}),
        ({"limits/soft": "x", "limits/hard": "2"}, {"limits": {"hard": 2}}),
    ],
    ids=str,
)
async def test_default_supplies_only_invalid_and_missing_fields(client, model, keys, expected):
    value = await start(client, model(**GIVEN), {"payments": "false", **keys})
    assert value == model(payments=False, **expected)


async def test_default_supplies_a_missing_required_field(client):
    assert await start(client, Range(3, 99), {"high": "20"}) == Range(3, 20)


async def test_aliases_and_forbidden_keys(client):
    class Config(BaseModel, extra="forbid"):
        max_size: int = Field(alias="maxSize")
        min_size: int = Field(alias="minSize")
        retries: int = Field(0, validation_alias=AliasChoices("retries", "tries"))
        payments: bool = Field(default=True, alias="pay")

    keys = {"maxSize": "x", "tries": "x", "typo": "1", "pay": "no"}
    value = await start(client, Config(maxSize=9, minSize=1, retries=3), keys)
    assert value == Config(maxSize=9, minSize=1, retries=3, pay=False)


class Checked(BaseModel):
    low: int = 0
    high: int = 10
    level: str = "info"
    size: Annotated[int, BeforeValidator(lambda text: text.removesuffix("B"))] = 0
    weights: dict[str, int] = {}
    db: Database = Database()

    @field_validator("high")
    @classmethod
    def exceeds_low(cls, high, info):
        assert high > info.data["low"]  # a KeyError if `low` is invalid
        return high

    @field_validator("level")
    @classmethod
    def is_known(cls, level):
        return {"info": "info", "debug": "debug"}[level]

    @field_validator("weights", "db")
    @classmethod
    def has_no_13(cls, value):
        assert "13" not in str(value)
        return value


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"low": "5", "high": "4"}, {"low": 5, "high": 50}),
        ({"low": "x", "high": "4"}, {"low": 1, "high": 4}),
        ({"low": "5", "level": "loud"}, {"low": 5, "level": "debug"}),
        ({"low": "x", "size": "5"}, {"low": 1, "size": "5"}),
        ({"low": "5", "weights/a": "13", "db/port": "13"}, {"low": 5}),
    ],
    ids=str,
)
async def test_field_validator_makes_only_its_field_invalid(client, keys, expected):
    default = Checked(low=1, high=50, level="debug")
    assert await start(client, default, keys) == Checked(**expected)


async def test_validator_that_modifies_its_input_takes_effect_once(client):
    class Config(BaseModel):
        workers: int = 4
        timeout_ms: int = 0

        @model_validator(mode="before")
        @classmethod
        def from_seconds(cls, data):
            data["timeout_ms"] = int(data.get("timeout_ms", 0)) * 1000
            return data

    value = await start(client, Config(workers=2), {"workers": "x", "timeout_ms": "3"})
    assert (value.workers, value.timeout_ms) == (2, 3000)


Kilobytes = Annotated[int, AfterValidator(lambda size: size * 1024)]
Words = Annotated[list[str], BeforeValidator(lambda text: text.split(","))]


class Pool(BaseModel, frozen=True):
    size: Kilobytes
    spare: Kilobytes = 0


@dataclass
class Queue:
    names: Words
    size: Kilobytes = 0


class Quota(TypedDict):
    names: Words
    size: Kilobytes


class Transformed(BaseModel):
    size: Kilobytes
    url: str = Field("http://own", validate_default=True, max_length=20)
    hosts: Words
    ports: Json[list[int]]
    pool: Pool
    backup: Pool | None = None
    pools: dict[str, Pool] = {}
    sizes: dict[int, Kilobytes] = {}
    groups: dict[str, Words] = {}
    weights: dict[str, int] = {}
    queue: Queue | None = None
    quota: Quota | None = None
    _seen: dict = pydantic.PrivateAttr()

    @field_validator("url")
    @classmethod
    def add_suffix(cls, url):
        return f"{url}/v1"

    @field_validator("weights")
    @classmethod
    def to_percent(cls, weights):
        return {name: weight * 100 for name, weight in weights.items()}

    @model_validator(mode="after")
    def remember(self):
        self._seen = self.model_dump()
        return self


def transformed_keys(number):
    sizes = "size pool/size pool/spare backup/size pools/a/size pools/b/size sizes/1 sizes/2"
    sizes += " weights/a weights/b queue/size quota/size"
    words = "hosts groups/a groups/b queue/names quota/names"
    return (
        dict.fromkeys(sizes.split(), f"{number}")
        | dict.fromkeys(words.split(), f"a,{number}")
        | {"url": f"http://{number}", "ports": f"[{number}]"}
    )


def parsed(model, keys):
    return parse_settings(model, {key: value.encode() for key, value in keys.items()})[0]


@pytest.mark.parametrize("key", transformed_keys(1))
async def test_supplied_field_is_not_validated_again(client, key):
    given, stored = transformed_keys(1), transformed_keys(2)
    invalid = b"\xff\xff\xff" if "," in stored[key] else "x" * 21
    value = await start(client, parsed(Transformed, given), stored | {key: invalid})
    # The comparison includes what the model validator saw.
    assert value == parsed(Transformed, stored | {key: given[key]})


async def test_supplied_missing_fields_are_not_validated_again(client):
    required = {"size": "1", "hosts": "a,b", "ports": "[1]", "pool/size": "1"}
    value = await start(client, parsed(Transformed, required), {"url": "http://2"})
    assert value == parsed(Transformed, required | {"url": "http://2"})


@pytest.mark.parametrize("mode", ["before", "after"])
async def test_model_validator_judges_the_supplied_value(client, mode):
    class Config(BaseModel):
        size: Kilobytes
        limit: int

        @model_validator(mode=mode)
        @staticmethod
        def fits(data):
            assert dict(data).get("size", 0) <= int(dict(data)["limit"]), "too large"
            return data

    default = Config(size=1, limit=9999)
    assert await start(client, default, {"limit": "1024"}) == Config(size=1, limit=1024)
    with pytest.raises(InvalidSettingsError, match="too large"):
        await start(client, default, {"limit": "1023"})


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"db/host": "h", "db/port": "x", "pair": "[3, 4]"}, ("h", 1, 3072, 4)),
        ({"db/port": "9", "pair": '["x", 4]'}, ("given", 9, 1024, 4)),
        ({"db/host": "h", "pair": '[3, "x"]'}, ("h", 5432, 3072, 2)),
        ({"db/host": "h", "db/other": b"\xff\xff\xff", "pair": "[3, 4]"}, ("h", 5432, 3072, 4)),
        ({"db": "x", "pair": "[3]"}, ("given", 5432, 3072, 2)),
        ({"db/host": b"\xff\xff\xff"}, ("given", 5432, 1024, 2)),
    ],
    ids=str,
)
async def test_alias_paths(client, keys, expected):
    class Config(BaseModel, extra="forbid"):
        host: str = Field(validation_alias=AliasPath("db", "host"))
        port: int = Field(5432, validation_alias=AliasPath("db", "port"))
        first: Kilobytes = Field(validation_alias=AliasPath("pair", 0))
        second: int = Field(validation_alias=AliasPath("pair", 1))

    default = Config(db={"host": "given", "port": 1}, pair=[1, 2])
    assert tuple(dict(await start(client, default, keys)).values()) == expected


async def test_model_with_its_own_constructor(client):
    """The models of pydantic-settings have one."""

    class Config(BaseModel):
        hosts: Words
        source: str = ""

        def __init__(self, **values):
            super().__init__(source="constructor", **values)

    assert await start(client, Config(hosts="a,b"), {"typo": "1"}) == Config(hosts="a,b")


@pytest.mark.parametrize("decorate", [dataclass, pydantic.dataclasses.dataclass])
@pytest.mark.parametrize("key", ["size", "inner/size", "named/a/size"])
async def test_post_init_does_not_change_a_supplied_field(client, decorate, key):
    @decorate(frozen=True, slots=True)
    class Inner:
        size: int

        def __post_init__(self):
            object.__setattr__(self, "size", self.size * 1024)

    @decorate
    class Config:
        size: int
        inner: Inner
        named: dict[str, Inner]

        def __post_init__(self):
            self.size *= 1024

    stored = {"size": "2", "inner/size": "2", "named/a/size": "2", "named/b/size": "2"}
    value = await start(client, Config(1, Inner(1), {"a": Inner(1)}), stored | {key: "x"})
    assert value == parsed(Config, stored | {key: "1"})


async def test_dataclass_field_is_supplied_although_its_annotation_rejects_the_value(client):
    value = await start(client, Plain(workers=0), {"workers": "x", "payments": "no"})
    assert value == Plain(workers=0, payments=False)


@pytest.mark.parametrize("decorate", [dataclass, pydantic.dataclasses.dataclass])
async def test_model_that_modifies_a_supplied_value_leaves_the_default_alone(client, decorate):
    @decorate
    class Config:
        hosts: list[str]
        db: Database

        def __post_init__(self):
            self.hosts.append("localhost")
            self.db.port += 1

    default = Config(["a"], Database())
    assert await start(client, default, {"db": "x"}) == default


async def test_supplied_value_that_cannot_be_copied(client):
    class Config(BaseModel, arbitrary_types_allowed=True):
        guard: type(threading.Lock())
        workers: int = 4

    default = Config(guard=threading.Lock())
    await store(client, {"workers": "8"})
    async with client.settings("app/", Config, default=default) as settings:
        assert settings.value == Config(guard=default.guard, workers=8)


@pytest.mark.parametrize("discriminator", ["kind", None])
async def test_stored_member_of_a_union_is_kept(client, discriminator):
    class Disk(BaseModel):
        kind: Literal["disk"] = "disk"
        size: int = 0

    class Bucket(BaseModel):
        kind: Literal["bucket"] = "bucket"
        name: str = ""
        size: int = 0

    class Config(BaseModel):
        store: Disk | Bucket = Field(Disk(), discriminator=discriminator)

    keys = {"store/kind": "bucket", "store/name": "b", "store/size": "x"}
    assert (await start(client, Config(store=Disk(size=9)), keys)).store == Bucket(name="b")


def ranges_that_raise(error):
    @dataclass
    class PostInit:
        low: int = 0
        high: int = 10

        def __post_init__(self):
            if self.low > self.high:
                raise error("low exceeds high")

    class Validator(BaseModel):
        low: int = 0
        high: int = 10

        @model_validator(mode="after")
        def is_ordered(self):
            if self.low > self.high:
                raise error("low exceeds high")
            return self

    class Strict(Validator, strict=True):
        pass

    return PostInit, Validator, Strict


@pytest.mark.parametrize("model", [*ranges_that_raise(ValueError), *ranges_that_raise(OSError)])
@pytest.mark.parametrize("high", ["5", "x"])
@pytest.mark.parametrize("folder", ["", "inner/"])
async def test_rejected_combination_fails_the_start(client, model, high, folder):
    default = model()
    if folder and issubclass(model, BaseModel):
        default = pydantic.create_model("Outer", inner=(model, ...))(inner=default)
    elif folder:
        default = dataclass(type("Outer", (), {"__annotations__": {"inner": model}}))(default)
    with pytest.raises(InvalidSettingsError, match="low exceeds high"):
        await start(client, default, {f"{folder}low": "20", f"{folder}high": high})


async def test_empty_store_never_fails_the_start(client):
    """The given `low` and the model's own `high` do not fit together."""
    async with client.settings("app/", Range, default=Range(50, 99)) as settings:
        assert settings.value == Range(50, 99)


async def test_without_any_key_the_whole_default_applies(client):
    gate = make_dataclass("Gate", [("url", str), ("requires_auth", bool, False)])
    async with client.settings("app/", gate, default=gate("u", True)) as settings:
        assert settings.value == gate("u", True)


async def test_valid_keys_apply_until_the_first_valid_load(client, caplog):
    changes = asyncio.Queue()
    await store(client, {"workers": "hunter2", "typo": "1"})
    async with client.settings(
        "app/", Plain, default=Plain(2), on_change=lambda *both: changes.put_nowait(both)
    ) as settings:
        await store(client, {"payments": "no"})
        change = await asyncio.wait_for(changes.get(), WAIT_SECONDS)
        assert change == (Plain(2), Plain(2, payments=False))
        assert "workers" in str(settings.validation_error)
        assert caplog.text.count("using the default for workers") == 1
        assert caplog.text.count("'typo'") == 1
        assert "hunter2" not in caplog.text

        await settings.wait_for(await store(client, {"span/low": "11", "payments": "yes"}))
        assert settings.value == Plain(2, payments=False)
        assert "low exceeds high" in str(settings.validation_error)

        await settings.wait_for(await store(client, {"span/low": "1", "workers": "8"}))
        assert (settings.value, settings.validation_error) == (Plain(8, span=Range(1)), None)

        await settings.wait_for(await store(client, {"workers": "x", "payments": "no"}))
        assert settings.value == Plain(8, span=Range(1))
        assert settings.validation_error is not None


@pytest.mark.parametrize(("low", "expected"), [("1", Range(1, 15)), ("20", Range(0, 15))])
async def test_first_load_after_an_outage(node, low, expected):
    node.put("app/low", low)
    node.put("app/high", "x")
    node.relay.faults = lambda _: Fault(before=True)
    async with (
        Client(node.url, timeout_seconds=0.3, prefer_leader=False) as client,
        client.settings("app/", Range, default=Range(0, 15)) as settings,
    ):
        assert settings.value == Range(0, 15)
        node.relay.faults = lambda _: None
        await until(lambda: settings.state == "live", WAIT_SECONDS, what="it is live")
        assert settings.value == expected
        assert settings.validation_error is not None


@pytest.mark.parametrize(
    ("inherited", "low", "expected"), [("9", "2", "1 9"), ("x", "2", "2 15"), ("x", "20", "1 15")]
)
def test_forked_process_continues_where_its_parent_was(node, inherited, low, expected):
    node.put("app/low", "1")
    node.put("app/high", inherited)
    program = f"""
    import dataclasses, raftkv.client.cache
    raftkv.client.cache._RESUME_SECONDS = 3600  # the first use waits for the reload

    @dataclasses.dataclass
    class Range:
        low: int
        high: int

        def __post_init__(self):
            assert self.low <= self.high

    settings = client.settings("app/", Range, default=Range(0, 15)).open()
    if os.fork() == 0:
        client.put("app/high", "y")
        client.put("app/low", "{low}")
        print(settings.value.low, settings.value.high, flush=True)
        os._exit(0)
    os.wait()
    """
    assert run(node, program)[:2] == (0, f"{expected}\n")
