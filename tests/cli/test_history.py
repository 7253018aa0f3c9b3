"""`raftkv history` and `undelete` against a real node."""

import json

import pytest

from tests.cli.support import raftkv

pytestmark = [pytest.mark.long, pytest.mark.process]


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


def test_folder_gets_back_what_one_delete_removed(raftkv_client):
    client = raftkv_client
    values = {b"db/%03d" % number: b"\xff%d" % number for number in range(130)} | {b"db/": b""}
    with client.batch() as batch:
        for key, value in {**values, b"db/obsolete": b"1", b"db2": b"1"}.items():
            batch.put(key, value)
    client.delete("db/obsolete")
    lease, ended = (client.grant_lease(600).id for _ in range(2))
    client.put("db/worker", "up", lease=lease)
    client.put("db/former", "up", lease=ended)
    client.delete_prefix("db")
    client.put("db/001", "newer")
    client.put("db/later", "up", lease=ended)
    client.revoke_lease(ended)  # the latest deletion, but not the one to undo

    restored = raftkv("undelete", "db/", "-o", "json")
    assert json.loads(restored.stdout)["keys"] == 131, restored.stderr
    assert "current value of 1 key" in restored.stderr
    assert "1 key whose lease has ended" in restored.stderr
    expected = values | {b"db/001": b"newer", b"db/worker": b"up"}
    assert {item.key: item.value for item in client.range("db")} == expected
    assert client.get("db/worker").lease == lease


def test_folder_delete_is_chosen_by_revision_and_undone_once(raftkv_client):
    client = raftkv_client
    assert raftkv("undelete", "db/").exit_code == 3
    for key in ("db/a", "db/b"):
        client.put(key, "1")
    folder = client.delete_prefix("db/").revision
    client.put("db/c", "1")
    client.delete("db/c")
    assert f"--revision {folder} undoes" in raftkv("undelete", "db/").stderr
    assert raftkv("undelete", "db/").exit_code == 4
    assert [item.key for item in client.range("db/")] == [b"db/c"]
    assert raftkv("undelete", "db/", "--revision", folder).exit_code == 0
    assert client.count("db/") == 3
    assert raftkv("undelete", "db/", "--revision", folder - 1).exit_code == 3
    assert raftkv("undelete", "db", "--revision", folder).exit_code == 2
    client.compact(client.delete_prefix("db/").revision)
    assert raftkv("undelete", "db/").exit_code == 3


def test_key_that_ends_in_a_slash_is_restored_as_a_key(raftkv_client):
    for key in ("db/", "db/a"):
        raftkv_client.put(key, "1")
    for key in ("db/", "db/a"):
        raftkv_client.delete(key)
    assert json.loads(raftkv("undelete", "db/", "-o", "json").stdout)["key"] == "db/"
    assert raftkv_client.count("db/") == 1


def test_folder_is_restored_after_writes_elsewhere(raftkv_client):
    raftkv_client.put("db/a", "1")
    raftkv_client.delete_prefix("db/")
    raftkv_client.put("other", "1")
    assert raftkv("undelete", "db/").exit_code == 0
    assert raftkv_client.get("db/a").value == b"1"
