"""Runs the shell examples in the documentation and compares their output.

Each page runs top to bottom in one shell against `raftkv local`, with free ports substituted.
`REWRITE_EXAMPLES=1` writes the actual output into the page; review the diff afterwards.
"""

import base64
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import aiohttp
import pytest

from tests.examples.support import DOCS, README
from tests.support.cluster import COMMAND
from tests.support.ports import free_ports
from tests.support.timing import time_limit
from tests.support.waiting import until

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(
        shutil.which("bash") is None or shutil.which("curl") is None,
        reason="bash or curl is not installed",
    ),
]

#: The page, and the fewest examples that it has.
PAGES: Final = (
    pytest.param("http-api.md", 40, id="http-api.md"),
    pytest.param("tutorial.md", 12, id="tutorial.md", marks=pytest.mark.long),
)

#: Fields whose values differ from run to run. Whatever else changes is a change of the API.
VOLATILE_FIELDS: Final = frozenset(
    {
        *("uptime_seconds", "seconds_since_leader", "last_contact_seconds", "rtt_seconds"),
        *("remaining", "log_time_ms", "snapshot_age_seconds", "snapshot_duration_seconds"),
        # The number of log entries depends on clock ticks and elections.
        *("term", "commit_index", "applied_index", "last_log_index", "durable_index"),
        *("match_index", "lag_entries", "config_index", "state_hash_index", "index"),
        *("db_bytes", "size_bytes", "next_cursor"),
        # Peer state depends on timing, and elections are random.
        *("report", "role_changes", "unanswered_seconds"),
    }
)
#: Likewise in any text: what is drawn at random or hashed, and the place in a log in a file's name.
#: The ids of leases are revisions, with leading zeros.
VOLATILE_TEXTS: Final = (
    (re.compile(r"\b(?!0{8})([0-9a-f]{64}|[0-9a-f]{32}|[0-9a-f]{16})\b"), "<random>"),
    (re.compile(r"\b\d{20}-\d+\.snapshot\b"), "<snapshot>"),
    (re.compile(r"(?<=^X-RaftKV-Age-Seconds: )[\d.]+", re.MULTILINE), "<seconds>"),
)
#: Tables of a terminal: who leads after an election, and the numbers, are those of the run.
VOLATILE_CELLS: Final = (
    (re.compile(r"^((?:\S+:\d+ +)?n\d .*?)\b(leader|follower)\b"), r"\1<role>"),
    (re.compile(r"(?<=<role>)( +\d+ +)n\d\b"), r"\1<leader>"),
    (re.compile(r"(?<![\w/:])\d+(\.\d+)?(?= |$|\W(?!\d))"), "<number>"),
    (re.compile(r" +"), " "),
)
#: In the order of ids, which is another one in each run.
LISTS_OF_MEMBERS: Final = ("members",)

_PAGE_PORT: Final = 7400
_OFFSETS: Final = (0, 1, 10, 11, 20, 21, 30, 31, 40, 41, 43)
_COLUMNS: Final = 90
_SECONDS_MAX: Final = time_limit(60)
_END: Final = "----- end of example -----"


@dataclass
class Example:
    """A command from the page, with its expected output."""

    line: int  # index of the first output line in the page
    command: str
    output: list[str]


def examples_of(text: str) -> Iterator[Example]:
    """Parse the indented blocks, where each ``$`` line starts an example."""
    lines = [*text.splitlines(), ""]
    at = 0
    while at < len(lines):
        at += 1
        if not lines[at - 1].startswith("    $ "):
            continue
        command = lines[at - 1][6:]
        while is_open(command):
            command += "\n" + lines[at][4:]
            at += 1
        end = at
        while end < len(lines) and (not lines[end] or lines[end].startswith("    ")):
            if lines[end].startswith("    $ "):
                break
            end += 1
        output = [line[4:] for line in lines[at:end]]
        while output and not output[-1]:
            output.pop()
        yield Example(at, command, output)


def is_open(command: str) -> bool:
    """Return whether an open quote or a trailing backslash continues on the next line."""
    try:
        shlex.split(command, comments=True)
    except ValueError:
        return True
    return command.endswith("\\")


def shown(printed: list[str], page: list[str]) -> list[str]:
    """Remove `Date`, and any other header that the page omits, from ``printed``."""
    in_headers = bool(printed) and printed[0].startswith("HTTP/")
    kept = {line.partition(":")[0] for line in page} if "..." in page else None
    result: list[str] = []
    for line in printed:
        in_headers = in_headers and line != ""
        if in_headers and line.startswith("Date:"):
            continue
        if in_headers and kept is not None and not is_kept(line, kept):
            if result[-1:] != ["..."]:
                result.append("...")
            continue
        result += wrapped(line) if line.startswith("{") else [line]
    return result


def is_kept(line: str, names: set[str]) -> bool:
    return line.startswith("HTTP/") or line.partition(":")[0] in names


def wrapped(line: str) -> list[str]:
    """Wrap a long line of JSON between fields."""
    lines = [""]
    for chunk in re.split(r'(?<=,)(?=["{])', line):
        if lines[-1].strip() and len(lines[-1] + chunk) > _COLUMNS:
            lines.append(" ")
        lines[-1] += chunk
    return lines


def masked(lines: list[str], command: str) -> list[str]:
    """Normalize output by unwrapping JSON and masking values that vary between runs."""
    if "-o table" in command:
        return [steady_row(line) for line in lines]
    joined = re.sub(r"(?m)(?<=,)\n (?=[\"{])", "", "\n".join(lines))
    result = []
    for line in joined.split("\n"):
        text = json.dumps(steady(json.loads(line))) if line.startswith("{") else line
        for pattern, name in VOLATILE_TEXTS:
            text = pattern.sub(name, text)
        result.append(text)
    return result


def steady_row(line: str) -> str:
    for pattern, name in VOLATILE_CELLS:
        line = pattern.sub(name, line)
    return line


def steady(value: Any) -> Any:
    if isinstance(value, list):
        return [steady(each) for each in value]
    if not isinstance(value, dict):
        return value
    for name in LISTS_OF_MEMBERS:
        if name in value:
            value[name].sort(key=lambda member: member["name"])
    return {
        name: "<volatile>" if name in VOLATILE_FIELDS else steady(each)
        for name, each in value.items()
    }


class Shell:
    """Runs a page's commands in a temporary directory, with free ports substituted."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port = free_ports(_OFFSETS)
        #: The processes of the nodes, by what the page calls them.
        self.processes: dict[str, str] = {}
        # curl shows a progress meter in a pipe, but not on a terminal.
        (directory / ".curlrc").write_text("no-progress-meter\n")
        (directory / "bin").mkdir()
        command = directory / "bin" / "raftkv"
        command.write_text(f'#!/bin/sh\nexec {shlex.join(COMMAND)} "$@"\n')
        command.chmod(0o755)

    def run(self, examples: list[Example]) -> list[list[str]]:
        """Run the examples, return each one's output lines, and kill any leftover processes."""
        script = "trap 'kill -9 $(jobs -p) 2> /dev/null' EXIT\n"
        for example in examples:
            script += f"{self._runnable(example)}\nprintf '\\n%s\\n' '{_END}'\n"
        output = self.directory / "output"
        with output.open("wb") as file:
            shell = subprocess.Popen(
                ["bash", "-c", script],
                cwd=self.directory,
                env={
                    **os.environ,
                    "CURL_HOME": str(self.directory),
                    "RAFTKV_ENDPOINTS": ",".join(
                        f"http://127.0.0.1:{self.port + offset}" for offset in (0, 10, 20)
                    ),
                    "PATH": f"{self.directory}/bin:{os.environ['PATH']}",
                },
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        try:
            shell.wait(_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            os.killpg(shell.pid, signal.SIGKILL)
            shell.wait()
            pytest.fail(f"not within {_SECONDS_MAX} s; so far:\n{output.read_text()}")
        text = re.sub(r"127\.0\.0\.1:(\d{5})\b", self._ports_of_the_page, output.read_text())
        *printed, rest = text.replace("\r\n", "\n").split(f"\n{_END}\n")
        assert (len(printed), rest) == (len(examples), ""), text
        return [each.rstrip("\n").split("\n") if each.strip() else [] for each in printed]

    def _runnable(self, example: Example) -> str:
        command = re.sub(
            r"(127\.0\.0\.1|localhost):(74\d\d)\b",
            lambda found: f"{found[1]}:{int(found[2]) - _PAGE_PORT + self.port}",
            example.command,
        )
        command = re.sub(r"\d{4,}", lambda pid: self.processes.get(pid[0], pid[0]), command)
        if command.startswith("curl -N"):
            # Streams never end, so interrupt once the expected number of lines has arrived.
            lines = len(example.output) + 1  # `Date`
            return f"exec 3< <(exec {command}\n)\nhead -n {lines} <&3; kill $!; exec 3<&-"
        return command

    def _ports_of_the_page(self, found: re.Match[str]) -> str:
        offset = int(found[1]) - self.port
        if offset not in _OFFSETS:
            return found[0]
        # The page's ports are one digit shorter, so keep table columns aligned.
        is_cell = found.string[found.end() : found.end() + 1] == " "
        return f"127.0.0.1:{_PAGE_PORT + offset}{' ' * is_cell}"


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    """Provide a shell with `raftkv local` running."""
    made = Shell(tmp_path)
    with (tmp_path / "local.log").open("wb") as log:
        local = subprocess.Popen(
            # Long enough for a slow machine to elect a leader and be inspected before n1 restarts.
            [*COMMAND, "local", "--port", str(made.port), "--restart-after", "4"],
            stdout=log,
            stderr=log,
        )
    yield made
    local.send_signal(signal.SIGINT)
    try:
        local.wait(time_limit(15))
    finally:
        local.kill()
        sys.stdout.write((tmp_path / "local.log").read_text())  # shown with a failure


async def until_n1_leads(first_port: int) -> None:
    """Make the first node the leader, which a slow machine does not guarantee."""
    urls = [f"http://127.0.0.1:{first_port + offset}" for offset in (0, 10, 20)]
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(5)) as session:

        async def poll() -> bool | None:
            try:
                for url in urls:
                    async with session.get(f"{url}/readyz") as ready:
                        if ready.status != 200:
                            return None
                async with session.get(f"{urls[0]}/v1/status") as response:
                    status = await response.json()
                if status["role"] != "leader":
                    expected = {"target": status["member_id"]}
                    async with session.post(f"{urls[0]}/v1/cluster/leader", json=expected):
                        return None
            except aiohttp.ClientError, OSError, TimeoutError:
                return None
            return True

        await until(poll, 30, what="all are ready, and n1 leads")


async def wait_for_pids(log: Path) -> dict[str, str]:
    """Return the node PIDs once `raftkv local` has printed its table."""

    async def poll() -> dict[str, str] | None:
        return node_pids(log)

    return await until(poll, 30, what="raftkv local prints its table")


@pytest.mark.long
@pytest.mark.parametrize(("name", "examples_min"), PAGES)
async def test_page_examples_print_the_documented_output(
    shell: Shell, name: str, examples_min: int
) -> None:
    await until_n1_leads(shell.port)
    path = DOCS / name
    page = path.read_text()
    own = await wait_for_pids(shell.directory / "local.log")
    shell.processes = {pid: own[node] for node, pid in processes_in(page).items()}
    examples = list(examples_of(page))
    assert len(examples) >= examples_min
    pairs = [
        (example, shown(printed, example.output))
        for example, printed in zip(examples, shell.run(examples), strict=True)
    ]
    if os.environ.get("REWRITE_EXAMPLES"):
        path.write_text(rewritten(page, pairs))
    wrong = [
        f"$ {example.command}\n" + "\n".join(output)
        for example, output in pairs
        if masked(example.output, example.command) != masked(output, example.command)
    ]
    assert not wrong, "other than the page says:\n\n" + "\n\n".join(wrong)


def test_election_winner_does_not_affect_normalized_tables() -> None:
    page = [
        "127.0.0.1:7400 -    no reply ",
        "127.0.0.1:7410 n2   running   follower 3    n3     5      5 ",
        "127.0.0.1:7420 n3   running   leader   3    n3     5      5 ",
    ]
    other = [
        "127.0.0.1:7400 -    no reply ",
        "127.0.0.1:7410 n2   running   leader   4    n2     6      6 ",
        "127.0.0.1:7420 n3   running   follower 4    n2     6      6 ",
    ]
    lost = [other[0], other[1].replace("running", "stopped"), other[2]]
    command = "raftkv status -o table"
    assert masked(page, command) == masked(other, command) != masked(lost, command)


def node_pids(log: Path) -> dict[str, str]:
    return processes_in(log.read_text())


def processes_in(text: str) -> dict[str, str]:
    """Parse the node PIDs from the table that `raftkv local` prints."""
    return dict(re.findall(r"^ *(n\d) .*127\.0\.0\.1:\d+ +(\d+) *$", text, re.MULTILINE))


async def test_the_curl_lines_of_the_readme_work(shell: Shell) -> None:
    await until_n1_leads(shell.port)
    lines = re.findall(r"^    (curl .*)$", README.read_text(), re.MULTILINE)
    assert len(lines) >= 4
    printed = shell.run([Example(0, line, []) for line in lines])
    for line, output in zip(lines, printed, strict=True):
        if "-X PUT" in line:
            assert json.loads(output[0])["key"] == "greeting", line
        else:
            assert output == ["hello"], line


@pytest.mark.long
async def test_the_python_example_of_the_readme_works(shell: Shell) -> None:
    await until_n1_leads(shell.port)
    (code,) = re.findall(r"^```python\n(.*?)^```", README.read_text(), re.MULTILINE | re.DOTALL)
    command = f"{sys.executable} -c '{code}'"
    assert shell.run([Example(0, command, [])]) == [["b'hello'"]]


def rewritten(page: str, pairs: list[tuple[Example, list[str]]]) -> str:
    """Return the page with its outputs replaced."""
    lines = page.splitlines()
    for example, output in reversed(pairs):
        indented = [f"    {line}" if line else "" for line in output]
        lines[example.line : example.line + len(example.output)] = indented
    return "\n".join(lines) + "\n"


#: Bytes that a shell, a URL or a line would change.
AWKWARD: Final = {
    b"plain": b"text",
    b"a/b c?d%": b"two\nlines\n",
    b"quote'\"$": b"",
    "\u00fcml\u00e4ut".encode(): b"\x00\xff\n",
}


@pytest.mark.long
async def test_migration_commands_preserve_every_byte(shell: Shell) -> None:
    await until_n1_leads(shell.port)
    page = (DOCS / "comparison.md").read_text()
    blocks = [
        textwrap.dedent(block).lstrip("\n")
        for block in re.findall(r"(?:^    .*\n|^\n)+", page, re.MULTILINE)
    ]
    export = next(block for block in blocks if block.startswith("consul"))
    (shell.directory / "answer").write_text(json.dumps(consul_export(AWKWARD)))
    stand_in = shell.directory / "bin" / "consul"
    stand_in.write_text("#!/bin/sh\ncat answer\n")
    stand_in.chmod(0o755)
    shell.run([Example(0, export, [])])
    async with aiohttp.ClientSession(f"http://127.0.0.1:{shell.port}") as session:
        for key, value in AWKWARD.items():
            path = "/v1/k/" + base64.urlsafe_b64encode(key).decode().rstrip("=")
            async with session.get(path) as response:
                assert (response.status, await response.read()) == (200, value), key
            async with session.delete(path) as response:
                assert response.status == 200


def consul_export(rows: dict[bytes, bytes]) -> Any:
    """As `consul kv export` prints it."""
    return [{"key": key.decode(), "flags": 0, "value": in_base64(rows[key])} for key in rows]


def in_base64(raw: bytes) -> str:
    return base64.b64encode(raw).decode()
