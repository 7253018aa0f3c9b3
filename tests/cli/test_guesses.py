"""First guesses of people who know another tool: each works, or is answered with the command."""

import os
import pty
import sys

import pytest
from click.testing import CliRunner, Result

from raftkv.cli.main import main
from tests.client.contract_server import ContractServer

OF_ETCDCTL = {
    "put foo bar": 0,
    "get foo --prefix": "raftkv ls PREFIX",
    "get a z": "raftkv ls",
    "del users/ --prefix": 0,
    "watch users/ --prefix --from 100 --count 1": 0,
    "--endpoints=localhost:7400 get foo": "raftkv get KEY --endpoint URL",
    "member list": 0,
    "endpoint health": "raftkv status",
    "snapshot save backup.db": "raftkv backup FILE",
    "lease grant 60": 0,
    "lease timetolive 1": "there is no lease 1",
    "get foo --write-out=json": "-o json",
    "move-leader 00000000000000b2": 0,
    "version": 0,
    "txn --interactive": "`raftkv txn` asks",
    "watch foo --rev 5": "--from REVISION",
    "del --from-key a": "raftkv del --prefix",
    "get foo --sort-by=KEY": "raftkv ls",
    "lease timetolive 1 --keys": "shown without it",
}
OF_KUBECTL = {
    "get": "raftkv ls [PREFIX]",
    "get users/ann -o yaml": "-o json",
    "get nodes": "raftkv members list",
    "delete users/ann": 0,
    "describe users/ann": "raftkv get KEY --details",
    "create foo bar": "raftkv put KEY VALUE --create-only",
    "apply -f file.yaml": "raftkv txn FILE",
    "edit users/ann": "--if-match REVISION",
    "logs n1": "kubectl logs POD",
    "get users/ann --watch": "raftkv watch KEY",
    "top nodes": "`raftkv top`",
    "cluster-info": "raftkv status",
    "help get": 0,
    "version --client": 0,
    "get foo -n default": "no namespaces",
    "get foo -l app=x": "raftkv ls PREFIX",
    "delete -f x.yaml": "raftkv txn FILE",
    "exec -it n1 -- sh": "kubectl exec POD",
    "config view": "RAFTKV_ENDPOINTS",
    "scale --replicas=5": "kubectl scale",
    "rollout restart": "kubectl rollout restart",
    "wait foo --for=delete": "raftkv watch KEY --count 1",
    "port-forward 7400": "kubectl port-forward",
}
OF_OTHERS = {
    "set foo bar": 0,
    "list": 0,
    "keys *": "raftkv ls",
    "kv get foo": "raftkv get KEY",
    "put neg -5": 0,
    "put neg -1.5 --ttl 5s": 0,
    "append neg -5": 0,
    "put flag -v": "raftkv put KEY -- -VALUE",
    "put k v --tttl 5s": "--ttl",
    "gett foo": "Did you mean 'get'?",
    "export app/": "raftkv ls PREFIX -o json",
    "remove foo": "raftkv del KEY",
    "join 10.0.0.1": "raftkv members add",
    "leave": "raftkv members remove",
    "scan 0": "raftkv ls",
    "mget a b": "raftkv ls PREFIX",
    "monitor": "raftkv watch --prefix ''",
    "rename a b": "raftkv txn",
    "info": "raftkv status",
}


def raftkv(line: str) -> Result:
    return CliRunner().invoke(main, line.split(), catch_exceptions=False)


@pytest.mark.parametrize(
    ("line", "expected"), [*OF_ETCDCTL.items(), *OF_KUBECTL.items(), *OF_OTHERS.items()]
)
def test_a_first_guess(server: ContractServer, line: str, expected: int | str) -> None:
    raftkv("put users/ann 1")
    done = raftkv(line)
    if expected == 0:
        assert done.exit_code == 0, done.stderr
    else:
        assert done.exit_code != 0
        assert str(expected) in done.stderr


def test_guesses_do_what_they_say(server: ContractServer) -> None:
    raftkv("set neg -5")
    assert raftkv("get neg").stdout == "-5"
    raftkv("put neg -1.5 --ttl 5s")
    assert raftkv("get neg").stdout == "-1.5"
    raftkv("put neighbour 1")
    raftkv("put other 1")
    assert raftkv("delete ne --prefix").stdout == "2\n"
    assert list(server.items) == [b"other"]
    assert raftkv("version").stdout == raftkv("--version").stdout


def test_an_option_that_there_is_not_is_found_beside_a_negative_number() -> None:
    refused = raftkv("put neg -5 --creat-only")
    assert refused.exit_code == 2
    assert "'--creat-only'" in refused.stderr


@pytest.mark.parametrize(
    ("line", "note"),
    [
        ("ls --count --limit 5 --reverse", "--limit, --reverse change nothing with --count"),
        ("get users/ann --cacert /dev/null", "--cacert changes nothing without an https:// endp"),
        ("backup - --force", "--force changes nothing where no file is written"),
        ("bench --reads 100 --value-bytes 5 --seconds 10ms --keys 1", "--value-bytes changes"),
        ("top --once --interval 5s", "--interval changes nothing where one table is printed"),
    ],
)
def test_an_option_that_changes_nothing_is_named(
    server: ContractServer, line: str, note: str
) -> None:
    raftkv("put users/ann 1")
    assert f"Note: {note}" in raftkv(line).stderr


def test_options_of_the_environment_are_for_all_commands(
    server: ContractServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTKV_CACERT", "/dev/null")
    assert "Note" not in raftkv("put users/ann 1").stderr


def test_on_a_terminal_it_is_said_what_is_waited_for(
    server: ContractServer, capfd: pytest.CaptureFixture[str]
) -> None:
    command = ["bash", "-c", f"{sys.executable} -m raftkv txn; {sys.executable} -m raftkv put b -"]
    typed = iter([b"then put a 1\n", b"\x04", b"2\n", b"\x04"])
    seen = b""

    def read(terminal: int) -> bytes:
        nonlocal seen
        data = os.read(terminal, 1024)
        seen += data
        if b"ends it" in data:
            for _ in range(2):
                os.write(terminal, next(typed))
        return data

    assert pty.spawn(command, read, lambda _: b"") == 0
    assert b"Type lines such as `then put KEY VALUE`" in seen
    assert b"Type the value; Ctrl-D on a line of its own ends it." in seen
    assert {key: item.value for key, item in server.items.items()} == {b"a": b"1", b"b": b"2\n"}
