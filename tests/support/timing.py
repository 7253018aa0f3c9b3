"""Real time in tests. A slow machine must make `make test` and the gate slower, not fail them.

Both set `TIME_FACTOR=5` in the environment. Otherwise it is 1, as in the release check.

    async with asyncio.timeout(time_limit(5)):  # ends a test that hangs, after 5 s or 25 s
        ...
    if IS_TIMED:  # a claim about speed, which needs a quiet machine
        assert requests_per_second >= 200

`waiting.until`, the scenarios' waits and pytest's timeout apply the factor themselves.
"""

import os

TIME_FACTOR = int(os.environ.get("TIME_FACTOR") or 1)
IS_TIMED = TIME_FACTOR == 1


def time_limit(seconds):
    """Return how long to wait for what a quiet machine does well within ``seconds``."""
    return seconds * TIME_FACTOR
