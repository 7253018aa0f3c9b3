"""Reading and writing each file format, without a cluster."""

import io
import os
import stat
import subprocess
import tracemalloc
from pathlib import Path

import dotenv
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.interchange.files import open_source, open_target
from raftkv.interchange.records import Format, FormatError
from tests.interchange.support import (
    ENCODINGS,
    TEXT,
    TEXT_KEYS,
    make_files,
    read,
    write,
    write_to,
)

TREE = {
    b"db/host": "München".encode(),
    b"db/port": b"007",
    b"debug": b"no",
    b"motd": b"one\ntwo\n",
    b"ratio": b"1.10",
}
SAMPLES = {
    "a.yaml": "# settings\ndb:\n  host: München\n  port: 007\ndebug: no  # off\nratio: 1.10\n"
    "motd: |\n  one\n  two\n",
    "a.json": '// settings\n{"db": {"host": "München", "port": "007"},\n"debug": "no", /* off */\n'
    '"ratio": 1.10, "motd": "one\\ntwo\\n",}\n',
    ".env": "# settings\nexport db/host=München\ndb/port = 007\ndebug='no' # off\n\nratio=1.10\n"
    'motd="one\ntwo\n"\n',
}
DUMPS = (Format.RAFTKV, Format.CONSUL, Format.ETCD)


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("name", SAMPLES)
def test_values_keep_their_spelling_in_any_encoding(tmp_path, name, encoding):
    data = ENCODINGS[encoding](SAMPLES[name])
    (tmp_path / name).write_bytes(data)
    assert read(tmp_path / name) == TREE
    assert read(data) == TREE  # detected from the content


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("file_format", DUMPS)
def test_dumps_are_detected_in_any_encoding(tmp_path, file_format, encoding):
    (tmp_path / "a.json").write_bytes(ENCODINGS[encoding](write(TREE, file_format).decode()))
    assert read(tmp_path / "a.json") == TREE


@pytest.mark.parametrize(
    ("file_format", "keys", "values"),
    [
        (Format.RAFTKV, st.binary(min_size=1), st.binary()),
        (Format.ETCD, st.binary(min_size=1), st.binary()),
        (Format.CONSUL, TEXT_KEYS, st.binary()),
        (Format.JSON, TEXT_KEYS, TEXT.map(str.encode)),
        (Format.YAML, TEXT_KEYS, TEXT.map(str.encode) | st.binary()),
    ],
)
@given(data=st.data())
def test_round_trip(file_format, keys, values, data):
    items = data.draw(st.dictionaries(keys, values, max_size=5))
    assert read(write(items, file_format), file_format) == items


@pytest.mark.parametrize("file_format", [Format.JSON, Format.YAML])
def test_tree_holds_keys_that_are_also_folders(file_format):
    keys = [b"a", b"a/", b"a/b", b"a/b/c", b"/x", b"//", b"<<", b"no", b"d/" * 250]
    items = {key: b"%d" % number for number, key in enumerate(keys)}
    assert read(write(items, file_format), file_format) == items


@given(TEXT, TEXT)
def test_env_round_trips_or_is_rejected(first, second):
    items = {b"A": first.encode(), b"B": second.encode()}
    try:
        data = write(items, Format.ENV)
    except FormatError:
        assert set(first + second) & set("\\$`")
    else:
        assert read(data, Format.ENV) == items
        by_dotenv = dotenv.dotenv_values(stream=io.StringIO(data.decode()), interpolate=False)
        assert by_dotenv == {"A": first, "B": second}


@pytest.mark.parametrize("comment", ["", "// from staging\n", "# from staging\n\n"])
def test_etcd_dump_is_detected_in_any_field_order(comment):
    kvs = '"kvs": [{"value": "MQ==", "mod_revision": 2, "key": "YQ=="}]'
    header = '"header": {"raft_term": 2, "cluster_id": "cdf818194e3a8c32"}'
    assert read(f'{comment}{{"count": 1, {kvs}, {header}}}') == {b"a": b"1"}
    assert read(f"{comment}{{{header}}}") == {}


def test_shell_expands_nothing_in_an_env_export():
    values = [b"$(echo x) `echo y` $HOME", b'it\'s "so"', b"a;b c\nd", b"~"]
    script = write({b"V%d" % n: value for n, value in enumerate(values)}, Format.ENV)
    script += b'printf "%s\\0" "$V0" "$V1" "$V2" "$V3"'
    output = subprocess.run(["sh", "-c", script], capture_output=True, check=True).stdout
    assert output.split(b"\0")[:-1] == values


def test_yaml_lists_merges_and_empty_values():
    text = "base: &b {x: 1, y: 2}\nuse: {<<: *b, y: 3}\nlist: [1.10, no, '2', 007]\nnone:\nnil: ~\n"
    assert read(text + "---\nmore: {}\n") == {
        b"base/x": b"1", b"base/y": b"2", b"use/x": b"1", b"use/y": b"3", b"none": b"",
        b"list": b'[1.10, "no", "2", "007"]', b"nil": b"~", b"more": b"{}",
    }  # fmt: skip


def test_json_literals_and_env_variables_are_not_interpreted():
    assert read('{"a": 1E3, "b": true, "c": null, "d": [1.50, {"e": false}]}') == {
        b"a": b"1E3", b"b": b"true", b"c": b"null", b"d": b'[1.50, {"e": false}]',
    }  # fmt: skip
    assert read("A=1\nB=${A}\nA=2\nC=\n") == {b"A": b"2", b"B": b"${A}", b"C": b""}


HEADER = '{"format":"raftkv-export","version":1}\n'
ITEM = '{"key":"a","value":"b"}\n'
ALIAS_BOMB = "a0: &a0 [" + "x" * 1000 + "]\n" + "".join(
    f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]\n" for n in range(1, 12)
)  # fmt: skip


@pytest.mark.parametrize(
    ("text", "file_format", "message"),
    [
        ("", None, "empty"),
        ("", Format.RAFTKV, "empty"),
        ("just words", None, "--format"),
        (HEADER + ITEM, None, "truncated"),
        (HEADER + ITEM + HEADER, None, "truncated"),
        (HEADER + ITEM + '{"count":2}', None, "line 3"),
        (HEADER.replace("1", "2"), None, "version 2"),
        (HEADER + '{"key":"a"}', None, 'line 2.*"value"'),
        (HEADER + '{"key":"a","value":"!","value_encoding":"base64"}', None, "line 2"),
        ('[{"key":"a","value":"YQ=="},{"key":"b","value":"!"}]', Format.CONSUL, "entry 2"),
        ('[{"key":"a","value":"YQ==","flags":0}', None, "entry 2"),
        ('{"a":1}', Format.CONSUL, "consul kv export"),
        ('{"a":1}', Format.ETCD, "etcdctl"),
        ('{"header":{"revision":1},"kvs":[{"key":"YQ=="}],"more":true,"count":9}', None, "1 of 9"),
        ('{"a":1,\n"a":2}', None, "'a' is defined twice"),
        ('{"a/b":1,"a":{"b":2}}', None, "'a/b' is defined twice.*slash"),
        ("x: 1\n---\na/b: 1\na: {b: 2}", None, "'a/b' is defined twice.*slash"),
        ("a: {b: 1}\n---\nc: 1\n---\na: {b: 2}", None, "'a/b'.* lines 1 and 4.*--prefix"),
        ("x: 1\n--- {}\n---\n---\na: 1\n---\na: 2", None, "'a'.* lines 4 and 6"),
        ("a: 1\n---\n- b", None, "line 2.*top level"),
        ("[db]\nhost = a", None, "unknown format.*yaml, toml, env, properties. INI"),
        ("; see: docs\n[db]\nhost = a", None, "yaml, toml, env, properties. INI"),
        ("debug = 1\n[db]\nhost = a", None, "line 2.*yaml, toml, env, properties"),
        ("<settings/>", None, "unknown format.*yaml, toml, env, properties$"),
        ('{"a":1,\n"b":}', None, "line 2"),
        ('{"a":"\\ud800"}', None, "surrogate"),
        ('{"a":' * 5000, None, "nested"),
        ("a: 1\na: 2", None, "line 2.*twice"),
        ("a: 1\nb: [", None, "line 2"),
        ("a: !vault x", None, "!vault"),
        ("a: {{ x }}", None, "line 1.*quote"),
        ("a: &a [*a]", None, "itself"),
        pytest.param(ALIAS_BOMB, None, "aliases", id="alias bomb"),
        ("- a", Format.YAML, "top level"),
        ("A=1\n\nB\n", None, "line 3"),
        (b"A=1\nB=\xfc\n", None, "line 2.*UTF-8"),
        ("A=1\nB='open\n", None, "line 2.*quotes"),
        ('{"a": 1,\n"home": "C:\\Users\\me"}', None, r"line 2: \\U is not a JSON escape"),
        ('{"a": 1,\n"home": "C:\\users"}', None, r"line 2: \\u is not a JSON escape"),
        ("// c:\\\n{a: 'D:\\video'}", Format.JSON, r"line 2: \\v"),
        ('{"a": [,]}', None, "line 1"),
        ("db:\n\xa0\xa0port: 1\n", None, r"line 2.*U\+00A0"),
        ("db:\n  a: 1\n \u2003b: 1\n", None, r"line 3.*U\+2003"),
        ("db:\n\xa0\xa0- a\n", None, r"line 2.*U\+00A0"),
        ("a:\xa01\nb: 2\n", None, r"line 1.*U\+00A0"),
        ("db:\n\tport: 1\n", None, "line 2.*tabs"),
        ('{"header": {"cluster_id": 1, "revision": NaN}, "kvs": []}', None, "--format etcd"),
        ("a: 1\nb: \x07", None, "line 2"),
        ("a: *.example.com", None, "line 1"),
        ("a: " + "[" * 100_000, None, "line 1.*nested"),
        ('{"' + "k" * 9000 + '": {"a": 1}}', None, "8192 bytes"),
        ('{"key":"a","x":' + "[" * 2_000_000, Format.RAFTKV, "line 1.*nested"),
        ('[{"key": "env", "value": "prod"}]', None, "--format consul"),
        ('[{"key": "env", "value": "prod", "flags": 1, "owner": "ann"}]', None, "--format consul"),
        ('{"header": {"revision": 3}}', None, "--format json or --format etcd"),
        ('{"header": {"revision": 3}, "kvs": [{"key": "name"}]}', None, "--format etcd"),
        ('{"revision": 3, "items": [], "name": "x"}', None, "--format json or --format raftkv"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_invalid_input_names_the_cause(text, file_format, message):
    with pytest.raises(FormatError, match=message):
        read(text, file_format)


@pytest.mark.parametrize("file_format", [Format.CONSUL, Format.JSON, Format.YAML, Format.ENV])
def test_binary_key_is_rejected_by_text_formats(file_format):
    with pytest.raises(FormatError, match="binary"):
        write({b"\xff": b""}, file_format)


def test_folder_round_trip_ignores_version_control(tmp_path):
    items = {b"a/b/c": b"\xef\xbb\xbf\0\r\n", b".hidden": b"", b"with space": b"x"}
    with open_target(tmp_path / "out", Format.DIR) as create_writer:
        write_to(create_writer, items)
    (tmp_path / "out/.git").mkdir()
    (tmp_path / "out/.git/config").touch()
    assert read(tmp_path / "out") == items


@pytest.mark.parametrize(
    "key", [b"../x", b"b/../../x", b"{tmp}/x", b"b//c", b"b/", b"b\0", b"a/b", b"b/.GIT/hooks/x"]
)
def test_folder_export_rejects_unsafe_keys_and_cleans_up(tmp_path, key):
    key = key.replace(b"{tmp}", os.fsencode(tmp_path))
    with pytest.raises(FormatError), open_target(tmp_path / "out", Format.DIR) as create_writer:
        write_to(create_writer, {b"a": b"1", key: b"2"})
    assert list(tmp_path.iterdir()) == []


def test_folders_do_not_follow_links_to_the_outside(tmp_path):
    (tmp_path / "secret").write_text("s")
    folder = tmp_path / "folder"
    folder.mkdir()
    (folder / "link").symlink_to(tmp_path / "secret")
    with pytest.raises(FormatError, match=r"link .* outside"):
        read(folder)
    with pytest.raises(FormatError, match="not empty"), open_target(folder, Format.DIR):
        pytest.fail("opened")
    assert (folder / "link").read_text() == "s"


def test_file_is_private_and_survives_a_failed_export(tmp_path: Path):
    path = tmp_path / "a.json"
    with open_target(path, Format.JSON) as create_writer:
        write_to(create_writer, TREE)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    with pytest.raises(FormatError), open_target(path, Format.JSON) as create_writer:
        write_to(create_writer, {b"k": b"\xff"})
    assert read(path) == TREE
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize(
    ("text", "file_format", "value"),
    [
        (r"a='\\files\team'", Format.ENV, rb"\\files\team"),
        ("a='C:\\temp\\'\n# it's\n", Format.ENV, b"C:\\temp\\"),
        (r"a='it\'s'", Format.ENV, b"it's"),
        (r'a="\d\\\n"', Format.ENV, b"\\d\\\n"),
        (r"a=C:\temp\new", Format.ENV, rb"C:\temp\new"),
        ("a= # note", Format.ENV, b""),
        ("a=#fff # white", Format.ENV, b"#fff"),
        ('{"a": "//x/*y*/,]", /* C:\\Users */}', Format.JSON, b"//x/*y*/,]"),
        ("{a: 'it\\'s'}", Format.JSON, b"it's"),
        ("a: 80\t# the port", Format.YAML, b"80"),
        ("a:\t80\t\n", Format.YAML, b"80"),
        ("a: [https://x/?q=1]", Format.YAML, b'["https://x/?q=1"]'),
        ("a: [&x 1, &x 2, *x, !!str 3, ! 4]", Format.YAML, b'[1, 2, 2, "3", "4"]'),
        ("a: |\n  \xa0x\n", Format.YAML, "\xa0x\n".encode()),
        ("%RESERVED x\n---\na: 1", Format.YAML, b"1"),
    ],
)
def test_value_is_what_its_format_defines(text, file_format, value):
    assert read(text, file_format) == {b"a": value}


def test_json5_files_keep_their_own_escapes(tmp_path):
    (tmp_path / "a.json5").write_text(r"{a: '\x41'}")
    assert read(tmp_path / "a.json5") == {b"a": b"A"}


def test_large_json_may_have_comments():
    assert read('{"a": "%s", // long\n}' % ("x" * 300_000)) == {b"a": b"x" * 300_000}


def test_tree_with_some_of_etcds_names_is_a_tree():
    text = '{"header": {"revision": 3}, "title": "x"}'
    assert read(text) == {b"header/revision": b"3", b"title": b"x"}
    assert read('{"kvs": [{"key": "a"}]}') == {b"kvs": b'[{"key": "a"}]'}


@pytest.mark.parametrize(
    "text",
    [
        "".join(f"service{n}:\n  host: host{n}.example.com\n  port: {n}\n" for n in range(1000)),
        '[{"key": "a", "value": "", "flags": 0, "session": ' + "[" * 60_000 + "]" * 60_000 + "}]",
    ],
    ids=["yaml", "nested dump"],
)
def test_memory_follows_the_size_of_the_input(tmp_path, text):
    (tmp_path / "file").write_text(text)
    tracemalloc.start()
    try:
        with open_source(tmp_path / "file") as source:
            held, _ = tracemalloc.get_traced_memory()
            assert sum(1 for _ in source.read()) in (1, 2000)
            _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held - 2 * io.DEFAULT_BUFFER_SIZE < 10 * len(text)  # the file and its copy are open
    assert peak < 100 * len(text)


def test_folder_follows_the_ignore_files_of_its_repository(tmp_path):
    make_files(
        tmp_path,
        {
            ".git/info/exclude": "mine\n",
            ".gitignore": "\ufeff.env\r\n*.local\r\n/top\r\nbuild/\r\n",
            "app/.gitignore": "!shared.local\ncache/\n",
            **dict.fromkeys(("app/top", "app/shared.local", "build/a"), "kept"),
            **dict.fromkeys(("app/a/.env", "app/b.local", "app/cache/x", "app/mine"), "ignored"),
            **dict.fromkeys(("app/top~", "app/.top.swp", "app/#top#", "app/a/.keep"), "stray"),
        },
    )
    assert read(tmp_path / "app") == {b"top": b"kept", b"shared.local": b"kept"}
    assert read(tmp_path / "build") == {b"a": b"kept"}


def test_folder_of_trees(tmp_path):
    make_files(tmp_path, {"db.yml": "port: 1", "web/eu.json": '{"a": {"b": 2}}', "README": "x"})
    assert read(tmp_path, Format.YAML) == {b"db/port": b"1", b"web/eu/a/b": b"2"}
    make_files(tmp_path, {"db.json": '{"port": 2}'})
    with pytest.raises(FormatError, match=r"db\.yml: 'db/port' is also defined"):
        read(tmp_path, Format.JSON)
    make_files(tmp_path, {"db.json": "{\n]"})
    with pytest.raises(FormatError, match=r"db\.json: line 2"):
        read(tmp_path, Format.JSON)
