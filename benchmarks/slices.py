"""Compares two running clusters in short alternating slices.

A machine's speed drifts from one minute to the next by as much as the systems differ. In a block of
four slices, in the order A B B A, both see the same speed, and a steady drift cancels out.
"""

import asyncio
from collections.abc import Sequence
from statistics import fmean
from time import monotonic
from typing import Final, NamedTuple

from benchmarks.programs import Load, Reported
from benchmarks.systems import cpu_seconds
from tests.support.cluster import NodeProcess

SLICE_SECONDS: Final = 0.25
# Longer than etcd's interval between commits, so that no deferred work can hide in it.
_PAUSE_SECONDS: Final = 0.11
_BUSY_CORES: Final = 0.3
_PAUSES_MAX: Final = 300


class Side(NamedTuple):
    """A cluster and the program that loads it."""

    name: str
    nodes: Sequence[NodeProcess]  # the leader first
    program: Load


class Outcome(NamedTuple):
    """What all slices of one side have measured."""

    mean: Reported
    leader_cpu_seconds: float


async def alternate(
    sides: Sequence[Side],
    workloads: Sequence[str],
    *,
    seconds: float = 0.0,
    blocks: int = 1,
    slice_seconds: float = SLICE_SECONDS,
) -> list[Outcome]:
    """Run each side's workload for at least ``blocks`` and ``seconds``."""
    slices: list[list[Reported]] = [[] for _ in sides]
    used = [0.0] * len(sides)
    forward = range(len(sides))
    await asyncio.gather(*(until_idle(side.nodes) for side in sides))
    ends_at = monotonic() + seconds
    while len(slices[0]) < 2 * blocks or monotonic() < ends_at:
        for number in (*forward, *reversed(forward)):
            side = sides[number]
            before = cpu_seconds(side.nodes[0])
            slices[number].append(await side.program.run(workloads[number], slice_seconds))
            await until_idle(side.nodes)
            used[number] += cpu_seconds(side.nodes[0]) - before
    return list(map(Outcome, map(_mean, slices), used, strict=True))


async def until_idle(nodes: Sequence[NodeProcess]) -> None:
    """Wait until a cluster has finished its background work, which would slow the other one."""
    for _ in range(_PAUSES_MAX):
        before = sum(map(cpu_seconds, nodes))
        await asyncio.sleep(_PAUSE_SECONDS)
        if sum(map(cpu_seconds, nodes)) - before < _BUSY_CORES * _PAUSE_SECONDS:
            return
    raise RuntimeError("a cluster stays busy without any load")


def _mean(slices: Sequence[Reported]) -> Reported:
    name, unit = slices[0].name, slices[0].unit
    requests = sum(each.requests for each in slices)
    if unit == "/s":  # a stall makes a slice longer, so it must weigh more
        seconds = sum(each.requests / each.value for each in slices)
        return Reported(name, unit, requests / seconds, requests)
    return Reported(name, unit, fmean(each.value for each in slices), requests)
