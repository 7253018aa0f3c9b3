"""Run an external benchmark tool with a timeout."""

import asyncio
import os
from collections.abc import Mapping, Sequence
from pathlib import Path


async def output_of(
    command: Sequence[str],
    seconds_max: float,
    directory: Path | None = None,
    environment: Mapping[str, str] | None = None,
) -> str:
    """Return the tool's output; raise `RuntimeError` if it fails, or `TimeoutError`."""
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        cwd=directory,
        env={**os.environ, **(environment or {})},
    )
    try:
        async with asyncio.timeout(seconds_max):
            output, complaints = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    text = output.decode(errors="replace")
    if process.returncode != 0:
        # In one line, because a fault shows only the first.
        end = " ".join((text + complaints.decode(errors="replace")).split())[-300:]
        raise RuntimeError(f"{command[0]} failed with {process.returncode}: {end}")
    return text
