"""A run in which the members have different volumes, and other programs fill a minority's.

Clients overwrite and delete keys that take a third of the quota at most: at first slowly, so that
all history fits, and then many times the quota. These rules hold:

- minority: the others keep accepting writes. A member without space hands over leadership, says
  why, never fills its volume, and catches up by itself when it has space again.
- freeing space: no write is refused for long, because a compaction, a snapshot or a rewrite can
  free space for it.
- history: it ends early only when the store is near its quota, and that is counted.
"""

import tempfile
from collections import Counter
from functools import partial
from pathlib import Path
from random import Random

from raftkv.kv import commands as c
from raftkv.node.messages import Failure
from raftkv.node.status import status_of
from tests.simulation.cluster import Climate, Machine
from tests.simulation.load import Client, Load, is_ready, problem_codes, require, store_of
from tests.simulation.network import Weather
from tests.simulation.volumes import LEFT_BYTES, Volumes

MIB = 1 << 20
QUOTA_BYTES = 2 * MIB
VOLUME_BYTES = (20 * MIB, 24 * MIB, 32 * MIB, 48 * MIB)  # each one is large enough for the quota
BATCH_BYTES = 60_000
FILLED_SECONDS = (9.0, 14.0)

# The bounds.
PAUSE_SECONDS = 5.0
NOTICE_SECONDS = 8.0
CATCH_UP_SECONDS = 10.0


def check_space(seed: int, *, lmdb: bool | None = None) -> Counter[str]:
    """Run one seed, and return what happened how often. Raise `InvariantError` on a violation.

    Only the files of ``lmdb`` have free and half-empty pages.
    """
    random = Random(f"space {seed}")
    drawn = random.random() < 0.5
    with tempfile.TemporaryDirectory(prefix="raftkv-simulation-") as directory:
        uses_lmdb = drawn if lmdb is None else lmdb
        return _Run(random, seed, Path(directory) if uses_lmdb else None).run()


class _Run(Load):
    def __init__(self, random: Random, seed: int, lmdb_directory: Path | None) -> None:
        climate = Climate(
            Weather(), log_bytes_max=1 << 18, quota_bytes=QUOTA_BYTES, has_streams=True
        )
        size = random.choice((3, 3, 3, 5))
        super().__init__(random, seed, climate, size=size, lmdb_directory=lmdb_directory)
        self.volumes = Volumes(self.cluster, {m: random.choice(VOLUME_BYTES) for m in self.voters})
        self.value_bytes = random.choice((2100, 4100, 30_000))
        self.filled: list[Machine] = []  # including those that have not caught up yet
        self.is_busy = False
        self.peak_bytes = 0  # the largest logical size so far
        self.invariants.oracle.on_command = self._committed

    def run(self) -> Counter[str]:
        self.start(self._writer())
        self.start(self._story(), is_check=True)
        self.run_checks()
        require(self.reached["early compaction"] > 0, "freeing space: no history was compacted")
        counts = (status_of(m.process.node, self.world.now).early_compactions for m in self.voters)
        require(any(counts), "history: no early compaction was counted")
        return self.reached

    def _story(self) -> Client:
        for self.is_busy in (False, True, True):
            yield self.random.uniform(0.5, 4.0)
            yield from self._fill_a_minority()

    def _fill_a_minority(self) -> Client:
        random, leader = self.random, self.leader()
        self.filled = random.sample(self.voters, random.randint(1, len(self.voters) // 2))
        if leader is not None and leader not in self.filled and random.random() < 0.3:
            self.filled[0] = leader
        # With more left than the least, a member may or may not have enough.
        left_bytes = random.choice((LEFT_BYTES, random.randint(LEFT_BYTES, 6 * MIB)))
        self.world.trace(f"{[m.name for m in self.filled]} have {left_bytes} bytes left")
        for machine in self.filled:
            self.volumes.fill(machine, left_bytes)
        freed_at = self.world.now + random.uniform(*FILLED_SECONDS)
        for machine in self.filled if left_bytes == LEFT_BYTES else ():
            yield from self.wait_for(
                partial(self._has_stepped_aside, machine),
                NOTICE_SECONDS,
                f"minority: {machine.name} has no space, but leads, is ready or does not say why",
            )
            self.reached["member without space"] += 1
        while self.world.now < freed_at:
            for machine in self._others():
                codes = problem_codes(machine)
                require("DiskFull" not in codes, f"minority: {machine.name} reports {codes}")
            yield 0.5
        for machine in self.filled:
            self.volumes.free(machine)
        goal = self.invariants.oracle.applied_index
        yield from self.wait_for(
            lambda: all(store_of(m).applied_index >= goal and is_ready(m) for m in self.filled),
            CATCH_UP_SECONDS,
            "minority: a member that has space again has not caught up",
        )
        self.filled = []

    def _has_stepped_aside(self, machine: Machine) -> bool:
        is_serving = self.leader([machine]) or is_ready(machine)
        return not is_serving and "DiskFull" in problem_codes(machine)

    def _others(self) -> list[Machine]:
        return [machine for machine in self.voters if machine not in self.filled]

    def _writer(self) -> Client:
        random, written_at = self.random, self.world.now
        keys = [b"data/%04d" % number for number in range(QUOTA_BYTES // 3 // self.value_bytes)]
        while True:
            count = BATCH_BYTES // self.value_bytes if self.is_busy else 1
            ops = tuple(
                c.Delete(key) if random.random() < 0.2 else c.Put(key, bytes(self.value_bytes))
                for key in random.sample(keys, count)
            )
            result = yield random.choice(self._others()), c.Txn((), ops, (), count, 0), 2.0
            paused = self.world.now - written_at
            if result is None or isinstance(result, Failure):
                is_refused = result is not None and "quota" in result.detail
                rule = "freeing space" if is_refused else "minority"
                require(paused < PAUSE_SECONDS, f"{rule}: no write for {paused:.1f} s: {result}")
            elif any(isinstance(op, c.Put) for op in ops):
                written_at = self.world.now
                self.peak_bytes = max(self.peak_bytes, self._logical_bytes())
            yield random.uniform(0.0, 0.2 if self.is_busy else 0.2 + self.value_bytes / 20_000)

    def _logical_bytes(self) -> int:
        return store_of(max(self.voters, key=lambda m: store_of(m).applied_index)).logical_bytes

    def _committed(self, command: c.Command) -> None:
        """No history reaches its retention time in a run, so every compaction is early."""
        if isinstance(command, c.Compact):
            size_bytes, self.peak_bytes = max(self.peak_bytes, self._logical_bytes()), 0
            require(size_bytes > 0.7 * QUOTA_BYTES, f"history: it ended at {size_bytes} bytes")
            self.reached["early compaction"] += 1
