"""`raftkv export`, `import` and `apply` against the real HTTP API and store."""

import json
import re

import pytest

from raftkv.client import SyncClient
from raftkv.interchange import plans
from tests.cli.support import apply, raftkv, store


@pytest.mark.parametrize("file_format", ["raftkv", "etcd"])
def test_binary_round_trip_over_several_pages(node, tmp_path, file_format):
    items = {b"k%04d\xff" % n: bytes([n % 256]) * (n % 7) for n in range(1100)}
    items |= {b"\0" * 511: bytes(range(256)), b"a/../b//": "é\r\n".encode()}
    store(node, items)
    path = tmp_path / "dump"
    assert raftkv("export", "--to", path, "--format", file_format).stdout == "1102\n"
    raftkv("del", "--all")
    assert raftkv("import", path).stdout == "1102\n"
    assert node.values() == items


def test_largest_values_round_trip_despite_json_escapes(node):
    items = {b"nul": b"\0" * (1 << 20), b"quotes": b'"' * (1 << 20), b"raw": b"\xff" * (1 << 20)}
    store(node, items)
    exported = raftkv("export").stdout_bytes
    raftkv("del", "--all")
    result = raftkv("import", "-", stdin=exported)
    assert result.exit_code == 0, result.stderr
    assert node.values() == items


@pytest.mark.parametrize("name", ["a.json", "a.yaml", "a.toml", "a.env", "a.properties", "folder/"])
def test_trees_are_relative_to_the_prefix(node, tmp_path, name):
    store(node, {b"app/db/port": b"007", b"apple": b"no"})
    assert raftkv("export", "app", "--to", f"{tmp_path}/{name}").stdout == "1\n"
    assert raftkv("import", tmp_path / name, "--prefix", "copy").exit_code == 0
    assert node.values()[b"copy/db/port"] == b"007"
    assert raftkv("export", "app", "--to", f"{tmp_path}/{name}").exit_code != 0  # it exists


@pytest.mark.parametrize("file_format", ["raftkv", "etcd", "consul", "json", "yaml", "env", "dir"])
def test_an_election_starts_after_an_import_of_its_term(node, tmp_path, file_format):
    def export(_term):
        assert raftkv("export", "--to", path, "--format", file_format).exit_code == 0

    path = tmp_path / "exported"
    with SyncClient(node.url, timeout_seconds=60, prefer_leader=False) as client:
        client.put("session", "kept", ttl_seconds=600)
        election = client.election("billing")
        election.run(export, value="old", ttl_seconds=600)
        raftkv("del", "--all")
        assert raftkv("import", path, "--format", file_format, "--keep-leased").exit_code == 0
        assert node.get("session") == b"kept"
        assert election.run(lambda _: election.leader().text, value="new") == "new"


@pytest.mark.parametrize("command", ["import", "apply"])
@pytest.mark.parametrize("is_piped", [False, True])
def test_latin_1_needs_its_encoding_named(node, tmp_path, command, is_piped):
    data, file = b"#\n" * 50_000 + "a=Grüße".encode("latin-1"), tmp_path / "a.properties"
    file.write_bytes(data)
    line = (command, "-", "--format", "properties") if is_piped else (command, file)
    refused = raftkv(*line, stdin=data)
    assert (refused.exit_code, node.values()) == (1, {})
    assert re.search(r"line 50001 is not UTF-8: .* --encoding", refused.stderr)
    assert raftkv(*line, "--encoding", "latin-1", stdin=data).exit_code == 0
    assert node.values() == {b"a": "Grüße".encode()}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_byte_order_mark_overrides_the_named_encoding(node, tmp_path, encoding):
    (file := tmp_path / "a.properties").write_bytes("\ufeffa=Grüße".encode(encoding))
    assert raftkv("import", file, "--encoding", "latin-1").exit_code == 0
    assert node.values() == {b"a": "Grüße".encode()}


def test_an_encoding_that_does_not_apply_is_refused(node, tmp_path):
    (file := tmp_path / "a.env").write_bytes("a=1\nb=ü".encode())
    for path, encoding, message in (
        (file, "latin-99", "not a known text encoding"),
        (file, "base64", "not a known text encoding"),
        (file, "", "not a known text encoding"),
        (file, "ascii", "line 2 is not ASCII"),
        (file, "utf-32", "line 1 is not UTF-32"),
        (tmp_path, "latin-1", "--encoding requires a file"),
    ):
        assert message in raftkv("import", path, "--encoding", encoding).stderr
    assert node.values() == {}


def test_prefix_is_not_doubled(node):
    store(node, {b"app/a": b"1"})
    result = raftkv("apply", "-", "--prefix", "app/", "--prune", stdin=raftkv("export").stdout)
    assert (result.exit_code, result.stderr) == (0, "")
    raftkv("import", "-", "--prefix", "b/", stdin=raftkv("export", "app/", "--strip-prefix").stdout)
    assert node.values() == {b"app/a": b"1", b"b/a": b"1"}


def test_output_of_ls_can_be_imported(node):
    store(node, {b"a": b"\xff"})
    raftkv("import", "-", "--prefix", "b/", stdin=raftkv("ls", "-o", "json").stdout)
    assert node.values() == {b"a": b"\xff", b"b/a": b"\xff"}


def test_leased_keys_do_not_become_permanent(node):
    raftkv("put", "worker", "up", "--ttl", "90s")
    exported = raftkv("export").stdout
    assert "TTL" in raftkv("export", "--format", "json").stderr
    raftkv("del", "worker")
    raftkv("import", "-", stdin=exported)
    details = json.loads(raftkv("get", "worker", "--details", "-o", "json").stdout)
    assert 0 < details["expires_in_seconds"] <= 90
    from_etcd = '{"header":{"cluster_id":1},"kvs":[{"key":"bG9jaw==","lease":7}],"count":1}'
    assert "--keep-leased" in raftkv("import", "-", stdin=from_etcd).stderr
    assert b"lock" not in node.values()
    raftkv("import", "-", "--keep-leased", stdin=from_etcd)
    assert node.values()[b"lock"] == b""


@pytest.mark.parametrize(
    ("last_line", "named"),
    [
        ("broken", "line 301"),
        ("k" * 8193 + "=1", "8192"),
        ("big=" + "x" * (1 << 20) + "x", "'big'"),
    ],
    ids=["syntax", "long key", "value above the cluster's limit"],
)
def test_invalid_last_entry_changes_nothing(node, last_line, named):
    text = "".join(f"k{n}=v\n" for n in range(300)) + last_line
    result = raftkv("import", "-", stdin=text)
    assert result.exit_code == 1
    assert named in result.stderr
    assert not node.values()


def test_dry_runs_change_nothing(node):
    before = {b"app/same": b"1", b"app/text": b"one\ntwo", b"app/old": b"1", b"apple": b"1"}
    store(node, before)
    result = apply('same: 1\ntext: "one\\n2\\e"\nnew: no', "--prune", "--dry-run")
    assert result.stdout.splitlines() == [
        "+ app/new", "    +no",
        "~ app/text", "     one", "    -two", "    +2\\x1b",
        "- app/old",
        "1 to create, 1 to update, 1 to delete, 1 unchanged (dry run)",
    ]  # fmt: skip
    assert raftkv("import", "-", "--dry-run", stdin="a=1").stdout == "1\n"
    assert (node.values(), node.revision) == (before, len(before))


def test_apply_is_atomic_and_idempotent(node):
    store(node, {b"app/a": b"0", b"app/old": b"1", b"apple": b"1"})
    assert apply("a: 1").exit_code == 0
    assert b"app/old" in node.values()
    result = apply("a: 2\nb: secret", "--prune")
    assert (result.exit_code, result.stderr) == (0, "")
    assert "secret" not in result.stdout
    assert node.values() == {b"app/a": b"2", b"app/b": b"secret", b"apple": b"1"}
    first, second = node.json("GET", "/v1/kv?prefix=app/")["items"]
    assert first["mod_revision"] == second["mod_revision"]
    assert json.loads(apply("a: 2\nb: secret", "--prune", "-o", "json").stdout)["changes"] == []


def test_apply_reports_when_it_is_not_atomic(node):
    text = "".join(f"k{n}: v\n" for n in range(129))
    assert apply(text, "--atomic").exit_code == 1
    assert not node.values()
    assert "not atomic" in apply(text).stderr
    assert len(node.values()) == 129


def test_apply_does_not_overwrite_a_concurrent_change(node, monkeypatch):
    plan_apply = plans.plan_apply

    async def plan_then_interfere(client, *arguments, **options):
        plan = await plan_apply(client, *arguments, **options)
        await client.put("app/a", "theirs")
        return plan

    monkeypatch.setattr(plans, "plan_apply", plan_then_interfere)
    assert apply("a: mine\nb: 1").exit_code == 4
    assert node.values() == {b"app/a": b"theirs"}


def test_prune_rejects_an_empty_prefix_or_input(node):
    store(node, {b"app/a": b"1"})
    assert raftkv("apply", "-f", "-", "--prefix", "", "--prune", stdin="b: 1").exit_code == 2
    assert apply("# nothing", "--prune").exit_code == 1
    assert node.values() == {b"app/a": b"1"}


def test_quotes_in_properties_are_stored_and_reported(node):
    result = raftkv("import", "-", "--format", "properties", stdin='a="x"\nb=say "y"\n')
    assert "the quotes are part of the value of 1 key." in result.stderr
    assert node.values() == {b"a": b'"x"', b"b": b'say "y"'}


@pytest.mark.parametrize("command", ["import", "apply"])
@pytest.mark.parametrize(
    ("text", "guess", "other"),
    [
        ("a=1\nb=Your order #42\n", "env", "properties"),
        ("a=1\nb=jdbc\\:h2\n", "env", "properties"),
        ("a=1\nb='x'\n", "env", "properties"),
        ("b=ab #cd\nurl:jdbc:h2?x=y\n", "env", "properties"),
        ("b=main\n#---\nb=test\n", "env", "properties"),
        ("a = 1\nb = 1_000\n", "env", "toml"),
        ("a: 1\nb: Your order #42\n", "yaml", "properties"),
        ("a: 1\n! b: a comment\n", "yaml", "properties"),
        ("a: 1\nb: Gr\\u00fc\\u00dfe\n", "yaml", "properties"),
    ],
)
def test_guess_that_would_decide_a_value_is_refused(node, tmp_path, *, command, text, guess, other):
    path = tmp_path / "app.properties.example"
    path.write_text(text)
    for origin in ("-", path):
        result = raftkv(command, origin, stdin=text)
        assert (result.exit_code, node.values()) == (1, {})
        assert f"{guess} and {other} read 'b' differently" in result.stderr
        assert "--format" in result.stderr
    result = raftkv(command, "-", "--format", guess, stdin=text)
    assert (result.exit_code, result.stderr, b"b" in node.values()) == (0, "", True)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("-", "# settings\nA=1\nURL=http://a/b?c=d#e\nEMPTY=\n"),
        ("-", "db.port=5432\ndb.pool=8\n"),
        ("-", "export A='x'\nexport B=2\n"),
        ("-", "export A=1\n#---\nexport B=2\n"),
        ("-", "a: 1\nb: some text\n"),
        ("-", "db:\n  port: 1\n#---\nweb:\n  port: 2\n"),
        ("-", "db:\n  port: '5432' # the default\nhosts:\n- a\n"),
        ("-", "---\na: 'x'\n"),
        ("-", '{"a": "x #1"}'),
        (".env.example", "A='x' # a comment\n"),
        ("a.yaml", "a: 'x' # a comment\n"),
    ],
)
def test_format_is_not_mentioned_unless_it_is_in_doubt(node, tmp_path, monkeypatch, name, text):
    monkeypatch.chdir(tmp_path)
    (tmp_path / name).write_text(text)
    result = raftkv("import", name, stdin=text)
    assert (result.exit_code, result.stderr) == (0, "")


@pytest.mark.parametrize("command", ["import", "apply"])
@pytest.mark.parametrize(
    ("file_format", "text"),
    [
        ("properties", "port=1\n#---\nport=2\n"),
        ("properties", "port=1\r\n!---\r\nport=2\r\n"),
        ("yaml", "port: 1\n---\nport: 2\n"),
    ],
)
def test_spring_profiles_that_define_the_same_key_are_refused(node, command, file_format, text):
    result = raftkv(command, "-", "--format", file_format, stdin=text)
    assert (result.exit_code, node.values()) == (1, {})
    assert "lines 1 and 2" in result.stderr
    assert "--prefix" in result.stderr


@pytest.mark.parametrize(
    "text", ["port=1\n#-----\nport=2\n", "host=a\n#---\nport=1\nport=2\n", "#---\nport=2\n#---\n"]
)
def test_last_property_of_one_document_wins(node, text):
    result = raftkv("import", "-", "--format", "properties", stdin=text)
    assert (result.exit_code, result.stderr, node.get("port")) == (0, "", b"2")


def etcd_listing(*entries):
    return json.dumps({"header": {"cluster_id": 1}, "kvs": entries, "count": len(entries)})


KEYS_ONLY = etcd_listing({"key": "YQ=="}, {"key": "Yg=="})  # a and b


@pytest.mark.parametrize("command", ["import", "apply"])
def test_listing_without_values_erases_none_unless_allowed(node, command):
    store(node, {b"app/b": b"kept"})
    line = (command, "-", "--prefix", "app")
    for options in ((), ("--dry-run",), ("--format", "etcd")):
        result = raftkv(*line, *options, stdin=KEYS_ONLY)
        assert (result.exit_code, node.values()) == (1, {b"app/b": b"kept"})
        assert re.search("--keys-only.*'app/b'.*--allow-empty", result.stderr, re.DOTALL)
    result = raftkv(*line, "--allow-empty", stdin=KEYS_ONLY)
    assert (result.exit_code, node.values()) == (0, {b"app/a": b"", b"app/b": b""})


@pytest.mark.parametrize("command", ["import", "apply"])
def test_listing_without_values_is_stored_if_it_erases_none(node, command):
    store(node, {b"b": b"", b"c": b"kept"})
    result = raftkv(command, "-", stdin=KEYS_ONLY)
    assert (result.exit_code, node.values()) == (0, {b"a": b"", b"b": b"", b"c": b"kept"})
    assert "--keys-only" in result.stderr


@pytest.mark.parametrize("command", ["import", "apply"])
@pytest.mark.parametrize(
    "text", ["a=\n", etcd_listing({"key": "YQ=="}, {"key": "Yg==", "value": "MQ=="})]
)
def test_other_input_may_empty_a_value(node, command, text):
    store(node, {b"a": b"old"})
    result = raftkv(command, "-", "--exclude", "b", stdin=text)
    assert (result.exit_code, result.stderr, node.values()) == (0, "", {b"a": b""})


def test_own_listing_without_values_is_refused(node):
    store(node, {b"a": b"kept"})
    result = raftkv("import", "-", stdin=raftkv("ls", "--keys-only", "-o", "json").stdout)
    assert (result.exit_code, node.values()) == (1, {b"a": b"kept"})
