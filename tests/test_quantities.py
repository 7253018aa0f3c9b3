"""Parsing of durations and sizes, including every spelling that a release has accepted."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.quantities import TIME_PATTERN, parse_bytes, parse_seconds

TIMES = {
    "500ms": 0.5, "30s": 30, "1.5s": 1.5, "1.5h": 5400, "0.5h": 1800, "7d": 604_800, "1m30s": 90,
    "1h0m0.5s": 3600.5, "30s1m": 90, "2s2s": 4, "999999999999ms": 999_999_999.999, "0s": 0,
    "30": 30, "1.5": 1.5, ".5": 0.5, "0": 0, "1e1": 10,
}  # fmt: skip
NO_TIMES = ["", "s", "-5s", "-5", "5 s", "5x", "5S", "1m30", "inf", "nan", "1.s", "h1", "5ss", "٣s"]

SIZES = {
    "0": 0, "67108864": 67_108_864, "1_000": 1000, "64Mi": 64 << 20, "64MiB": 64 << 20,
    "64M": 64_000_000, "64MB": 64_000_000, "4Gi": 4 << 30, "4gib": 4 << 30, "4gi": 4 << 30,
    "4gb": 4_000_000_000, "1.5Gi": 3 << 29, "2Ti": 2 << 40, "8k": 8000, "8Ki": 8192, "5B": 5,
    "64 MiB": 64 << 20,
}  # fmt: skip
NO_SIZES = ["", "Mi", "-5Mi", "5Pi", "5Mib/s", "many", "1,5Gi", "5i", "5iB", "1e3Mi"]


@pytest.mark.parametrize(("text", "seconds"), TIMES.items())
def test_valid_durations(text: str, seconds: float) -> None:
    assert parse_seconds(text) == pytest.approx(seconds)


@pytest.mark.parametrize("text", NO_TIMES)
def test_invalid_durations(text: str) -> None:
    with pytest.raises(ValueError, match=r"is not a time such as 500ms, 30s, 1.5h or 7d"):
        parse_seconds(text)


def test_bare_number_uses_the_default_unit() -> None:
    assert parse_seconds("80", bare_unit="ms") == 0.08
    assert parse_seconds("80s", bare_unit="ms") == 80


@pytest.mark.parametrize(("text", "size"), SIZES.items())
def test_sizes(text: str, size: int) -> None:
    assert parse_bytes(text) == size


@pytest.mark.parametrize("text", NO_SIZES)
def test_invalid_sizes(text: str) -> None:
    with pytest.raises(ValueError, match=r"is not a size such as 67108864, 64MiB or 4Gi"):
        parse_bytes(text)


@pytest.mark.parametrize("text", ["64m", "4g", "1t"])
def test_ambiguous_size_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"is ambiguous: write (64Mi or 64M|4Gi or 4G|1Ti or 1T)"):
        parse_bytes(text)


@pytest.mark.long
@given(st.from_regex(re.compile(TIME_PATTERN), fullmatch=True))
def test_every_match_of_the_pattern_parses(text: str) -> None:
    assert parse_seconds(text) >= 0
