"""`raftkv history` and `undelete` against a real node."""

import json

import pytest

from tests.cli.test_interchange import raftkv

pytestmark = pytest.mark.process


def test_deleted_key_is_restored_and_keeps_its_versions(raftkv_client):
    client = raftkv_client
    assert (raftkv("history", "a").exit_code, raftkv("undelete", "a").exit_code) == (3, 3)
    first = client.put("a", "one").revision
    second = client.put("a", b"\xff", ttl_seconds=600).revision
    deleted = client.delete("a").revision
    client.put("other", "x")
    assert client.wait_for_change("a", after=second).revision == deleted
    earlier = [f"{deleted}\tdeleted\t", f"{second}\t2\t\\xff", f"{first}\t1\tone"]
    assert raftkv("history", "a").stdout.splitlines() == earlier

    restored = raftkv("undelete", "a")
    assert "permanent" in restored.stderr
    assert (client.get("a").value, client.get("a").lease) == (b"\xff", "0")
    assert raftkv("undelete", "a").exit_code == 4
    assert raftkv("history", "a").stdout.splitlines()[1:] == earlier
    limited = raftkv("history", "a", "--limit", "2", "-o", "json")
    assert [each["deleted"] for each in json.loads(limited.stdout)["versions"]] == [False, True]
    assert "--limit" in limited.stderr


def test_compaction_ends_the_history(raftkv_client):
    client = raftkv_client
    client.put("gone", "1")
    client.delete("gone")
    client.put("a", "one")
    client.compact(client.put("a", "two").revision)
    client.put("new", "1")
    client.delete("new")
    client.put("new", "2")
    listed = raftkv("history", "a")
    assert (listed.stdout.count("\n"), "compacted" in listed.stderr) == (1, True)
    assert raftkv("history", "new").stdout.count("\n") == 3
    assert (raftkv("history", "gone").exit_code, raftkv("undelete", "gone").exit_code) == (3, 3)
