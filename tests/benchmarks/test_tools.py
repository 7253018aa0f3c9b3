"""Running external tools."""

import sys

import pytest

from benchmarks.tool import output_of


async def test_failing_or_hanging_tool_raises_and_is_killed() -> None:
    python = sys.executable
    assert await output_of((python, "-c", "print('fine')"), 30) == "fine\n"
    with pytest.raises(RuntimeError, match="failed with 3: bad"):
        await output_of((python, "-c", "import sys; print('bad'); sys.exit(3)"), 30)
    with pytest.raises(TimeoutError):
        await output_of((python, "-c", "import time; time.sleep(60)"), 0.1)
