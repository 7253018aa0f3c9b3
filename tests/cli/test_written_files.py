"""Where commands write: pipes, links, descriptors, names of formats, and other users' folders."""

import os
import stat
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftkv.cli.main import main

NODE = "--id n1 --peer-url 127.0.0.1:1 --client-url http://127.0.0.1:2"
WRITERS = ["backup --force", "export --force --to", "to-etcd store.backup"]
USER = (54321, 54322)
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


def raftkv(line: str, stdin: bytes | None = None) -> Result:
    return CliRunner().invoke(main, line.split(), input=stdin, catch_exceptions=False)


@pytest.fixture(autouse=True)
def _with_a_backup(node, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    node.put("app/db/port", b"a-value")
    assert raftkv("backup store.backup").exit_code == 0


@pytest.mark.parametrize("command", WRITERS)
def test_pipes_and_descriptors_are_written_through(command):
    os.mkfifo("pipe")
    reader = os.open("pipe", os.O_RDONLY | os.O_NONBLOCK)
    os.set_blocking(reader, True)
    with os.fdopen(reader, "rb") as pipe, ThreadPoolExecutor(1) as pool:
        with Path("pipe").open("wb"):  # the reader sees no end before the command has run
            received = pool.submit(pipe.read)
            assert raftkv(f"{command} pipe").exit_code == 0
        assert b"a-value" in received.result()
    assert stat.S_ISFIFO(Path("pipe").stat().st_mode)

    Path("link").symlink_to("/dev/fd/1")
    for name in ("-", "link", "/dev/fd/1"):
        done = raftkv(f"{command} {name}")
        assert (done.exit_code, len(done.stdout_bytes)) == (0, len(received.result()))
    assert Path("link").is_symlink()

    Path("log").write_bytes(b"before")
    with Path("log").open("ab") as log:
        assert raftkv(f"{command} /dev/fd/{log.fileno()}").exit_code == 0
    assert Path("log").read_bytes().startswith(b"before")
    assert b"a-value" in Path("log").read_bytes()


@pytest.mark.parametrize("command", WRITERS)
def test_link_is_followed(command):
    Path("link").symlink_to("file")
    assert raftkv(f"{command} link").exit_code == 0
    assert Path("link").is_symlink()
    assert b"a-value" in Path("file").read_bytes()


def test_final_slash_never_names_a_file():
    assert raftkv("backup new/ --keep 2").exit_code == 0
    assert [path.suffix for path in Path("new").iterdir()] == [".backup"]
    before = Path("store.backup").stat()
    for line in ("backup store.backup/ --force", "to-etcd new x/", "export --format env --to x/"):
        assert raftkv(line).exit_code != 0, line
    assert Path("store.backup").stat().st_ino == before.st_ino
    assert not Path("x").exists()


def test_file_has_the_format_of_its_name_or_a_warning():
    for name in ("app.toml", "app.properties", "dump", "dump.jsonl", "a.csv --format raftkv"):
        assert raftkv(f"export app/ --to {name}").stderr == ""
    assert tomllib.loads(Path("app.toml").read_text()) == {"db": {"port": "a-value"}}
    assert Path("app.properties").read_text() == "db/port=a-value\n"
    for name in ("app.ini", "app.json.gz"):
        assert "JSON lines" in raftkv(f"export --to {name}").stderr
    for name in ("store.json", "store.tar.gz"):
        assert "binary" in raftkv(f"backup {name}").stderr


def test_report_that_cannot_be_written_is_an_error():
    failed = raftkv("backup run --to folder --report missing/report")
    assert failed.exit_code == 1
    assert "succeeded, but" in failed.stderr
    assert "missing/report" in failed.stderr


def owners(folder: str) -> set[tuple[int, int]]:
    return {(path.lstat().st_uid, path.lstat().st_gid) for path in Path(folder).rglob("*")}


@pytest.fixture
def home():
    Path("home").mkdir()
    os.chown("home", *USER)


@needs_root
@pytest.mark.usefixtures("home")
def test_root_gives_its_files_to_the_owner_of_the_directory():
    for line in (
        f"restore store.backup --data home {NODE}",
        "new-cluster --data home",
        f"restore - --data home/a/b {NODE}",
        "backup home/file",
        "backup home/new/",
        "backup run --to home/c/d --report home/report",
        "to-etcd store.backup home/etcd.db",
        "export --to home/dump",
        "export --to home/folder/",
        "certs home/certs",
        "certs --extend home/certs n4",
    ):
        done = raftkv(line, stdin=Path("store.backup").read_bytes())
        assert (done.exit_code, owners("home")) == (0, {USER}), line


@needs_root
@pytest.mark.usefixtures("home")
def test_failed_restore_leaves_no_file_of_root():
    data = bytearray(Path("store.backup").read_bytes())
    data[data.index(b"a-value")] ^= 1
    assert raftkv(f"restore - --data home {NODE}", stdin=bytes(data)).exit_code == 1
    assert owners("home") <= {USER}


@needs_root
@pytest.mark.usefixtures("home")
def test_root_gives_away_nothing_else():
    Path("home/lost+found").mkdir()
    assert raftkv(f"restore store.backup --data home {NODE}").exit_code == 0
    assert Path("home/lost+found").stat().st_uid == 0
    os.chown("store.backup", *USER)
    assert raftkv("backup store.backup --force").exit_code == 0
    assert Path("store.backup").stat().st_uid == USER[0]
    Path("home/report").symlink_to("../elsewhere")
    assert raftkv("backup run --to folder --report home/report").exit_code == 0
    assert Path("elsewhere").stat().st_uid == 0
    Path("home").chmod(0o1777)
    assert raftkv("backup home/secret").exit_code == 0
    assert Path("home/secret").stat().st_uid == 0


@needs_root
@pytest.mark.usefixtures("home")
def test_node_that_root_starts_in_another_users_directory_warns(monkeypatch, caplog):
    monkeypatch.setattr("raftkv.cli.start.node.run", lambda _settings: 0)
    raftkv("node --id n1 --data home")
    assert f"belongs to user {USER[0]}" in caplog.text


@pytest.mark.parametrize("command", ["run", "follow"])
@pytest.mark.parametrize("to", ["", "-", "s3:/bucket"])
def test_destination_that_is_a_directory_by_accident_is_refused(command, to):
    before = set(Path().rglob("*"))
    refused = CliRunner().invoke(main, ["backup", command, "--to", to])
    assert (refused.exit_code, set(Path().rglob("*"))) == (2, before)
    assert f"write --to ./{to}" in refused.stderr
    assert raftkv(f"backup run --to ./{to}").exit_code == 0


def test_time_is_refused_for_a_single_backup():
    assert raftkv("backup one").exit_code == 0
    node = "--data new --id n --peer-url n:1 --client-url http://n:2"
    refused = raftkv(f"restore one --before 2020-01-01T00:00:00Z {node}")
    assert (refused.exit_code, Path("new").exists()) == (2, False)
    assert "holds a single state" in refused.stderr
