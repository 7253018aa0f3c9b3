"""Commands that meet a value above the node's limit name the key and the flag."""

import base64

import pytest

from raftkv.cli.data import apply
from raftkv.interchange import transfer
from tests.cli.support import raftkv

# etcd's API accepts this size by default, but the HTTP API does not.
SIZE_BYTES = (1 << 20) + 1


def check_refusal(result):
    assert result.exit_code == 1
    assert result.stderr.count("'app/big'") == 1
    assert "--max-value-bytes" in result.stderr
    assert "again" not in result.stderr


@pytest.mark.parametrize("size_bytes", [SIZE_BYTES, 5 << 20], ids=["value", "value and body"])
@pytest.mark.parametrize("command", ["import", "apply"])
def test_input_is_refused_before_the_first_write(node, command, size_bytes):
    result = raftkv(command, "-", "--prefix", "app/", stdin=f"a=1\nbig={'x' * size_bytes}")
    check_refusal(result)
    assert f"has {size_bytes:,} bytes" in result.stderr
    assert not node.values()


@pytest.mark.parametrize("command", ["import", "apply"])
def test_node_with_a_lower_limit_than_the_one_that_was_asked(node, command, monkeypatch):
    async def accept(_client, _largest):
        pass

    for module in (transfer, apply):
        monkeypatch.setattr(module, "check_value_limit", accept)
    result = raftkv(command, "-", "--prefix", "app/", stdin=f"a=1\nbig={'x' * SIZE_BYTES}")
    check_refusal(result)
    assert "0 of 2 keys confirmed written." in result.stderr


def test_put(node):
    check_refusal(raftkv("put", "app/big", "x" * SIZE_BYTES))


@pytest.mark.parametrize("name", ["app/big", "app/"])
def test_undelete(node, name):
    for key, value in ((b"app/a", b"1"), (b"app/big", bytes(SIZE_BYTES))):
        body = {"key": base64.b64encode(key).decode(), "value": base64.b64encode(value).decode()}
        node.json("POST", "/v3/kv/put", body)
    node.json("DELETE", "/v1/kv?prefix=app/")
    check_refusal(raftkv("undelete", name))
