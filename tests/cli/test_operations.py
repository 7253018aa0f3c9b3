"""`members`, `transfer`, `backup`, `snapshot`, `compact`, `bench`, `completion` and `--help`."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner, Result

from raftkv.backup.folder import temporary_file
from raftkv.cli.main import main
from tests.client.contract_server import ContractServer, Fault

ID = "00000000000000b2"
OTHER = "00000000000000c3"


def raftkv(*arguments: str) -> Result:
    return CliRunner().invoke(main, arguments, catch_exceptions=False)


@pytest.fixture
def members(server: ContractServer) -> ContractServer:
    fields = {"peer_url": "h:1", "client_url": "http://h:2", "role": "follower", "voter": True}
    server.members = [
        {"id": ID, "name": "n2", "match_index": 9, "healthy": True, **fields},
        {"id": OTHER, "name": "n4", **fields, "voter": False},
    ]
    return server


@pytest.mark.usefixtures("members")
def test_members_list() -> None:
    assert raftkv("members", "list").stdout.splitlines() == [
        f"n2\t{ID}\tfollower\t9\t-\tyes\thttp://h:2\th:1",
        f"n4\t{OTHER}\tlearner\t-\t-\t-\thttp://h:2\th:1",
    ]
    assert json.loads(raftkv("members", "list", "-o", "json").stdout)["config_index"] == 7


@pytest.mark.usefixtures("members", "terminal")
def test_members_list_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "120")
    header, *rows = raftkv("members", "list").stdout.splitlines()
    assert header.split()[:3] == ["name", "id", "role"]
    assert [row.split()[0] for row in rows] == ["n2", "n4"]


def test_members_are_changed_by_name_or_id(members: ContractServer) -> None:
    added = raftkv(
        *("members", "add", ID, "--name", "n5", "--peer-url", "h:3"),
        *("--client-url", "http://h:4", "--promote", "--if-config", "7", "-o", "json"),
    )
    assert json.loads(added.stdout)["if_match"] == '"7"'
    for arguments in (
        ("members", "promote", "n4"),
        ("members", "replace", "n2", "--by", "n4"),
        ("members", "remove", ID),
        ("transfer", "n2"),
        ("transfer",),
        ("compact", "42"),
    ):
        done = raftkv(*arguments)
        assert (done.exit_code, done.stdout) == (0, "")
    path = "/v1/cluster/members"
    assert [(method, asked.partition("?")[0]) for method, asked in members.executed] == [
        ("POST", path),
        ("POST", f"{path}/{OTHER}/promote"),
        ("POST", f"{path}/{ID}/replace"),
        ("DELETE", f"{path}/{ID}"),
        ("POST", "/v1/cluster/leader"),
        ("POST", "/v1/cluster/leader"),
        ("POST", "/v1/maintenance/compact"),
    ]


def test_unknown_or_ambiguous_member_name(members: ContractServer) -> None:
    missing = raftkv("members", "remove", "n9")
    assert missing.exit_code == 3
    assert "'n9'" in missing.stderr
    members.members[1]["name"] = "n2"
    assert f"{ID}, {OTHER}" in raftkv("members", "remove", "n2").stderr
    assert not members.executed


def test_rejected_change_reports_the_reason(members: ContractServer) -> None:
    members.faults = lambda request: (
        Fault(status=409, code="would_lose_quorum", retryable=False)
        if request.method == "DELETE"
        else None
    )
    failed = raftkv("members", "remove", "n2")
    assert (failed.exit_code, failed.stderr) == (1, "Error: because would_lose_quorum\n")


def test_backup(server: ContractServer, tmp_path: Path) -> None:
    file = tmp_path / "store.backup"
    done = raftkv("backup", str(file), "-o", "json")
    assert json.loads(done.stdout)["size_bytes"] == len(server.backup)
    assert file.read_bytes() == server.backup
    assert raftkv("backup", str(file)).exit_code == 2
    assert raftkv("backup", str(file), "--force").exit_code == 0
    assert raftkv("backup", "-").stdout_bytes == server.backup
    assert [path.name for path in tmp_path.iterdir()] == ["store.backup"]


def test_backups_on_a_schedule(server: ContractServer, tmp_path: Path) -> None:
    """Each backup in a directory gets a new file, and --keep limits their number."""
    file = tmp_path / "store.backup"
    file.write_text("precious")
    refused = raftkv("backup", str(file))
    assert refused.exit_code == 2
    assert "--force" in refused.stderr
    assert "directory" in refused.stderr
    assert file.read_text() == "precious"

    names = [
        "raftkv-20260101T000000Z-r1-c-1.backup",
        "raftkv-20260102T000000Z-r2-c-1.backup",
        "raftkv-20260103T000000Z-r3-c-1.backup",
        "raftkv-20260101T000000Z-r1-c-2.backup",
    ]
    for name in names:
        (tmp_path / name).touch()
    made = json.loads(raftkv("backup", str(tmp_path), "--keep", "2", "-o", "json").stdout)
    new = Path(made["file"])
    assert new.read_bytes() == server.backup
    assert new.name.startswith("raftkv-2")
    assert new.name.endswith("-r105-c-1.backup")
    assert made["removed"] == [str(tmp_path / name) for name in names[:2]]
    left = {each.name for each in tmp_path.iterdir()}
    assert left == {"store.backup", names[2], names[3], new.name}


def test_two_backups_do_not_write_into_one_file(server: ContractServer, tmp_path: Path) -> None:
    file = tmp_path / "store.backup"
    with temporary_file(file) as (part, _):
        refused = raftkv("backup", str(file))
        assert refused.exit_code == 1
        assert "another backup to" in refused.stderr
        assert part.exists()
    assert raftkv("backup", str(file)).exit_code == 0
    assert [each.name for each in tmp_path.iterdir()] == ["store.backup"]


def test_a_backup_that_fails_leaves_nothing_behind(server: ContractServer, tmp_path: Path) -> None:
    server.faults = lambda _: Fault(status=500, code="internal", retryable=False)
    assert raftkv("backup", str(tmp_path / "b")).exit_code == 1
    assert raftkv("backup", str(tmp_path / "no" / "b")).exit_code == 1
    assert list(tmp_path.iterdir()) == []


def test_snapshot(server: ContractServer) -> None:
    (result,) = json.loads(raftkv("snapshot", "-o", "json").stdout)
    assert result["endpoint"] == server.url
    server.faults = lambda _: Fault(status=503, code="stopping")
    assert raftkv("snapshot").exit_code == 1


def test_bench(server: ContractServer) -> None:
    done = raftkv("bench", "--connections", "2", "--seconds", "200ms", "--keys", "5", "-o", "json")
    result = json.loads(done.stdout)
    assert {each["operation"] for each in result["results"]} == {"put", "get"}
    assert all(each["count"] > 0 for each in result["results"])
    assert all(each["p50_ms"] <= each["max_ms"] for each in result["results"])
    assert server.executed[-1][0] == "DELETE"


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion(shell: str) -> None:
    assert "_RAFTKV_COMPLETE" in raftkv("completion", shell).stdout


def commands(
    command: click.Command = main, path: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """Yield every command with its path."""
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            inner = command.get_command(context, name)
            assert inner is not None
            yield from commands(inner, (*path, name))


@pytest.mark.parametrize(
    ("path", "command"), list(commands()), ids=[" ".join(path) for path, _ in commands()]
)
def test_every_command_and_option_has_help(path: tuple[str, ...], command: click.Command) -> None:
    for flag in ("--help", "-h"):
        shown = raftkv(*path, flag)
        assert shown.exit_code == 0
        assert shown.stdout.startswith(f"Usage: {' '.join(('main', *path))}")
    assert command.help
    for parameter in command.params:
        assert isinstance(parameter, click.Argument) or parameter.help, parameter.name


def test_json_is_offered_by_every_client_command() -> None:
    for _, command in commands():
        names = {parameter.name for parameter in command.params}
        assert ("endpoints" in names) <= ("form" in names)


def test_client_commands_do_not_import_the_server() -> None:
    script = "import sys, raftkv.cli.main as m; m.main(['get', '--help'], standalone_mode=False)"
    script += "; print(*sys.modules, file=sys.stderr)"
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True
    )
    modules = done.stderr.split()
    assert "raftkv.client.client" in modules
    assert not [name for name in modules if name.startswith(("raftkv.server", "raftkv.raft"))]
