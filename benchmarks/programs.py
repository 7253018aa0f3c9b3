"""The programs that send the load: `application_client`, and the two `*_program.py`.

They keep running, with their connections open, and run a workload for each line of their input.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final, Protocol

import msgspec

from benchmarks.samples import Metric
from benchmarks.tool import output_of

_SOURCE: Final = Path(__file__).with_name("application_client")
_BUILD_SECONDS_MAX: Final = 600.0
_PIPE: Final = asyncio.subprocess.PIPE


class Reported(msgspec.Struct, frozen=True):
    """One line of a program's output."""

    name: str
    unit: str  # "ms" or "/s"
    value: float
    requests: int = 0

    def metric(self, part: str, suffix: str = "") -> Metric:
        return Metric(
            part, self.name + suffix, self.unit, "higher" if self.unit == "/s" else "lower"
        )


class Load(Protocol):
    async def run(self, workload: str, seconds: float = 0.0) -> Reported:
        """Repeat ``workload`` for ``seconds``, but run it at least once."""
        ...


class Program:
    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self.pid = process.pid

    async def run(self, workload: str, seconds: float = 0.0) -> Reported:
        """Raise RuntimeError after a failed request or an election."""
        assert self._process.stdin is not None
        self._process.stdin.write(f"{workload} {seconds}\n".encode())
        return msgspec.json.decode(await self.next_line(), type=Reported)

    async def next_line(self) -> bytes:
        assert self._process.stdout is not None
        if line := await self._process.stdout.readline():
            return line
        _, errors = await self._process.communicate()
        raise RuntimeError("; ".join(errors.decode().splitlines()[-4:]))


async def build_client(directory: Path) -> Path:
    client = directory / _SOURCE.name
    command = ["go", "build", "-buildvcs=false", "-o", str(client)]
    await output_of(command, _BUILD_SECONDS_MAX, _SOURCE)
    return client


@asynccontextmanager
async def running(command: Sequence[object]) -> AsyncIterator[Program]:
    """Run a program until the end of the block."""
    process = await asyncio.create_subprocess_exec(
        *map(str, command), stdin=_PIPE, stdout=_PIPE, stderr=_PIPE
    )
    try:
        yield Program(process)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
