"""One target under atheris. Import this first, because it instruments only what it imports.

python -m tests.fuzz.one NAME [corpus or input] [libFuzzer's options]
"""

import sys

import atheris

with atheris.instrument_imports(include=["raftkv", "aiohttp"]):
    from tests.fuzz.targets import TARGETS


def run(name: str, *options: str) -> None:
    """Fuzz a target, and exit the process with the fuzzer's code."""
    atheris.Setup([sys.argv[0], *options], TARGETS[name])
    atheris.Fuzz()


if __name__ == "__main__":
    run(*sys.argv[1:])
