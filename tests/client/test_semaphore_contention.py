"""A semaphore keeps its limit and its order under faults; see `semaphore_contention`."""

import os

import pytest

from tests.client.semaphore_contention import contend
from tests.client.semaphore_worker import LIMIT, MUTANTS
from tests.releases import each_live_release, extract

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]

FAULTS = ["kill", "freeze", "silence"]
SEED = int(os.environ.get("CONTENTION_SEED", "1"))


@pytest.mark.parametrize(
    "faults",
    [
        pytest.param([*FAULTS, "kill"], id="sample", marks=pytest.mark.long),
        pytest.param(FAULTS * 8, id="full", marks=pytest.mark.own_target),
    ],
)
def test_limit_holds_and_nobody_starves(raftkv_cluster, faults):
    history = contend(raftkv_cluster, SEED + len(faults), faults=faults)
    assert history.violations == {}
    assert history.peak == LIMIT
    assert history.counts["refused"]


@pytest.mark.long
@each_live_release
def test_clients_of_two_releases_share_the_limit(raftkv_cluster, tmp_path, release):
    released = extract(release, tmp_path / "release", "node/raftkv") / "node"
    history = contend(raftkv_cluster, SEED, faults=[*FAULTS, "kill"], released=released)
    assert history.violations == {}
    assert history.peak == LIMIT
    assert {process.endswith("-released") for process, _ in history.healed_holds} == {False, True}


@pytest.mark.own_target
@pytest.mark.parametrize("check", MUTANTS)
def test_mutant_is_caught(raftkv_cluster, check):
    history = contend(raftkv_cluster, SEED, faults=[], mutant=check)
    assert check in history.violations
