"""Commands that users of other tools try first either work or print a hint."""

import os
import pty
import subprocess
import sys

import pytest
from click.testing import CliRunner, Result

from raftkv.cli.main import main
from tests.cli.support import keys_of

# A command line, and either its exit code 0 or a part of the hint that it must print.
GUESSES = {
    "del users/ --prefix": 0,
    "watch users/ --prefix --from {before} --count 1": 0,
    "member list": 0,
    "move-leader {member}": 0,
    "lease grant 60": 0,
    "get users/ann --rev {revision}": 0,
    "put users/ann 2 --prev-kv": 0,
    "ls --count-only": 0,
    "delete users/ann": 0,
    "help get": 0,
    "version --client": 0,
    "append neg -5": 0,
    "get foo --prefix": "raftkv ls PREFIX",
    "get a z": "raftkv ls",
    "get": "raftkv ls [PREFIX]",
    "--endpoints=localhost:7400 get foo": "raftkv get KEY --endpoint URL",
    "endpoint health": "raftkv status",
    "snapshot save backup.db": "raftkv backup FILE",
    "lease timetolive 00000000000000aa": "lease 00000000000000aa not found",
    "lease timetolive 1": "16 lowercase hex digits",
    "get foo --write-out=json": "-o json",
    "get users/ann -o yaml": "-o json",
    "watch foo --rev 5": "--from REVISION",
    "put flag -v": "raftkv put KEY -- -VALUE",
    "put k v --tttl 5s": "--ttl",
    "gett foo": "Did you mean 'get'?",
}


def raftkv(line: str) -> Result:
    return CliRunner().invoke(main, line.split(), catch_exceptions=False)


@pytest.mark.parametrize(("line", "expected"), GUESSES.items())
def test_guess_works_or_prints_a_hint(node, line: str, expected: int | str) -> None:
    revision = node.put("users/ann", b"1")
    member = node.json("GET", "/v1/status")["member_id"]
    done = raftkv(line.format(revision=revision, before=revision - 1, member=member))
    if expected == 0:
        assert done.exit_code == 0, done.stderr
    else:
        assert done.exit_code != 0
        assert str(expected) in done.stderr


def test_aliases_have_the_same_effect(node) -> None:
    raftkv("set neg -5")
    assert raftkv("get neg").stdout == "-5"
    raftkv("put neg -1.5 --ttl 1h")
    assert raftkv("get neg").stdout == "-1.5"
    raftkv("put neighbour 1")
    raftkv("put other 1")
    assert raftkv("delete ne --prefix").stdout == "2\n"
    assert keys_of(node) == ["other"]
    assert raftkv("version").stdout == raftkv("--version").stdout


def test_unknown_option_is_reported_despite_a_negative_number() -> None:
    refused = raftkv("put neg -5 --creat-only")
    assert refused.exit_code == 2
    assert "'--creat-only'" in refused.stderr


@pytest.mark.parametrize(
    ("line", "note"),
    [
        ("ls --count --limit 5 --reverse", "--limit, --reverse have no effect"),
        ("get users/ann --cacert /dev/null", "--cacert has no effect"),
        ("backup - --force", "--force has no effect"),
        (
            "bench --reads 100 --value-bytes 5 --seconds 10ms --keys 1",
            "--value-bytes has no effect",
        ),
        ("top --once --interval 5s", "--interval has no effect"),
    ],
)
def test_ineffective_option_is_reported(node, line: str, note: str) -> None:
    raftkv("put users/ann 1")
    assert f"Note: {note}" in raftkv(line).stderr


def test_ineffective_environment_variable_is_not_reported(
    node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTKV_CACERT", "/dev/null")
    assert "Note" not in raftkv("put users/ann 1").stderr


def test_reading_from_a_terminal_prompts(node) -> None:
    for arguments, prompt, typed in [
        (["txn"], b"`then put KEY VALUE`", b"then put a 1\n"),
        (["put", "b", "-"], b"Enter the value", b"2\n"),
    ]:
        ours, theirs = pty.openpty()
        command = [sys.executable, "-m", "raftkv", *arguments]
        with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs) as process:
            os.close(theirs)
            seen = b""
            while b"Ctrl-D" not in seen:
                seen += os.read(ours, 1024)
            os.write(ours, typed + b"\x04")
        os.close(ours)
        assert process.returncode == 0
        assert prompt in seen
    assert {key: node.get(key) for key in keys_of(node)} == {"a": b"1", "b": b"2\n"}


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("put k @file.txt", "< file.txt"),
        ("append k @dir/file", "< dir/file"),
        ("put a=b", "`a b`"),
        ("ls a/*", "raftkv search 'a/*'"),
        ("ls a/* --count", "raftkv search 'a/*'"),
        ("get a/*", "raftkv search 'a/*'"),
        ("del a/* --prefix", "raftkv search 'a/*'"),
    ],
)
def test_likely_mistake_gets_a_hint(node, line: str, hint: str) -> None:
    assert hint in raftkv(line).stderr


def test_hints_change_no_result(node) -> None:
    raftkv("put a/* @file.txt")
    assert raftkv("get a/*").output == "@file.txt"
    assert raftkv("ls a/*").output == "a/*\n"
    assert raftkv("put handle @ann").stderr == ""


def test_put_with_equals_sign_does_not_wait_on_a_terminal() -> None:
    master, slave = pty.openpty()
    command = [sys.executable, "-m", "raftkv", "put", "a=b"]
    try:
        result = subprocess.run(command, stdin=slave, capture_output=True, timeout=60, check=False)
    finally:
        os.close(master)
        os.close(slave)
    assert result.returncode == 2
    assert b"`a b`" in result.stderr
