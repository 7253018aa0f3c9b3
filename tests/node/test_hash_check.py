"""Replicas compare their chain hashes at equal indexes."""

from types import SimpleNamespace
from typing import Any

from raftkv.node.events import Diverged
from raftkv.node.messages import StateHash
from raftkv.node.replica.hash_check import HashCheck
from raftkv.node.status import cluster_of, status_of
from tests.node.single_nodes import Alone

LEADER, FOLLOWER = 1, 2


class FakeStore:
    """A store with given hashes."""

    def __init__(self, *hashes: tuple[int, bytes]) -> None:
        self.hashes = hashes


class Replicas:
    """A leader and a follower with instant message delivery."""

    def __init__(self, leader: FakeStore, follower: FakeStore) -> None:
        self.stores: dict[int, Any] = {LEADER: leader, FOLLOWER: follower}
        self.now = 0.0
        self.sent: list[tuple[int, StateHash]] = []
        self.reports: dict[int, list[Diverged]] = {LEADER: [], FOLLOWER: []}
        self.checks = {number: self._make(number) for number in self.stores}

    def core(self, number: int) -> SimpleNamespace:
        raft = SimpleNamespace(id=number, leader_id=LEADER)
        return SimpleNamespace(raft=raft, store=self.stores[number])

    def _make(self, number: int) -> HashCheck:
        def send(peer: int, message: Any) -> None:
            self.sent.append((number, message))
            self.checks[peer].on_hash(self.core(peer), number, message, self.now)

        return HashCheck(send, self.reports[number].append)

    def pass_time(self, pauses: int = 1) -> None:
        for _ in range(pauses * 4):
            self.now += 0.25
            for number, check in self.checks.items():
                check.on_slow_tick(self.core(number), self.now)


def test_follower_sends_its_hash_until_the_leader_responds() -> None:
    replicas = Replicas(FakeStore((1024, b"a")), FakeStore((1024, b"a"), (2048, b"b")))
    replicas.pass_time(3)
    assert len(replicas.sent) == 3  # the leader has not reached that index
    replicas.stores[LEADER] = FakeStore((1024, b"a"), (2048, b"b"))
    replicas.pass_time(3)
    assert [sender for sender, _ in replicas.sent[3:]] == [FOLLOWER, LEADER]
    assert replicas.reports == {LEADER: [], FOLLOWER: []}


def test_both_notice_a_difference_and_count_it_once() -> None:
    replicas = Replicas(FakeStore((1024, b"a")), FakeStore((1024, b"x")))
    replicas.pass_time()
    replicas.checks[FOLLOWER]._compared = None  # asked again, as after a leader change
    replicas.pass_time()
    assert replicas.reports == {
        LEADER: [Diverged(FOLLOWER, 1024)],
        FOLLOWER: [Diverged(LEADER, 1024)],
    }
    for number, peer in ((LEADER, FOLLOWER), (FOLLOWER, LEADER)):
        check = replicas.checks[number]
        assert check.mismatch_count == 1
        assert check.differs_from(peer)
        assert not check.differs_from(number)


def test_only_equal_indexes_are_compared() -> None:
    replicas = Replicas(FakeStore((2048, b"a")), FakeStore((1024, b"x")))
    replicas.pass_time(2)
    assert replicas.reports == {LEADER: [], FOLLOWER: []}
    assert not any(message.is_response for _, message in replicas.sent)


def test_a_difference_is_shown() -> None:
    alone = Alone()
    own_id = status_of(alone.node, 0.0).member_id
    assert not any(member.diverged for member in cluster_of(alone.node, 0.0).members)
    check = alone.node.parts.hash_check
    store: Any = FakeStore((1024, b"a"))
    check.on_hash(SimpleNamespace(store=store), own_id, StateHash(1024, b"x", True), 0.0)
    assert status_of(alone.node, 0.0).hash_mismatches == 1
    assert cluster_of(alone.node, 0.0).members[0].diverged
    alone.handle()
    assert Diverged(own_id, 1024) in alone.effects
