"""`members`, `transfer`, `backup`, `snapshot`, `compact`, `bench`, `completion` and `--help`."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import click
import pytest
from click.testing import CliRunner, Result

from raftkv.backup.folder import temporary_file
from raftkv.cli.main import main
from tests.cli.support import keys_of, record_response, writes_to
from tests.support.dead_addresses import REFUSED
from tests.support.embedded import EmbeddedNode, embedded_node
from tests.support.http_relay import Fault, in_turn
from tests.support.ports import free_port
from tests.support.waiting import until_sync

ID = "00000000000000b2"
OTHER = "00000000000000c3"
REFUSED_PEER = REFUSED.removeprefix("http://")


def raftkv(*arguments: str) -> Result:
    return CliRunner().invoke(main, arguments, catch_exceptions=False)


def cluster_of(node):
    return node.json("GET", "/v1/cluster")


def members_of(node):
    return {member["name"]: member for member in cluster_of(node)["members"]}


def add_absent_learner(node, member_id):
    """Return whether the cluster accepts a learner named n2 that never responds."""
    member = {"id": member_id, "name": "n2", "peer_url": REFUSED_PEER, "client_url": REFUSED}
    return node.call("POST", "/v1/cluster/members", member)[0] == 200


def test_members_list(node):
    assert add_absent_learner(node, ID)
    until_sync(lambda: not members_of(node)["n2"]["healthy"])
    body = record_response(node)
    lines = raftkv("members", "list").stdout.splitlines()
    learner, leader = json.loads(body)["members"]
    assert lines == [
        f"n2\t{ID}\tlearner\t0\t{learner['lag_entries']}\tno\t{REFUSED}\t{REFUSED_PEER}",
        f"n1\t{leader['id']}\tleader\t{leader['match_index']}\t{leader['lag_entries']}\tyes"
        f"\t{node.url}\t{leader['peer_url']}",
    ]
    listed = json.loads(raftkv("members", "list", "-o", "json").stdout)
    assert listed["config_index"] == cluster_of(node)["config_index"]
    assert raftkv("members", "list").stderr == ""


@pytest.mark.usefixtures("terminal")
def test_members_list_on_a_terminal(node, monkeypatch: pytest.MonkeyPatch) -> None:
    assert add_absent_learner(node, ID)
    monkeypatch.setenv("COLUMNS", "120")
    header, *rows = raftkv("members", "list").stdout.splitlines()
    assert header.split()[:3] == ["name", "id", "role"]
    assert [row.split()[0] for row in rows] == ["n2", "n1"]


def id_of(node):
    """Return the ID of a node, or None while it starts."""
    with suppress(ConnectionError):
        member_id = node.json("GET", "/v1/status")["member_id"]
        return member_id if int(member_id, 16) else None


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    """Yield a cluster's only node and two that wait to be added, and their peer addresses."""
    # No election starts by itself, and no member counts as unresponsive.
    flags = {"election_ms": 30_000}
    with ExitStack() as stack:
        running, peers = {"n1": stack.enter_context(embedded_node(**flags))}, {}
        for name in ("n2", "n3"):
            port = free_port()
            spare = EmbeddedNode(tmp_path, name, peer_port=port, peers=None, **flags)
            running[name], peers[name] = stack.enter_context(spare), f"127.0.0.1:{port}"
        until_sync(lambda: all(map(id_of, running.values())))
        monkeypatch.setenv("RAFTKV_ENDPOINTS", running["n1"].url)
        yield running, peers


def add(nodes, name, *options):
    running, peers = nodes
    return raftkv(
        *("members", "add", id_of(running[name]), "--name", name, "--peer-url", peers[name]),
        *("--client-url", running[name].url, *options),
    )


def change(*arguments):
    done = raftkv(*arguments)
    assert (done.exit_code, done.stdout) == (0, ""), done.stderr


def wait_for_members(leader, **are_voters):
    """Wait until the cluster has exactly these members, and all have caught up."""

    def has_settled():
        cluster = cluster_of(leader)
        members = cluster["members"]
        return (
            {each["name"]: each["voter"] for each in members} == are_voters
            and not cluster["voters_outgoing"]
            and all(each["healthy"] and each["lag_entries"] == 0 for each in members)
            and leader.json("GET", "/v1/status")["applied_index"] >= cluster["config_index"]
        )

    until_sync(has_settled)


@pytest.mark.long
def test_members_are_changed_by_name_or_id(nodes):
    n1, _, n3 = nodes[0].values()
    index = cluster_of(n1)["config_index"]
    assert add(nodes, "n2", "--if-config", str(index + 1)).exit_code == 4
    added = add(nodes, "n2", "--promote", "--if-config", str(index), "-o", "json")
    assert json.loads(added.stdout)["config_index"] > index
    wait_for_members(n1, n1=True, n2=True)
    assert add(nodes, "n3").stderr == ""
    wait_for_members(n1, n1=True, n2=True, n3=False)
    change("members", "replace", "n2", "--by", "n3")
    wait_for_members(n1, n1=True, n3=True)
    change("members", "remove", id_of(n3))
    wait_for_members(n1, n1=True)


@pytest.mark.long
def test_a_learner_is_promoted_and_takes_over(nodes):
    n1, n2, _ = nodes[0].values()
    assert add(nodes, "n2").stderr == ""
    wait_for_members(n1, n1=True, n2=False)
    change("members", "promote", "n2")
    wait_for_members(n1, n1=True, n2=True)
    change("transfer", "n2")
    until_sync(lambda: cluster_of(n1)["leader_name"] == "n2")
    wait_for_members(n2, n1=True, n2=True)
    change("transfer")
    until_sync(lambda: cluster_of(n1)["leader_name"] == "n1")

    n1.stop()  # only the leader knows the other members' progress
    listed = raftkv("members", "list", "--endpoint", n2.url)
    lines = listed.stdout.splitlines()
    assert [line.split("\t")[3:6] for line in lines if line.startswith("n1")] == [["-"] * 3]
    assert "only the leader knows" in listed.stderr


def test_compact(node):
    first, second, _ = (node.put("k", b"v") for _ in range(3))
    change("compact", str(second))
    statuses = [node.call("GET", f"/v1/kv/k?revision={each}")[0] for each in (first, second)]
    assert statuses == [410, 200]


def test_unknown_or_ambiguous_member_name(node):
    missing = raftkv("members", "remove", "n9")
    assert missing.exit_code == 3
    assert "'n9'" in missing.stderr
    assert add_absent_learner(node, ID)
    until_sync(lambda: add_absent_learner(node, OTHER))  # only a silent member shares its name
    assert f"{ID}, {OTHER}" in raftkv("members", "remove", "n2").stderr
    assert not writes_to(node)


def test_rejected_change_reports_the_reason(node):
    failed = raftkv("members", "remove", "n1")
    assert (failed.exit_code, failed.stderr) == (1, "Error: the last voter cannot be removed\n")


def test_backup(node, tmp_path: Path) -> None:
    file = tmp_path / "store.backup"
    backup = record_response(node)
    done = raftkv("backup", str(file), "-o", "json")
    assert json.loads(done.stdout)["size_bytes"] == len(backup)
    assert file.read_bytes() == backup
    assert raftkv("backup", str(file)).exit_code == 2
    assert raftkv("backup", str(file), "--force").exit_code == 0
    backup = record_response(node)
    assert raftkv("backup", "-").stdout_bytes == backup
    assert [path.name for path in tmp_path.iterdir()] == ["store.backup"]


def test_backups_on_a_schedule(node, tmp_path: Path) -> None:
    """Each backup in a directory gets a new file, and --keep limits their number."""
    file = tmp_path / "store.backup"
    file.write_text("precious")
    refused = raftkv("backup", str(file))
    assert refused.exit_code == 2
    assert "--force" in refused.stderr
    assert "directory" in refused.stderr
    assert file.read_text() == "precious"

    revision = [node.put("k", b"v") for _ in range(4)][-1]
    cluster_id = cluster_of(node)["cluster_id"]
    names = [
        f"raftkv-20260101T000000Z-r1-{cluster_id}.backup",
        f"raftkv-20260102T000000Z-r2-{cluster_id}.backup",
        f"raftkv-20260103T000000Z-r3-{cluster_id}.backup",
        "raftkv-20260101T000000Z-r1-c-2.backup",
    ]
    for name in names:
        (tmp_path / name).touch()
    backup = record_response(node)
    made = json.loads(raftkv("backup", str(tmp_path), "--keep", "2", "-o", "json").stdout)
    new = Path(made["file"])
    assert new.read_bytes() == backup
    assert new.name.startswith("raftkv-2")
    assert new.name.endswith(f"-r{revision}-{cluster_id}.backup")
    assert made["removed"] == [str(tmp_path / name) for name in names[:2]]
    left = {each.name for each in tmp_path.iterdir()}
    assert left == {"store.backup", names[2], names[3], new.name}


def test_two_backups_do_not_write_into_one_file(node, tmp_path: Path) -> None:
    file = tmp_path / "store.backup"
    with temporary_file(file) as (part, _):
        refused = raftkv("backup", str(file))
        assert refused.exit_code == 1
        assert "another backup to" in refused.stderr
        assert part.exists()
    assert raftkv("backup", str(file)).exit_code == 0
    assert [each.name for each in tmp_path.iterdir()] == ["store.backup"]


def test_a_backup_that_fails_leaves_nothing_behind(node, tmp_path: Path) -> None:
    node.relay.faults = in_turn(Fault(after_bytes=1000))
    assert raftkv("backup", str(tmp_path / "b")).exit_code == 1
    assert raftkv("backup", str(tmp_path / "no" / "b")).exit_code == 1
    assert list(tmp_path.iterdir()) == []


def test_snapshot(node) -> None:
    (result,) = json.loads(raftkv("snapshot", "-o", "json").stdout)
    assert result["endpoint"] == node.url
    assert result["revision"] == node.revision
    node.stop()
    assert raftkv("snapshot").exit_code == 1


def test_bench(node) -> None:
    # Only requests that fit into the run are counted, so a slow machine needs a longer one.
    for seconds in ("200ms", "2s", "20s"):
        done = raftkv(
            "bench", "--connections", "2", "--seconds", seconds, "--keys", "5", "-o", "json"
        )
        result = json.loads(done.stdout)
        if len(result["results"]) == 2:
            break
    assert {each["operation"] for each in result["results"]} == {"put", "get"}
    assert all(each["count"] > 0 for each in result["results"])
    assert all(each["p50_ms"] <= each["max_ms"] for each in result["results"])
    assert writes_to(node)[-1].method == "DELETE"
    assert not keys_of(node)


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
    assert "raftkv.client.keys" in modules
    assert not [name for name in modules if name.startswith(("raftkv.server", "raftkv.raft"))]
