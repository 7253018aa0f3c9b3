"""The safeguards of `raftkv apply`, against the real HTTP API and store."""

import asyncio
import json
import tempfile

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from raftkv.interchange import plans
from tests.cli.support import apply, raftkv, store
from tests.interchange.support import make_files

SEGMENT = st.sampled_from(["app", "a", "b", ".keep", "c~"])
KEY = st.builds(
    lambda start, names, end: start + "/".join(names) + end,
    st.sampled_from(["app/", "app/", "app-eu/", "other/"]),
    st.lists(SEGMENT, max_size=3),
    st.sampled_from(["", "", "/"]),
)
VALUE = st.sampled_from(["", "null", "[1,2]", " a\r\n", r"\\x", "é # '"])


@pytest.mark.long
@pytest.mark.parametrize("file_format", ["raftkv", "consul", "etcd", "json", "yaml", "env", "dir"])
@settings(
    max_examples=8, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(
    items=st.dictionaries(KEY, VALUE, max_size=4),
    prefix=st.sampled_from(["app", "app/"]),
    strip=st.sampled_from([[], ["--strip-prefix"]]),
)
@example(items={"app-eu/a": "1", "app/": "", "app/b/": ""}, prefix="app", strip=[])
@example(items={"app/app/a": "1"}, prefix="app", strip=["--strip-prefix"])
@example(items={"app/.keep/": "", "app/.keep/app": ""}, prefix="app", strip=[])
def test_applying_a_fresh_export_changes_nothing(node, file_format, items, prefix, strip):
    raftkv("del", "--all")
    store(node, {key.encode(): value.encode() for key, value in items.items()})
    raftkv("put", "app/leased", "up", "--ttl", "1h")
    before = node.revision
    with tempfile.TemporaryDirectory() as folder:
        options = (f"{folder}/saved", "--format", file_format)
        if raftkv("export", prefix, "--to", *options, *strip).exit_code:
            assert file_format in ("env", "dir")  # they cannot hold every key
            return
        result = raftkv("apply", *options, "--prefix", prefix, "--prune")
    assert result.exit_code == 0, result.stderr
    assert node.revision == before


def test_ambiguous_keys_need_a_flag(node):
    store(node, {b"app/app/a": b"1", b"other": b"2"})
    before = node.values()
    for export, key_form in ((["app", "--strip-prefix"], "relative"), ([], "full")):
        dump = raftkv("export", *export).stdout
        refused = raftkv("apply", "-", "--prefix", "app", "--prune", stdin=dump)
        assert (refused.exit_code, "--keys full" in refused.stderr) == (1, True)
        done = raftkv("apply", "-", "--prefix", "app", "--prune", "--keys", key_form, stdin=dump)
        assert (done.exit_code, node.values()) == (0, before)


@pytest.mark.parametrize("other_prefix", ["app", "app/inner", ""])
def test_one_of_two_overlapping_runs_reports_a_conflict(node, monkeypatch, other_prefix):
    apply_plan, second = plans.apply_plan, []

    async def run_another_first(*arguments):
        monkeypatch.setattr(plans, "apply_plan", apply_plan)
        options = ("apply", "-", "--prefix", other_prefix, "--atomic")
        second.append(await asyncio.to_thread(raftkv, *options, stdin="b: 1"))
        await apply_plan(*arguments)

    monkeypatch.setattr(plans, "apply_plan", run_another_first)
    assert apply("a: 1", "--prune", "--atomic").exit_code == 0
    assert (second[0].exit_code, "another apply" in second[0].stderr) == (4, True)
    assert node.values() == {b"app/a": b"1"}
    assert apply("b: 1", "--prune").exit_code == 0  # both have released their locks


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ([b"app/prod/port"], "port: 1"),
        ([b"app/prod/a", b"app/test/a", b"app/region"], "region: eu"),
        ([b"app/port"], "app: {port: 1}"),
    ],
    ids=["one environment", "several environments", "file includes the prefix"],
)
def test_prune_at_the_wrong_level_needs_force(node, keys, text):
    store(node, dict.fromkeys(keys, b"1"))
    for options in ((), ("--dry-run",), ("--max-deletes", "100")):
        refused = apply(text, "--prune", *options)
        assert (refused.exit_code, "--force" in refused.stderr) == (1, True)
    assert set(node.values()) == set(keys)
    assert apply(text, "--prune", "--force").exit_code == 0
    assert len(node.values()) == 1


def test_limit_on_deletes_and_exit_code_for_drift(node):
    store(node, {b"app/a": b"1", b"app/b": b"1", b"app/c": b"1"})
    assert apply("a: 2", "--prune", "--max-deletes", "1").exit_code == 1
    assert apply("a: 1", "--dry-run", "--exit-code").exit_code == 0
    assert apply("a: 1", "--prune", "--dry-run", "--exit-code").exit_code == 5
    assert apply("a: 1", "--prune", "--exit-code").exit_code == 2
    assert len(node.values()) == 3
    assert apply("a: 1", "--prune", "--max-deletes", "2").exit_code == 0
    assert node.values() == {b"app/a": b"1"}


def test_excluded_keys_are_neither_written_nor_pruned(node):
    store(node, {b"app/run/x": b"1", b"app/db/password": b"old", b"app/old": b"1"})
    options = ("--prune", "--exclude", "/run/", "--exclude", "password")
    assert apply("db: {password: new, port: 1}", *options).exit_code == 0
    assert node.values() == {b"app/run/x": b"1", b"app/db/password": b"old", b"app/db/port": b"1"}


def test_prune_deletes_leased_keys_and_says_so(node):
    raftkv("put", "app/worker", "up", "--ttl", "1h")
    assert "- app/worker (leased)" in apply("a: 1", "--prune", "--dry-run").stdout
    assert "1 key with a lease" in apply("a: 1", "--prune").stderr
    assert node.values() == {b"app/a": b"1"}


def test_stray_files_are_listed_and_do_not_count_as_keys(node, tmp_path):
    store(node, {b"app/port": b"80"})
    make_files(tmp_path, {".keep": "", "port~": "79", ".gitignore": ".env", ".env": "A=secret"})
    result = raftkv("apply", tmp_path, "--prefix", "app", "--prune")
    assert result.exit_code == 1
    for expected in (".env (ignored by git)", "port~ (", ".keep (", "has no keys"):
        assert expected in result.stderr
    assert node.values() == {b"app/port": b"80"}


def test_excluded_tree_file_keeps_its_keys(node, tmp_path):
    store(node, {b"app/secrets/token": b"t", b"app/db/old": b"1"})
    make_files(tmp_path, {"db.yaml": "port: 1", "secrets.yaml": "token: !vault x"})
    options = ("--format", "yaml", "--prefix", "app", "--prune", "--exclude", "secrets.yaml")
    assert raftkv("apply", tmp_path, *options).exit_code == 0
    assert node.values() == {b"app/secrets/token": b"t", b"app/db/port": b"1"}


@pytest.mark.parametrize("command", ["apply", "import"])
def test_dry_run_rejects_a_value_that_the_cluster_would(node, command):
    result = raftkv(command, "-", "--dry-run", stdin="big=" + "x" * 1_400_000)
    assert (result.exit_code, "'big'" in result.stderr) == (1, True)
    assert len(result.stdout) < 200
    assert node.revision == 0


def test_dry_run_of_import_works_without_a_cluster(unused_tcp_port):
    result = raftkv(
        "import", "-", "--dry-run", "--endpoint", f"127.0.0.1:{unused_tcp_port}", stdin="a=1"
    )
    assert (result.exit_code, "not checked" in result.stderr) == (0, True)


def test_consul_folder_keys_do_not_block_a_folder_export(node, tmp_path):
    entries = [("app/", None), ("app/db/", None), ("app/db/port", "MQ==")]
    dump = json.dumps([{"key": key, "flags": 0, "value": value} for key, value in entries])
    assert raftkv("apply", "-", "--prefix", "app/", "--prune", stdin=dump).exit_code == 0
    assert raftkv("export", "app", "--to", f"{tmp_path}/out/").exit_code == 0
    assert (tmp_path / "out/db/port").read_text() == "1"


@pytest.mark.parametrize("command", [["apply"], ["apply", "--dry-run"], ["import"]], ids=" ".join)
@pytest.mark.parametrize("name", ["local.env", "build/out", "notes~"])
def test_stored_key_of_an_ignored_file_is_never_left_out_of_date(node, tmp_path, command, name):
    def run(*options):
        return raftkv(*command, tmp_path, "--prefix", "app", *options)

    make_files(tmp_path, {".gitignore": "*.env\nbuild/", "port": "80", name: "old"})
    assert raftkv("apply", tmp_path, "--prefix", "app", "--no-ignore").exit_code == 0
    before = node.values()
    assert set(before) == {b"app/.gitignore", b"app/port", f"app/{name}".encode()}
    assert run().exit_code == 0

    make_files(tmp_path, {"port": "81", name: "new"})
    refused = run()
    assert (refused.exit_code, node.values()) == (1, before)
    assert f"'app/{name}' out of date" in refused.stderr
    assert "--no-ignore" in refused.stderr
    assert run("--exclude", name).exit_code == 0
    assert node.values()[f"app/{name}".encode()] == b"old"
    assert run("--no-ignore").exit_code == 0
    assert node.values()[f"app/{name}".encode()] == (b"old" if "--dry-run" in command else b"new")


def test_key_removed_from_an_ignored_tree_is_out_of_date_only_with_prune(node, tmp_path):
    store(node, {b"app/db/port": b"1", b"app/local/a": b"1", b"app/local/gone": b"1"})
    files = {"db.yaml": "port: 1", "local.yaml": "a: 1", "local2/x.yaml": "a: !vault x"}
    make_files(tmp_path, {".gitignore": "local*", **files})
    command = ("apply", tmp_path, "--format", "yaml", "--prefix", "app")
    assert raftkv(*command).exit_code == 0
    assert "'app/local/gone' out of date" in raftkv(*command, "--prune").stderr
