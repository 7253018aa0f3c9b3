"""Real processes whose output is closed, full, unread or in another encoding."""

import json
import os
import subprocess
import sys

import pytest

from tests.cli.support import store

pytestmark = pytest.mark.long

RAFTKV = f"{sys.executable} -m raftkv"
NO_SPACE = "cannot write to standard output: no space left on device"
needs_dev_full = pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full")


def shell(script: str, **environment: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        ["bash", "-c", script.replace("raftkv", RAFTKV, 1)],
        env={**os.environ, **environment},
        capture_output=True,
        timeout=60,
        check=False,
    )


def outcome(done: subprocess.CompletedProcess[bytes]) -> tuple[int, list[str]]:
    return done.returncode, done.stderr.decode().splitlines()


@pytest.mark.parametrize("encoding", ["cp1252", "ascii", "utf-16"])
def test_json_is_utf_8_whatever_the_locale(node, encoding: str) -> None:
    value = "ü\U0001f600"
    node.put(b"k", value.encode())
    got = shell("raftkv get k -o json", PYTHONIOENCODING=encoding)
    assert json.loads(got.stdout.decode("utf-8"))["value"] == value
    listed = shell("raftkv ls -o json", PYTHONIOENCODING=encoding)
    assert json.loads(listed.stdout.decode("utf-8"))["items"][0]["value"] == value


def test_unencodable_characters_are_escaped(node) -> None:
    node.put(b"k", "ü\U0001f600".encode())
    got = shell("raftkv get k -o table", PYTHONIOENCODING="latin-1")
    assert (got.returncode, got.stdout) == (0, b"\xfc\\U0001f600\n")


@pytest.mark.parametrize("command", ["get k", "get k -o json", "ls -o table", "status", "--help"])
@needs_dev_full
def test_full_disk_is_a_one_line_error(node, command: str) -> None:
    node.put(b"k", b"v")
    assert outcome(shell(f"raftkv {command} > /dev/full")) == (1, [f"Error: {NO_SPACE}"])


@needs_dev_full
def test_successful_write_is_reported_despite_an_output_error(node) -> None:
    done = shell("raftkv put k v > /dev/full")
    assert outcome(done) == (1, [f"Error: the operation succeeded, but raftkv {NO_SPACE}"])
    assert list(node.values()) == [b"k"]


@pytest.mark.parametrize(
    "command",
    [
        "put k v >&-",
        "put k v <&- >&-",
        "put k v -o json >&- 2>&-",
        "put k v --prev | true",
        "incr k -o table >&-",
        "del k >&-",
        "txn <<<'then put k v' >&-",
    ],
)
def test_write_succeeds_without_a_reader(node, command: str) -> None:
    node.put(b"k", b"1")
    assert outcome(shell(f"set -o pipefail; raftkv {command}")) == (0, [])
    assert node.revision == 2


def test_read_with_closed_output_is_a_one_line_error(node) -> None:
    node.put(b"k", b"v")
    message = "Error: cannot write to standard output: it is closed"
    assert outcome(shell("raftkv get k >&-")) == (1, [message])


def test_pipe_closed_early_is_not_an_error(node) -> None:
    store(node, {b"k%04d" % number: b"v" * 100 for number in range(3000)})
    done = shell("raftkv ls -o table | head -2")
    assert (len(done.stdout.splitlines()), done.stderr) == (2, b"")


@needs_dev_full
def test_exit_code_survives_an_unwritable_stderr(node) -> None:
    for nowhere in ("2>/dev/full", "2>&-"):
        assert shell(f"raftkv get absent {nowhere}").returncode == 3


def test_non_blocking_pipe(node) -> None:
    node.put(b"k", b"v" * 1_000_000)
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with subprocess.Popen([*RAFTKV.split(), "get", "k"], stdout=writer) as process:
        os.close(writer)
        with os.fdopen(reader, "rb") as file:
            assert len(file.read()) == 1_000_000
    assert process.returncode == 0


def test_watch_ends_with_its_reader_without_another_change(node) -> None:
    node.put(b"other", b"")
    node.put(b"k", b"x")
    done = shell("raftkv watch k --from 1 | grep -m1 x")
    assert (outcome(done), done.stdout) == ((0, []), b"2 put k = x\n")
