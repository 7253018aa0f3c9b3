"""The released commits. Every test of upgrades and compatibility takes them from here."""

import os
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[1]


class Release(NamedTuple):
    commit: str
    version: str
    level: int  # the command level that its clusters reach

    def __str__(self) -> str:
        return self.commit


FIRST = Release("e7c7c86", "0.1.0", 0)
WITH_EXPORTS = Release("564bc76", "0.2.0", 2)
WITH_ENCRYPTION = Release("81d85ce0", "1.0.0", 4)
FIRST_LIVE = Release("22a98d74", "2.0.0", 4)

#: The releases whose stored data must open, oldest first. Add each new release here.
RELEASES = (
    FIRST,
    Release("5fe8548", "0.1.0", 0),  # adds etcd's API, TLS and archives of changes
    WITH_EXPORTS,
    Release("7ecb0a0", "0.3.0", 3),
    Release("6d1f07d", "0.4.0", 3),
    Release("1ecddc44", "0.5.0", 4),
    Release("2ca425d2", "0.6.0", 4),
    Release("80fd2cbc", "0.7.0", 4),
    WITH_ENCRYPTION,
    FIRST_LIVE,
)
#: The releases whose programs must keep working, and whose members form a cluster with ours.
LIVE_RELEASES = RELEASES[RELEASES.index(FIRST_LIVE) :]
LATEST = RELEASES[-1]
#: The newest release that the operator and the archiver refuse.
LAST_UNSUPPORTED = RELEASES[RELEASES.index(FIRST_LIVE) - 1]


def each_of(releases):
    """Repeat a test for ``releases``. The gate runs only the first and the last."""
    marks, ends = (pytest.mark.long, pytest.mark.older_release), (releases[0], releases[-1])
    cases = [pytest.param(each, marks=() if each in ends else marks) for each in releases]
    return pytest.mark.parametrize("release", cases, ids=str)


each_release = each_of(RELEASES)
each_release_with_etcd = each_of(RELEASES[1:])
each_live_release = each_of(LIVE_RELEASES)


def extract(release: Release, directory: Path, *paths: str) -> Path:
    """Extract ``paths`` of a release, by default all, into ``directory``, and return that.

    If the clone lacks the commit, the test is skipped, except in CI, where it fails.
    """
    command = ["git", "archive", release.commit, *paths]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if done.returncode:
        reason = f"release {release.commit} is not in this clone: run `git fetch --unshallow`"
        if os.environ.get("CI", "").lower() in ("true", "1"):
            pytest.fail(reason)
        pytest.skip(reason)
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "x"], input=done.stdout, cwd=directory, check=True)
    return directory
