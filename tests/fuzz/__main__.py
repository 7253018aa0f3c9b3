"""Fuzz each target in turn with atheris (`make fuzz`).

    python -m tests.fuzz --seconds 60
    python -m tests.fuzz --only wal_recovery --seconds 600

Corpora start from `tests.fuzz.seeds` and are kept in build/fuzz for the next run. A failing input
is saved there as `NAME/crash-*`, and `python -m tests.fuzz.one NAME FILE` reproduces it. This needs
the packages in requirements/fuzz.lock.
"""

import argparse
import os
import sys
from pathlib import Path

from tests.fuzz.one import run
from tests.fuzz.seeds import seeds_of
from tests.fuzz.targets import TARGETS

_PLACE = Path("build/fuzz")
_INPUT_BYTES_MAX = {"snapshot_header": 70_000}


def fuzz(name: str, seconds: int, seed: int) -> bool:
    """Fuzz one target, and return whether it passed."""
    corpus = _PLACE / name
    corpus.mkdir(parents=True, exist_ok=True)
    for number, data in enumerate(seeds_of(name)):
        (corpus / f"seed-{number}").write_bytes(data)
    print(f"--- {name}", flush=True)  # noqa: T201 the report
    options = (
        *(f"-max_total_time={seconds}", f"-artifact_prefix={corpus}/", f"-seed={seed}"),
        *(f"-max_len={_INPUT_BYTES_MAX.get(name, 4096)}", "-rss_limit_mb=2048"),
        *("-timeout=20", "-verbosity=0", "-print_final_stats=1"),
    )
    # The fuzzer ends its process. Forking saves instrumenting the code again, which takes seconds.
    # `multiprocessing` would skip the exit handler that saves a failing input.
    if (child := os.fork()) == 0:
        run(name, str(corpus), *options)
        sys.exit(0)
    return os.waitpid(child, 0)[1] == 0


def main() -> int:
    """Return the exit code, which is 1 if any target failed."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--seconds", type=int, default=60, help="for all targets together")
    parser.add_argument("--only", choices=sorted(TARGETS), action="append")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    names = arguments.only or list(TARGETS)
    each = max(1, arguments.seconds // len(names))
    broken = [name for name in names if not fuzz(name, each, arguments.seed)]
    print(f"broken: {', '.join(broken) or 'none'}")  # noqa: T201 the report
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
