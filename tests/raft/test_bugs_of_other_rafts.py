"""Regression tests for bugs found in other Raft implementations."""

import pytest

from raftkv.demo.cluster import (
    ELECTION_TICKS,
    HEARTBEAT_TICKS,
    DemoCluster,
    bootstrapped_cluster,
    make_conf,
    make_member,
)
from raftkv.raft import (
    AddLearner,
    AppendResp,
    ConfigChangeRefused,
    Heartbeat,
    HeartbeatResp,
    PreVote,
    PromoteLearner,
    RefusalReason,
    RemoveMember,
    ReplaceMember,
    Role,
    Vote,
)


def led_cluster(*voters: int, learners: tuple[int, ...] = (), **limits: int) -> DemoCluster:
    """Return a cluster led by n1, which has heard from every member."""
    cluster = DemoCluster(settings=limits)
    cluster.add_bootstrapped(make_conf(voters, learners), [*voters, *learners])
    cluster.elect(1)
    beat(cluster)
    return cluster


def beat(cluster: DemoCluster, node: int = 1, ids: list[int] | None = None) -> None:
    cluster.tick(node, HEARTBEAT_TICKS)
    cluster.settle(ids)


def refused(cluster: DemoCluster, node: int, change: object) -> RefusalReason:
    before = cluster.raft(node).last_index
    with pytest.raises(ConfigChangeRefused) as error:
        cluster.raft(node).propose_config(change)  # type: ignore[arg-type]
    assert cluster.raft(node).last_index == before
    return error.value.reason


def test_no_change_before_a_commit_in_the_current_term() -> None:
    cluster = bootstrapped_cluster(1, 2, 3)
    cluster.raft(1).campaign()
    while cluster.raft(1).role.kind is not Role.LEADER:
        cluster.take_ready(1)
        if cluster.hosts[1].write:
            cluster.finish_write(1)
        cluster.settle([2, 3])
        for message in [m for m in cluster.in_flight if m.receiver == 1]:
            cluster.deliver(message)
    # All entries of earlier leaders are committed, but none of its own term.
    assert cluster.raft(1).commit_index == cluster.raft(1).last_index - 1
    for change in (AddLearner(make_member(4)), RemoveMember(2)):
        assert refused(cluster, 1, change) is RefusalReason.NOT_READY
    cluster.settle()
    cluster.raft(1).propose_config(AddLearner(make_member(4)))


def test_no_change_during_bootstrap() -> None:
    cluster = DemoCluster()
    cluster.add_empty([1, 2])
    cluster.raft(1).bootstrap(make_conf([1, 2]))
    assert refused(cluster, 1, AddLearner(make_member(3))) is RefusalReason.NOT_READY


def test_at_most_one_configuration_is_not_committed() -> None:
    cluster = led_cluster(1, 2, 3, learners=(4,))
    cluster.raft(1).propose_config(AddLearner(make_member(5)))
    for change in (AddLearner(make_member(6)), PromoteLearner(4), ReplaceMember(3, 4)):
        assert refused(cluster, 1, change) is RefusalReason.CHANGE_IN_PROGRESS
    cluster.settle()
    cluster.raft(1).propose_config(ReplaceMember(3, 4))
    assert refused(cluster, 1, RemoveMember(2)) is RefusalReason.CHANGE_IN_PROGRESS
    cluster.settle()
    assert not cluster.raft(1).conf_state.is_joint


def test_a_snapshot_carries_the_configuration_and_its_index() -> None:
    cluster = led_cluster(1, 2, 3)
    cluster.add_empty([4])
    cluster.raft(1).propose_config(AddLearner(make_member(4)))
    cluster.raft(1).propose(b"x")
    cluster.settle([1, 2, 3])
    cluster.raft(1).compact(cluster.raft(1).applied_index)
    cluster.in_flight.clear()
    beat(cluster)
    beat(cluster)
    learner = cluster.raft(4)
    assert learner.first_index > 1
    assert learner.conf_state == cluster.raft(1).conf_state
    assert learner.config_index == cluster.raft(1).config_index == 3
    assert learner.log.conf_at(learner.first_index - 1) == (3, learner.conf_state)
    # Both survive a restart.
    cluster.hosts[4].crash()
    cluster.hosts[4].start()
    assert cluster.raft(4).config_index == 3


def test_rejoined_node_is_not_credited_with_its_earlier_acknowledgements() -> None:
    cluster = led_cluster(1, 2, 3)
    cluster.raft(1).propose(b"x")
    cluster.settle()
    assert cluster.raft(1).progress[3].match == 3
    cluster.raft(1).propose_config(RemoveMember(3))
    cluster.settle([1, 2])
    cluster.raft(1).propose_config(AddLearner(make_member(3), rejoins=True))
    progress = cluster.raft(1).progress[3]
    assert (progress.match, progress.session, progress.has_responded) == (0, 5, False)
    # Delayed responses from the first membership.
    cluster.raft(1).step(AppendResp(3, 1, 2, 1, match=4))
    cluster.raft(1).step(AppendResp(3, 1, 2, 1, match=0, rejected_index=4))
    cluster.raft(1).step(HeartbeatResp(3, 1, 2, 1, round=0))
    assert (progress.match, progress.has_responded) == (0, False)
    assert cluster.raft(1).dropped_messages == 3


def test_member_id_is_never_reused() -> None:
    cluster = led_cluster(1, 2, 3, learners=(4,))
    cluster.raft(1).propose_config(RemoveMember(4))
    cluster.settle()
    cluster.raft(1).propose_config(RemoveMember(3))
    cluster.settle()
    assert cluster.raft(1).conf_state.removed == (4, 3)
    for removed in (3, 4):
        change = AddLearner(make_member(removed))
        assert refused(cluster, 1, change) is RefusalReason.ID_REUSED
        assert cluster.raft(removed).is_removed


def test_removed_member_may_rejoin_with_its_own_disk() -> None:
    cluster = led_cluster(1, 2, 3)
    cluster.raft(1).propose_config(RemoveMember(3))
    cluster.settle()
    cluster.hosts[3].crash()
    for value in (b"while", b"it", b"was", b"away"):
        cluster.raft(1).propose(value)
        cluster.settle([1, 2])
    for node in (1, 2):  # the missing entries must come from a snapshot
        cluster.raft(node).compact(cluster.raft(node).applied_index)
    cluster.hosts[3].start()
    assert cluster.raft(3).is_removed
    cluster.raft(1).propose_config(AddLearner(make_member(3), rejoins=True))
    assert cluster.raft(1).conf_state.removed == ()
    for _ in range(3):
        beat(cluster)
        for host in cluster.up():
            cluster.send_needed_snapshots(host)
    assert not cluster.raft(3).is_removed
    assert cluster.raft(3).applied_index == cluster.raft(1).applied_index
    cluster.raft(1).propose_config(PromoteLearner(3))
    cluster.settle()
    assert cluster.raft(2).conf_state.voters == (1, 2, 3)
    assert cluster.raft(3).conf_state == cluster.raft(1).conf_state
    # It is a voter like the others.
    cluster.raft(1).transfer_leader(3)
    cluster.settle()
    assert cluster.raft(3).role.kind is Role.LEADER


def test_empty_node_with_a_lost_nodes_id_neither_votes_nor_campaigns() -> None:
    cluster = led_cluster(1, 2, 3)
    cluster.hosts.pop(3)
    cluster.add_empty([3])
    wiped = cluster.raft(3)
    wiped.step(Vote(2, 3, 9, 2, 2))
    wiped.step(PreVote(2, 3, 9, 2, 2))
    cluster.tick(3, 3 * ELECTION_TICKS)
    cluster.settle([3])
    assert cluster.in_flight == []
    assert (wiped.term, wiped.vote) == (0, None)
    # The leader's heartbeat reveals that acknowledged entries are gone, so the node must stop.
    wiped.step(Heartbeat(1, 3, 2, 1, commit=2, round=0))
    assert wiped.quarantine == "reverted"


def test_voter_starts_as_a_learner_and_must_catch_up() -> None:
    cluster = led_cluster(1, 2, 3, promote_lag_entries_max=2)
    cluster.add_empty([4])
    cluster.raft(1).propose_config(AddLearner(make_member(4), promote_when_caught_up=True))
    cluster.settle([1, 2, 3])
    assert cluster.raft(1).conf_state.learners == (4,)
    assert refused(cluster, 1, PromoteLearner(4)) is RefusalReason.LEARNER_LAGS
    assert refused(cluster, 1, ReplaceMember(3, 4)) is RefusalReason.LEARNER_LAGS
    assert cluster.raft(1).learners_to_promote() == []
    beat(cluster)
    assert cluster.raft(1).learners_to_promote() == [4]
    # A lag of two entries counts as caught up, but a lag of three does not.
    for lag, expected in ((2, [4]), (3, [])):
        while cluster.raft(1).last_index < cluster.raft(1).progress[4].match + lag:
            cluster.raft(1).propose(b"x")
        assert cluster.raft(1).learners_to_promote() == expected
    cluster.settle()
    cluster.raft(1).propose_config(PromoteLearner(4))
    cluster.settle()
    assert cluster.raft(4).is_voter
    assert cluster.raft(1).learners_to_promote() == []


def test_only_a_ready_leader_lists_promotable_learners() -> None:
    cluster = led_cluster(1, 2, 3)
    cluster.add_empty([4])
    cluster.raft(1).propose_config(AddLearner(make_member(4), promote_when_caught_up=True))
    cluster.settle()
    beat(cluster)
    assert cluster.raft(1).learners_to_promote() == [4]
    assert cluster.raft(2).learners_to_promote() == []
    cluster.isolate([3], [1, 2, 4])
    cluster.raft(1).transfer_leader(3)
    assert cluster.raft(1).learners_to_promote() == []


def test_removed_node_does_not_raise_any_term() -> None:
    cluster = led_cluster(1, 2, 3)
    cluster.isolate([3], [1, 2])
    cluster.raft(1).propose_config(RemoveMember(3))
    cluster.settle([1, 2])
    cluster.cut.clear()
    for _ in range(4 * ELECTION_TICKS):
        for node in (1, 2, 3):
            cluster.tick(node)
        cluster.settle()
    assert [cluster.raft(node).term for node in (1, 2, 3)] == [2, 2, 2]
    assert cluster.raft(1).role.kind is Role.LEADER


def test_leader_needs_a_quorum_of_the_current_configuration() -> None:
    # Since n4's promotion there are four voters, so two are no longer a quorum.
    cluster = led_cluster(1, 2, 3, learners=(4,))
    cluster.raft(1).propose_config(PromoteLearner(4))
    cluster.settle()
    cluster.isolate([1, 2], [3, 4])
    for _ in range(2 * ELECTION_TICKS):
        cluster.tick(1)
        cluster.settle([1, 2])
    assert cluster.raft(1).role.kind is not Role.LEADER


def test_voter_without_data_does_not_count_towards_a_healthy_quorum() -> None:
    """n2 responds but never received the first entry, so it does not vote yet.

    If n3 were removed and the leader stepped down with the only copy, no node could be elected.
    """
    cluster = DemoCluster()
    cluster.add_bootstrapped(make_conf([1, 2, 3]), [1, 3])
    cluster.add_empty([2])
    cluster.isolate([2], [1, 3])
    cluster.elect(1)
    beat(cluster)
    cluster.cut.clear()
    cluster.tick(1, HEARTBEAT_TICKS)
    cluster.take_ready(1)
    cluster.settle([2, 3])
    for answer in [m for m in cluster.in_flight if isinstance(m, HeartbeatResp)]:
        cluster.deliver(answer)
    assert cluster.raft(1).progress[2].is_heard(ELECTION_TICKS)
    assert refused(cluster, 1, RemoveMember(3)) is RefusalReason.WOULD_LOSE_QUORUM
    cluster.settle()
    beat(cluster)
    cluster.raft(1).propose_config(RemoveMember(3))
