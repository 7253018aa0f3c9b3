"""A 413 names the key and `--max-value-bytes`, unless another limit was exceeded."""

import json

import pytest

from raftkv.kv.outcomes import TooLarge, TxnFailed
from raftkv.server.api.settings import ApiSettings
from raftkv.server.config.flags import Flags
from tests.server.http.harness import serving

SETTINGS = ApiSettings("n1", Flags(max_value_bytes=5))
ABOVE = "is larger than the limit of 5 bytes (--max-value-bytes)"
APPENDED = "the result would have 6 bytes, so the value of key 'a' would exceed --max-value-bytes"


async def refusal(method, target, body, outcome=None):
    async with serving(settings=SETTINGS) as served:
        served.driver.outcomes = [outcome] if outcome else []
        answer = await served.ask(method, target, body=body)
    assert (answer.status, answer.code()) == (413, "too_large")
    return answer.json()["detail"]


def txn(**branches):
    return json.dumps(branches).encode()


@pytest.mark.parametrize(("method", "query"), [("PUT", ""), ("POST", "?op=append")])
@pytest.mark.parametrize(
    ("key", "shown"),
    [
        ("a/b", "'a/b'"),
        ("a%0A%1B%FF", r"'a\n\x1b\ufffd'"),
        ("k" * 1000, f"'{'k' * 64}' and 936 more characters"),
    ],
    ids=["plain", "control and binary", "long"],
)
async def test_value_of_a_single_key(method, query, key, shown):
    detail = await refusal(method, f"/v1/kv/{key}{query}", b"123456")
    assert detail == f"the value of key {shown} {ABOVE}"


async def test_result_of_an_append():
    assert await refusal("POST", "/v1/kv/a?op=append", b"6", TooLarge(9, 6)) == APPENDED


@pytest.mark.parametrize("op", ["put", "append"])
async def test_value_in_a_transaction(op):
    body = txn(success=[{"op": "get", "key": "b"}, {"op": op, "key": "a", "value": "123456"}])
    assert await refusal("POST", "/v1/txn", body) == f"success[1].value of key 'a' {ABOVE}"


@pytest.mark.parametrize("branch", ["success", "failure"])
@pytest.mark.parametrize(
    ("number", "expected"), [(0, "the result would have 6 bytes"), (1, APPENDED)]
)
async def test_only_an_append_in_a_transaction_blames_the_flag(branch, number, expected):
    body = txn(**{branch: [{"op": "get", "key": "b"}, {"op": "append", "key": "a", "value": "6"}]})
    failed = TxnFailed(9, succeeded=branch == "success", op=number, reason=TooLarge(9, 6))
    assert await refusal("POST", "/v1/txn", body, failed) == f"{branch}[{number}]: {expected}"


async def test_body_of_a_transaction():
    assert await refusal("POST", "/v1/txn", b" " * ((4 << 20) + 1)) == (
        "the body is larger than the limit of 4194304 bytes, which is the larger of 4 MiB and twice"
        " --max-value-bytes"
    )


async def test_other_bodies_do_not_blame_the_flag():
    detail = await refusal("POST", "/v1/leases", b" " * ((64 << 10) + 1))
    assert detail == "the body is larger than the limit of 65536 bytes"


async def test_body_for_etcds_gateway():
    assert await refusal("POST", "/v3/kv/put", b" " * (3 << 20)) == (
        "the body is larger than the limit of 2796202 bytes, which grows if --max-value-bytes is"
        " above its default"
    )
