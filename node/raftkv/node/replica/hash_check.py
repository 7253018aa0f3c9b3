"""The comparison of state hashes, which detects replicas that have diverged."""

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final, override

from raftkv.node.core import Core
from raftkv.node.events import Diverged
from raftkv.node.messages import PeerMessage, StateHash
from raftkv.node.part import Part
from raftkv.node.tuning import REPORT_SECONDS
from raftkv.raft.messages import Index, NodeId

_MISMATCHES_MAX: Final = 64


class HashCheck(Part):
    """Detects diverged replicas by comparing their chain hashes at equal indexes.

    A follower sends its latest hash to the leader about once a second until the leader responds
    with its own hash at that index, so both notice a mismatch. A mismatch means that one log
    produced different states, because of a bug or faulty hardware. It is counted, logged and shown,
    but no node exits: neither can know which is right, and two differing replicas are better than
    none.
    """

    def __init__(
        self, send: Callable[[NodeId, PeerMessage], None], report: Callable[[Diverged], None]
    ) -> None:
        self._send = send
        self._report = report
        self._sent_at = -inf
        # The leader and index of the last completed comparison.
        self._compared: tuple[NodeId, Index] | None = None
        #: The distinct (peer, index) mismatches found. The oldest may be evicted.
        self.mismatches: deque[tuple[NodeId, Index]] = deque(maxlen=_MISMATCHES_MAX)
        self.mismatch_count = 0

    @override
    def on_slow_tick(self, core: Core, now: float) -> None:
        """On a follower, periodically send the latest hash to the leader."""
        leader, hashes = core.raft.leader_id, core.store.hashes
        if leader is None or leader == core.raft.id or not hashes:
            return
        index, chain_hash = hashes[-1]
        if self._compared != (leader, index) and now - self._sent_at >= REPORT_SECONDS:
            self._sent_at = now
            self._send(leader, StateHash(index, chain_hash, is_response=False))

    def on_hash(self, core: Core, sender: NodeId, message: StateHash, _now: float) -> None:
        """Compare a peer's hash with ours, unless we have none for that index."""
        own = dict(core.store.hashes).get(message.index)
        if own is None:
            return
        if own != message.chain_hash and (sender, message.index) not in self.mismatches:
            self.mismatches.append((sender, message.index))
            self.mismatch_count += 1
            self._report(Diverged(sender, message.index))
        if message.is_response:
            self._compared = (sender, message.index)
        else:
            self._send(sender, StateHash(message.index, own, is_response=True))

    def differs_from(self, peer: NodeId) -> bool:
        """Return whether this process has found a mismatch with ``peer``."""
        return any(found == peer for found, _ in self.mismatches)
