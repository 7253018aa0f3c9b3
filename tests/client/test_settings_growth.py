"""The work of parsing settings grows no faster than the number of keys or fields."""

from dataclasses import dataclass, field, make_dataclass

import pytest
from pydantic import BaseModel, Field

from raftkv.client.binding.fallback import parse_with_default
from raftkv.client.binding.model import parse_settings
from tests.support.steps import assert_linear


@dataclass
class Pool:
    size: int = 1


@dataclass
class Pools:
    pools: dict[str, Pool] = field(default_factory=dict)
    zones: dict[str, dict[str, int]] = field(default_factory=dict)


class PydanticPool(BaseModel):
    size: int = Field(1, gt=0)


class PydanticPools(BaseModel, extra="forbid"):
    pools: dict[str, PydanticPool] = {}
    zones: dict[str, dict[str, int]] = {}


@pytest.mark.parametrize("value", [b"many", b"\xff\xfe\xfd"], ids=["invalid", "unreadable"])
@pytest.mark.parametrize("key", ["pools/{}/size", "zones/one/{}", "zones/{}/one"])
@pytest.mark.parametrize(("model", "pool"), [(Pools, Pool), (PydanticPools, PydanticPool)])
def test_many_invalid_entries(model, pool, key, value):
    def prepare(count):
        names = [f"n{number}" for number in range(count)]
        default = model(
            pools={name: pool(size=7) for name in names},
            zones={name: {"one": 7} for name in names} | {"one": dict.fromkeys(names, 7)},
        )
        invalid = {key.format(name): value for name in names[::2]}
        stored = {key.format(name): b"3" for name in names} | invalid

        def parse():
            assert parse_with_default(model, stored, default)[2] == sorted(invalid)

        return parse

    assert_linear(prepare, 20)


def test_many_forbidden_keys():
    def prepare(count):
        stored = {f"n{number}": b"1" for number in range(count)}
        return lambda: parse_with_default(PydanticPools, stored, PydanticPools())

    assert_linear(prepare, 20)


def test_a_model_with_many_fields():
    def prepare(count):
        names = [f"n{number}" for number in range(count)]
        model = make_dataclass("Wide", [(name, int) for name in names])
        return lambda: parse_settings(model, dict.fromkeys(names, b"1"))

    assert_linear(prepare, 20)
