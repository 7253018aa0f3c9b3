"""Runs the archiver and restores as real commands."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from click.testing import CliRunner, Result

from raftkv.backup.source import open_source
from raftkv.cli.main import main
from raftkv.times import parse_time
from tests.support.waiting import until

NEW_NODE = ("--id", "r1", "--peer-url", "127.0.0.1:1", "--client-url", "http://127.0.0.1:2")

# On a loaded machine, an archiver with the normal bounds would rightly report gaps.
PATIENT = (
    sys.executable,
    "-c",
    "from raftkv.__main__ import main; from raftkv.backup import recorder, stream;"
    "recorder.LAG_MS = 60_000; stream._FINAL_WAIT_SECONDS = stream._PROBE_TIMEOUT_SECONDS = 30;"
    "main()",
)


@contextmanager
def archiver(
    url: str, archive: Path, *arguments: str, raftkv: tuple[str, ...] = PATIENT
) -> Iterator[subprocess.Popen[str]]:
    """Run `raftkv backup follow` until it is ready, and stop it with SIGTERM after the block."""
    command = [*raftkv, "backup", "follow", "--to", str(archive), "--endpoint", url, *arguments]
    process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
    assert process.stderr is not None
    try:
        output = ""
        while "following from revision" not in output:
            line = process.stderr.readline()
            assert line, f"it exited: {output}"
            output += line
        yield process
        if process.poll() is None:
            process.terminate()
            assert process.wait(60) == 0, process.stderr.read()
    finally:
        process.kill()
        process.wait()
        process.stderr.close()


def restore(archive: Path, data: Path, *arguments: str) -> Result:
    command = ["restore", str(archive), "--data", str(data), *NEW_NODE, *arguments]
    return CliRunner().invoke(main, command, catch_exceptions=False)


def source_revision(archive: Path, before: str | None = None) -> int:
    """Return the revision that a restore reaches."""
    source = open_source(str(archive), None if before is None else parse_time(before))
    with source.content:
        list(source.segments)
    assert source.revision is not None
    return source.revision


async def wait_archived(archive: Path, revision: int) -> None:
    async def is_archived() -> bool:
        return source_revision(archive) >= revision

    await until(is_archived, 60, what=f"revision {revision} is archived")
