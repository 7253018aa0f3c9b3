"""The faults of a network, for each direction between two names. `proxy` applies them."""

import asyncio
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from random import Random

#: The names of the sending and the receiving node.
Link = tuple[str, str]


@dataclass(frozen=True)
class LinkFault:
    """The faults of one direction."""

    is_cut: bool = False  # hold all data, like a firewall that drops packets
    delay_seconds: float = 0.0  # latency, which does not limit the throughput
    clog_chance: float = 0.0  # chance that a chunk waits `clog_seconds`, as in a retransmission
    clog_seconds: float = 0.2
    reset_chance: float = 0.0  # chance of a reset in the middle of a chunk
    flip_chance: float = 0.0  # chance that one bit of a chunk is flipped
    is_sliced: bool = False  # a byte at a time
    bytes_per_second: int = 0  # 0 is unlimited


_NO_FAULT = LinkFault()


def around(names: Iterable[str], among: Iterable[str]) -> dict[Link, LinkFault]:
    """Partition ``names`` from the rest of ``among``, in both directions."""
    inside, nodes = set(names), list(among)
    return {
        (a, b): LinkFault(is_cut=True)
        for a in nodes
        for b in nodes
        if (a in inside) is not (b in inside)
    }


def everywhere(fault: LinkFault, among: Iterable[str]) -> dict[Link, LinkFault]:
    """Apply the same faults to every direction."""
    names = list(among)
    return {(a, b): fault for a in names for b in names if a != b}


class Links:
    """The current faults. Any thread may change them."""

    def __init__(self, seed: int = 0) -> None:
        self.random = Random(seed)
        #: How often each kind of fault was applied to each link, such as ("cut", ("n1", "n2")).
        #: Assert on it, so that a test cannot pass because nothing happened.
        self.done: Counter[tuple[str, Link]] = Counter()
        self._faults: dict[Link, LinkFault] = {}

    def cut(self, name: str, *others: str) -> None:
        """Hold all data between ``name`` and each of ``others``, in both directions."""
        assert others, "a link has two ends"
        self.set_faults(self._faults | around([name], [name, *others]))

    def set_faults(self, faults: dict[Link, LinkFault]) -> None:
        """Replace all faults, for example with ``{("n1", "n2"): LinkFault(delay_seconds=0.1)}``."""
        self._faults = faults

    def heal(self) -> None:
        """Remove all faults, and deliver the data that was held."""
        self.set_faults({})

    def effects(self) -> Counter[str]:
        """Count the applied faults by kind, over all links."""
        total: Counter[str] = Counter()
        for (kind, _), count in self.done.items():
            total[kind] += count
        return total

    def fault_of(self, link: Link) -> LinkFault:
        return self._faults.get(link, _NO_FAULT)

    async def wait_while_cut(self, link: Link, *, has_data: bool = True) -> None:
        counted = None
        while (fault := self.fault_of(link)).is_cut:
            if has_data and fault is not counted:  # a new cut may find the data already held
                self.done["cut", link] += 1
                counted = fault
            await asyncio.sleep(0.01)
