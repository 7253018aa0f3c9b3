"""Short runs of `make chaos` with fixed network faults and a leader kill.

A fault that has no observable effect (`EFFECTS`) fails the test.
"""

from pathlib import Path

import pytest

from tests.process.chaos.run import (
    EFFECTS,
    HARMS,
    Harm,
    bridge,
    chaos,
    flipped_bits,
    isolate_leader,
    kill_one,
    one_after_the_other,
    one_way,
    paused,
    stands_still,
)
from tests.support.cluster import Cluster

pytestmark = pytest.mark.process

SLICES: tuple[tuple[Harm, ...], ...] = (
    (one_way, flipped_bits, kill_one),
    (isolate_leader, bridge),
)


@pytest.mark.long
@pytest.mark.timeout(240)
@pytest.mark.parametrize("harms", SLICES, ids=lambda each: "-".join(harm.__name__ for harm in each))
async def test_invariants_hold_under_network_faults(
    tmp_path: Path, harms: tuple[Harm, ...]
) -> None:
    print(await chaos(tmp_path, one_after_the_other(*harms), seed=11))  # noqa: T201 pytest shows it with a failure


def test_every_fault_has_an_observable_effect() -> None:
    assert set(HARMS) == set(EFFECTS)


async def test_a_forked_node_is_paused_and_resumed(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        assert not stands_still(node)
        async with paused(node):
            assert stands_still(node)
        await cluster.wait_ready()
        assert not stands_still(node)
