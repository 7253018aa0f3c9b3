"""`raftkv demo`: scripts, the interactive prompt, the tour and the tutorial."""

import os
import pty
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from multiprocessing.connection import wait
from pathlib import Path
from time import monotonic

import pytest
from click.testing import CliRunner, Result

from raftkv.cli.main import main
from raftkv.cli.start import demo
from raftkv.demo import COMMANDS, Interpreter
from raftkv.demo.tour import TOUR, TourStep

pytestmark = pytest.mark.long

COMMAND = (sys.executable, "-m", "raftkv", "demo")
DOCS = Path(__file__).parents[2] / "docs"
TRACES = Path(__file__).parents[1] / "raft" / "testdata"


def piped(script: bytes) -> subprocess.CompletedProcess[str]:
    """Run the demo in a subprocess with real pipes."""
    done = subprocess.run(COMMAND, input=script, capture_output=True, timeout=60, check=False)
    return subprocess.CompletedProcess(
        done.args, done.returncode, done.stdout.decode(), done.stderr.decode()
    )


def run_script(script: str) -> Result:
    """Run the demo in this process."""
    return CliRunner().invoke(main, ["demo"], input=script, catch_exceptions=False)


# ---- from a pipe ---------------------------------------------------------------------------


def test_script_is_run_and_echoed() -> None:
    done = piped(b"# elect node 1\n\ncampaign 1\nquiet settle\npropose 1 a b\nstatus 1\n")
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines() == [
        "> campaign 1",
        "ok",
        "> quiet settle",
        "ok",
        "> propose 1 a b",
        "n1 appends 3@2 a b",
        "> status 1",
        "n1 leader term=2 vote=n1 leader=n1 commit=2 durable=2 last=3@2",
    ]


def test_quit_ends_a_script() -> None:
    done = run_script("quit\nno such command\n")
    assert (done.exit_code, done.stdout, done.stderr) == (0, "> quit\n", "")


def test_golden_traces_can_be_run() -> None:
    text = (TRACES / "snapshot_to_a_lagging_follower.txt").read_text()
    blocks = [block.split("\n----\n") for block in text.strip().split("\n\n")[1:]]
    done = run_script("reset none\n" + "\n".join(block[0] for block in blocks))
    assert (done.exit_code, done.stderr) == (0, "")
    printed = [line for line in done.stdout.splitlines() if not line.startswith("> ")]
    expected = [line for block in blocks for line in block[1].splitlines()]
    assert [line for line in printed if line != "ok"] == expected


@pytest.mark.parametrize(
    ("line", "exit_code", "message"),
    [
        ("electoin 1", 2, "there is no command 'electoin'"),
        ("timeout", 2, "timeout: missing a required argument: 'node'; usage: timeout N"),
        ("help stauts", 2, "there is no command 'stauts'; did you mean status?"),
        ("tour 9", 2, "tour: '9' is not a number from 1 to 6; usage: tour [STEP]"),
        ("tour 1 2", 2, "tour: too many arguments; usage: tour [STEP]"),
        ("reset 1,1", 2, "names a node twice"),
        ("propose 1 " + "x" * 5000, 2, "it has more than 4096 characters"),
        ("timeout 9", 1, "there is no node n9; choose from: n1, n2, n3"),
        ("deliver", 1, "no such message is in flight"),
    ],
)
def test_invalid_line_stops_a_script(line: str, exit_code: int, message: str) -> None:
    done = run_script(f"status 1\n{line}\nstatus 2\n")
    assert done.exit_code == exit_code
    assert done.stderr.startswith("Error: line ")
    assert done.stderr.count("\n") == 1
    assert message in done.stderr
    assert "> status 2" not in done.stdout


def test_broken_invariant_stops_a_script(monkeypatch) -> None:
    def campaign(_):
        raise AssertionError("two leaders in one term")

    monkeypatch.setattr("raftkv.raft.RawNode.campaign", campaign)
    done = run_script("campaign 1\nstatus 2\n")
    assert done.exit_code == 1
    assert "Raft's invariants are broken: two leaders in one term." in done.stderr
    assert "> status 2" not in done.stdout


def test_process_exits_with_the_code_of_the_invalid_line() -> None:
    done = piped(b"status 1\ntimeout 9\nstatus 2\n")
    assert done.returncode == 1
    assert done.stderr == "Error: line 2: there is no node n9; choose from: n1, n2, n3\n"
    assert "> status 2" not in done.stdout


def test_binary_input_is_escaped() -> None:
    done = piped(b"campaign 1\nquiet settle\npropose 1 \xff\x00\x1b[31m \xc3\xa9\nsettle\n")
    assert (done.returncode, done.stderr) == (0, "")
    assert "\x1b" not in done.stdout
    assert "\x00" not in done.stdout
    assert "n3 applies 3@2 " in done.stdout


def test_help_of_every_command_starts_with_its_usage() -> None:
    everything = run_script("help\n").stdout
    names = [*COMMANDS, "quiet", "reset", "tour", "help", "quit"]
    done = run_script("".join(f"help {name}\n" for name in names))
    assert done.exit_code == 0
    for name in names:
        assert re.search(rf"^  {name}\b", everything, re.MULTILINE), name
        assert f"> help {name}\nusage: {name}" in done.stdout


# ---- the tour ------------------------------------------------------------------------------


@pytest.mark.parametrize("step", TOUR, ids=lambda step: step.title)
def test_tour_output_matches_its_description(step: TourStep) -> None:
    interpreter = Interpreter()
    for move in step.moves:
        for command in move.commands:
            interpreter.run(command)
        lines = interpreter.take_lines()
        assert set(move.expected) <= set(lines), move.why
    assert interpreter.to_do() == ""


def test_the_tour_runs_to_its_end_and_leaves_the_cluster_alone() -> None:
    done = run_script("campaign 1\nquiet settle\ntour\nstatus\n")
    assert (done.exit_code, done.stderr) == (0, "")
    for number, step in enumerate(TOUR, 1):
        assert f"Step {number} of {len(TOUR)}: {step.title}\n({step.source})\n" in done.stdout
        for move in step.moves:
            for line in move.expected:
                assert f"\n{line}\n" in done.stdout
    assert done.stdout.endswith(
        "> status\n"
        "n1 leader term=2 vote=n1 leader=n1 commit=2 durable=2 last=2@2\n"
        "n2 follower term=2 vote=n1 leader=n1 commit=2 durable=2 last=2@2\n"
        "n3 follower term=2 vote=n1 leader=n1 commit=2 durable=2 last=2@2\n"
    )


# ---- from a terminal -----------------------------------------------------------------------


class Terminal:
    """The demo running on a pseudo-terminal."""

    def __init__(self) -> None:
        self.master, slave = pty.openpty()
        environment = {**os.environ, "TERM": "xterm-256color", "COLUMNS": "100"}
        environment.pop("NO_COLOR", None)
        self.process = subprocess.Popen(
            COMMAND,
            stdin=slave,
            stdout=slave,
            stderr=slave,
            env=environment,
            # Background shell jobs inherit SIGINT as ignored.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509
        )
        os.close(slave)
        self.text = ""

    def type(self, text: str) -> None:
        os.write(self.master, text.encode())

    def wait_for(self, expected: str, seconds: float = 60) -> str:
        """Consume and return the output up to ``expected``."""
        deadline = monotonic() + seconds
        while expected not in self.text:
            left = deadline - monotonic()
            assert left > 0, f"{expected!r} did not come: {self.text!r}"
            if wait([self.master], left):
                self.text += os.read(self.master, 65536).decode()
        before, _, self.text = self.text.partition(expected)
        return before

    def end(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait(60)
        os.close(self.master)


@pytest.fixture
def terminal() -> Iterator[Terminal]:
    made = Terminal()
    yield made
    made.end()


def test_prompt_shows_an_introduction_and_survives_errors(terminal: Terminal) -> None:
    assert "Raft in one process" in terminal.wait_for("raft > ")
    terminal.type("stauts\n")
    terminal.wait_for("did you mean status?")
    terminal.type("timeout 1\n")
    terminal.wait_for("raft (to do: n1) > ")
    terminal.type("settle\n")
    before = terminal.wait_for("raft > ")
    assert "\x1b[1;32mn1 leader in term 2" in before
    terminal.process.send_signal(signal.SIGINT)
    terminal.type("\n")  # wake readline if the signal arrived just before it blocked
    terminal.wait_for("Ctrl-D to exit.")
    terminal.wait_for("raft > ")
    terminal.type("quit\n")
    assert terminal.process.wait(60) == 0


def test_enter_continues_the_tour_and_q_leaves_it(terminal: Terminal) -> None:
    terminal.wait_for("raft > ")
    terminal.type("tour 6\n")
    terminal.wait_for("n1 has a snapshot of 4@2")
    terminal.wait_for("q to leave the tour ")
    terminal.type("\n")
    terminal.wait_for("InstallSnapshot last=4@2")
    terminal.wait_for("q to leave the tour ")
    terminal.type("q\n")
    terminal.wait_for("Your own cluster is as you left it.")
    terminal.wait_for("raft > ")
    terminal.type("\x04")
    assert terminal.process.wait(60) == 0


def test_words_are_completed() -> None:
    def completed(text: str) -> list[str]:
        found: list[str] = []
        while word := demo._complete(text, len(found)):
            found.append(word)
        return found

    assert completed("sn") == ["snapshot ", "snapshot_failed "]
    assert completed("q") == ["quiet ", "quit "]
    assert completed("") == [f"{word} " for word in sorted(completed_words())]
    assert completed("x") == []


def completed_words() -> set[str]:
    return {*COMMANDS, "quiet", "reset", "tour", "help", "quit"}


# ---- the page ------------------------------------------------------------------------------


def test_tutorial_transcript_is_current() -> None:
    page = (DOCS / "tutorial.md").read_text()
    blocks = re.findall(r"^```text\n(> .*?)^```$", page, re.MULTILINE | re.DOTALL)
    transcript = "".join(blocks)
    commands = re.findall(r"^> (.*)$", transcript, re.MULTILINE)
    assert len(commands) > 10
    done = run_script("\n".join(commands) + "\n")
    assert (done.exit_code, done.stderr) == (0, "")
    assert done.stdout == transcript
