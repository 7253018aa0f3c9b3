"""What `apply` stores from a file, live settings read as the model would read that file."""

import io
import json
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, NewType, TypeVar

import msgspec
import pydantic
import pytest
import yaml
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import AliasChoices, BaseModel, Field, SecretStr
from typing_extensions import TypeAliasType, TypedDict  # noqa: UP035 they differ from typing's

from raftkv.client.binding.model import parse_settings
from raftkv.interchange.records import Format
from raftkv.interchange.trees import read_tree

T = TypeVar("T")
Many = TypeAliasType("Many", list[T], type_params=(T,))  # noqa: UP040


def read(model, text, file_format=Format.YAML):
    stored = read_tree(io.BytesIO(text.encode()), file_format)
    value, unknown = parse_settings(model, {key.decode(): stored[key] for key in stored})
    assert not unknown
    return value


@dataclass
class Pool:
    size: int = 1
    label: str | None = "pool"


@dataclass
class Plain:
    name: str = ""
    proxy: str | None = "default"
    count: int | None = 0
    ratio: float = 0.0
    enabled: bool = False
    day: date = date.min
    names: list[str] = field(default_factory=list)
    maybe: list[str | None] = field(default_factory=list)
    pair: tuple[str, float] = ("", 0.0)
    types: dict[str, str] = field(default_factory=dict)
    pool: Pool | None = None
    pools: list[Pool] = field(default_factory=list)


Validated = pydantic.dataclasses.dataclass(Plain)

TEXT = st.sampled_from(["null", "no", "007", "1.10", "[1]", "{}", " a\n", "a\0", ""]) | st.text(
    st.characters(codec="utf-8", exclude_characters="\ufeff"), max_size=5
)
# Stored as a key of its own, such text cannot be told from None.
OPTIONAL_TEXT = st.none() | TEXT.filter(lambda text: text not in ("null", "Null", "NULL", "~"))
FLOATS = st.floats(allow_nan=False)
POOLS = st.fixed_dictionaries({}, optional={"size": st.integers(), "label": OPTIONAL_TEXT})
FILES = st.fixed_dictionaries(
    {},
    optional={
        "name": TEXT,
        "proxy": OPTIONAL_TEXT,
        "count": st.none() | st.integers(),
        "ratio": FLOATS,
        "enabled": st.booleans(),
        "day": st.dates().map(date.isoformat),
        "names": st.lists(TEXT, max_size=3),
        "maybe": st.lists(OPTIONAL_TEXT | st.just("null"), max_size=3),
        "pair": st.tuples(TEXT, FLOATS).map(list),
        "types": st.dictionaries(st.sampled_from(["a", "text/html", "/api"]), TEXT),
        "pool": st.none() | POOLS,
        "pools": st.lists(POOLS, max_size=2),
    },
)


@pytest.mark.long
@settings(max_examples=40, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(FILES)
def test_settings_equal_what_the_model_reads_from_the_file(data):
    for text, file_format in ((json.dumps(data), Format.JSON), (yaml.dump(data), Format.YAML)):
        assert read(Plain, text, file_format) == msgspec.convert(data, Plain)
        assert read(Validated, text, file_format) == Validated(**data)


class Limits(TypedDict):
    names: list[str]


@pytest.mark.parametrize("library", ["dataclass", "pydantic"])
@pytest.mark.parametrize(
    ("annotation", "text", "expected"),
    [
        (str | None, "~", None),
        (str | None, "''", ""),
        (list[str], "[ann, 12345, 1.10, true]", ["ann", "12345", "1.10", "true"]),
        (list[float | None], "[.5, ~, -.inf]", [0.5, None, float("-inf")]),
        (list[bool], "[yes, Off]", [True, False]),
        (float, ".5", 0.5),
        (int, "1_000", 1000),
        (int, "0x1F", 31),
        (int, "010", 10),
        (time, "09:30", time(9, 30)),
        (list[time], "[9:30]", [time(9, 30)]),
        (datetime, "2030-01-02 03:04", datetime(2030, 1, 2, 3, 4)),  # noqa: DTZ001
        (timedelta, "90", timedelta(seconds=90)),
        (list[Decimal], "[1.10]", [Decimal("1.10")]),
        (int | str, "5", 5),
        (list[str] | str, "[a]", ["a"]),
        (Literal["a"] | None, "null", None),
        (dict[str, Any], "{a: 5, b: [x, 1], c: 007}", {"a": 5, "b": ["x", 1], "c": "007"}),
        (dict[int, list[str]], "{404: [1]}", {404: ["1"]}),
        (Limits, "{names: [1]}", {"names": ["1"]}),
        (NewType("Name", str), "' a '", " a "),
    ],
    ids=str,
)
def test_spellings_of_yaml(library, annotation, text, expected):
    decorate = dataclass if library == "dataclass" else pydantic.dataclasses.dataclass
    model = decorate(type("Model", (), {"__annotations__": {"a": annotation}}))
    assert read(model, f"a: {text}").a == expected


@pytest.mark.parametrize("decorate", [dataclass, pydantic.dataclasses.dataclass])
def test_subkeys_merge_into_the_default(decorate):
    @decorate
    class Database:
        host: str = "localhost"
        port: int = 5432
        socket: Path = Path("/run")
        pool: Pool = field(default_factory=Pool)
        spare: Pool = field(default_factory=lambda: Pool(3))

    config = decorate(
        type(
            "Config",
            (),
            {
                "__annotations__": {"db": Database, "flags": dict[str, bool]},
                "db": field(default_factory=lambda: Database("db1", pool=Pool(9, None))),
                "flags": field(default_factory=lambda: {"a": True}),
            },
        )
    )
    value = read(config, "db: {port: 1, pool: {size: 2}}\nflags: {b: no}")
    assert value.db == Database("db1", 1, pool=Pool(2, None))
    assert value.flags == {"a": True, "b": False}


def test_pydantic_defaults_aliases_secrets_and_validators():
    class Login(BaseModel):
        user_name: str = Field("", alias="userName")
        password: SecretStr = SecretStr("")
        port: int = 0

    class Config(BaseModel, populate_by_name=True):
        login: Login = Login(userName="ann", password="old")
        hosts: list[str] = Field([], validation_alias=AliasChoices("hosts", "servers"))
        peers: Many[str] = Field([], alias="allowedPeers")
        token: SecretStr | None = None
        size: Annotated[int, pydantic.BeforeValidator(lambda text: text.removesuffix("B"))] = 0

    value = read(Config, "login: {port: 1}\nservers: [a]\npeers: [1]\ntoken: ' t '\nsize: 5")
    assert value.login == Login(userName="ann", password="old", port=1)
    assert (value.hosts, value.peers, value.size) == (["a"], ["1"], 5)
    assert value.token.get_secret_value() == " t "


def test_default_is_not_merged_into_another_member_of_a_union():
    class Disk(BaseModel, extra="forbid"):
        kind: Literal["disk"] = "disk"
        path: str = ""
        size: int = 0

    class Bucket(BaseModel, extra="forbid"):
        kind: Literal["bucket"] = "bucket"
        zones: list[str] = []

    class Config(BaseModel):
        store: Disk | Bucket = Field(Disk(path="/data"), discriminator="kind")

    assert read(Config, "store: {size: 1}").store == Disk(path="/data", size=1)
    assert read(Config, "store: {kind: bucket, zones: [a]}").store == Bucket(zones=["a"])


@pytest.mark.parametrize("model", [Plain, Validated])
def test_upper_case_names_of_an_env_file(model):
    value = read(model, "COUNT=3\nPOOL__SIZE=2\nTYPES__Html=x\n", Format.ENV)
    assert (value.count, value.pool, value.types) == (3, Pool(2), {"Html": "x"})
    value, unknown = parse_settings(model, {"COUNT": b"1", "count": b"2"})
    assert (value.count, unknown) == (2, {"COUNT"})


@pytest.mark.parametrize("decorate", [dataclass, pydantic.dataclasses.dataclass])
@pytest.mark.parametrize(
    ("annotation", "default", "text", "expected"),
    [
        (Pool, Pool(7), "\n  # size: 2", Pool(7)),
        (Pool | None, Pool(7), "\n  # size: 2", None),
        (dict[str, int], {"b": 1}, "\n  # c: 2", {"b": 1}),
        (dict[str, Pool], {}, "\n  b:\n    # size: 2", {"b": Pool()}),
        (dict[str, list[str]], {}, "\n  b:\n    # - x", {"b": []}),
        (list[str], ["x"], "\n  # - y", []),
        (list[dict[str, Pool]], [], "\n  - b:\n      # size: 2", [{"b": Pool()}]),
    ],
    ids=str,
)
def test_section_whose_lines_are_commented_out(decorate, annotation, default, text, expected):
    members = {"__annotations__": {"a": annotation}, "a": field(default_factory=lambda: default)}
    assert read(decorate(type("Model", (), members)), f"a:{text}").a == expected


@pytest.mark.parametrize("model", [Plain, Validated])
def test_key_of_an_empty_section_that_was_not_pruned_is_ignored(model):
    stored = {"pool": b"", "pool/size": b"2", "types": b"", "types/a": b"x"}
    value, unknown = parse_settings(model, stored)
    assert (value.pool, value.types, unknown) == (Pool(2), {"a": "x"}, set())
