"""Short runs of `make chaos` with fixed network faults and a leader kill.

A fault that has no observable effect (`EFFECTS`) fails the test.
"""

from pathlib import Path

import pytest

from tests.process.chaos import (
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
)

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
