"""Admin requests: accepted on any node, run on the leader, completed once the outcome is known."""

from raftkv.node.events import ConfigChangeRequest, TransferRequest
from raftkv.node.messages import ConfigChanged, Failure, FailureCode, Transferred
from raftkv.node.requests.admin import AdminRequests
from raftkv.node.status import status_of
from raftkv.raft.configuration import AddLearner, PromoteLearner, RemoveMember, ReplaceMember
from raftkv.raft.messages import Index
from tests.simulation.cluster import Machine, member_of
from tests.simulation.scenarios import Script, member_id

# 1@1 is the initial configuration.
FOUNDING_INDEX = 1


def _script(spare: int = 1) -> tuple[Script, Machine, list[Machine]]:
    """Return a fault-free cluster of three, its leader and its followers."""
    script = Script(seed=3, size=3, spare=spare)
    leader = script.elected(script.voters)
    return script, leader, [machine for machine in script.voters if machine is not leader]


def _committed(script: Script, machine: Machine) -> Index:
    """The configuration that is committed there."""
    raft = script.raft(machine)
    return raft.log.conf_at(raft.commit_index)[0]


def _status_removed(machine: Machine, script: Script) -> bool:
    assert machine.process is not None
    return status_of(machine.process.node, script.world.now).removed


def test_change_sent_to_a_follower_completes_when_it_is_committed() -> None:
    script, leader, (follower, _) = _script()
    result = script.change(follower, AddLearner(member_of(script.spares[0])))
    assert isinstance(result, ConfigChanged)
    assert _committed(script, leader) == result.config_index
    (learner,) = script.raft(leader).conf_state.learners
    assert learner == member_id(script.spares[0])


def test_change_does_not_complete_before_it_is_committed() -> None:
    script, leader, followers = _script()
    script.only_links([leader], followers)
    change = AddLearner(member_of(script.spares[0]))
    results = script.ask(leader, lambda rid, until: ConfigChangeRequest(rid, change, None, until))
    script.until(lambda: script.raft(leader).config_index > FOUNDING_INDEX, "the change to begin")
    assert results == []
    # A partitioned leader never commits it: another leader overwrites it, which is a definite
    # failure.
    new = script.elected(followers)
    script.only_links(script.cluster.machines)
    script.until(lambda: bool(results), "a response")
    (failure,) = results
    assert isinstance(failure, Failure)
    assert failure.code is FailureCode.NO_LEADER
    assert script.raft(new).conf_state.learners == ()


def test_one_change_at_a_time_and_only_on_the_expected_configuration() -> None:
    script, leader, (follower, _) = _script(spare=2)
    first, second = (AddLearner(member_of(machine)) for machine in script.spares)
    stale = script.change(follower, first, config_index=FOUNDING_INDEX + 7)
    assert isinstance(stale, Failure)
    assert stale.code is FailureCode.PRECONDITION

    results = [
        script.ask(leader, lambda rid, until: ConfigChangeRequest(rid, first, 1, until)),
        script.ask(leader, lambda rid, until: ConfigChangeRequest(rid, second, None, until)),
    ]
    script.until(lambda: all(results), "both answers")
    (done,), (refused,) = results
    assert isinstance(done, ConfigChanged)
    assert isinstance(refused, Failure)
    assert (refused.code, refused.reason) == (FailureCode.REFUSED, "change_in_progress")


def test_replacement_completes_when_its_joint_configuration_is_left() -> None:
    script, leader, (lost, follower) = _script()
    spare = script.spares[0]
    script.cluster.kill(lost)
    script.change(leader, AddLearner(member_of(spare)))
    change = ReplaceMember(member_id(lost), member_id(spare))
    lagging = script.change(follower, change)
    while isinstance(lagging, Failure):
        assert lagging.reason == "learner_lags"
        lagging = script.change(follower, change)
    assert isinstance(lagging, ConfigChanged)
    conf = script.raft(leader).conf_state
    assert not conf.is_joint
    assert set(conf.voters) == {member_id(m) for m in (leader, follower, spare)}


def test_a_learner_is_promoted_when_it_has_caught_up_if_it_asked_for_it() -> None:
    script, leader, _ = _script(spare=2)
    auto, manual = script.spares
    script.change(leader, AddLearner(member_of(auto), promote_when_caught_up=True))
    script.until(lambda: script.raft(auto).is_voter, "the promotion")
    script.until(
        lambda: _committed(script, leader) == script.raft(leader).config_index, "it to be committed"
    )
    script.change(leader, AddLearner(member_of(manual)))
    script.until(lambda: script.raft(manual).applied_index > FOUNDING_INDEX, "it to catch up")
    assert script.raft(leader).conf_state.learners == (member_id(manual),)


def test_a_promotion_is_refused_while_the_learner_lags() -> None:
    script, leader, _ = _script()
    spare = script.spares[0]
    script.cluster.kill(spare)
    script.change(leader, AddLearner(member_of(spare)))
    refused = script.change(leader, PromoteLearner(member_id(spare)))
    assert isinstance(refused, Failure)
    assert (refused.code, refused.reason) == (FailureCode.REFUSED, "learner_lags")


def test_removed_node_reports_its_removal() -> None:
    script, leader, (follower, other) = _script()
    assert not _status_removed(follower, script)
    assert isinstance(script.change(follower, RemoveMember(member_id(follower))), ConfigChanged)
    script.until(lambda: _status_removed(follower, script), "it to learn that it was removed")
    assert not _status_removed(leader, script)
    term = script.raft(leader).term
    later = script.world.now + 3.0
    script.until(lambda: script.world.now > later, "its election timeouts")
    assert script.raft(other).term == term


def test_forwarded_request_is_unknown_when_the_link_breaks() -> None:
    script, leader, (follower, _) = _script()
    change = AddLearner(member_of(script.spares[0]))
    results = script.ask(follower, lambda rid, until: ConfigChangeRequest(rid, change, None, until))
    script.until(
        lambda: len(_orders(follower)) == 1 and not _orders(follower).pending.held_count,
        "it to leave",
    )
    script.cluster.kill(leader)
    script.until(lambda: bool(results), "a response")
    (failure,) = results
    assert isinstance(failure, Failure)
    assert failure.code is FailureCode.UNKNOWN


def _orders(machine: Machine) -> AdminRequests:
    assert machine.process is not None
    return machine.process.node.parts.admin


def test_request_without_a_leader_is_not_carried_out() -> None:
    script, leader, (follower, _) = _script()
    script.only_links([leader], [follower])
    script.until(lambda: script.raft(follower).leader_id is None, "it to miss its leader")
    failure = script.transfer(follower, None)
    assert isinstance(failure, Failure)
    assert failure.code is FailureCode.NO_LEADER


def test_admin_requests_are_bounded() -> None:
    script, leader, followers = _script()
    script.only_links([leader], followers)
    script.until(lambda: script.raft(followers[0]).leader_id is None, "it to miss its leader")
    results = [
        script.ask(followers[0], lambda rid, until: TransferRequest(rid, None, until))
        for _ in range(65)
    ]
    script.until(lambda: any(results), "one to be refused")
    (refused,) = [result for got in results for result in got]
    assert isinstance(refused, Failure)
    assert refused.code is FailureCode.OVERLOADED


def test_transfer_completes_when_the_new_leader_has_committed() -> None:
    script, leader, (target, other) = _script()
    term = script.raft(leader).term
    result = script.transfer(other, member_id(target))
    assert result == Transferred(member_id(target), term + 1)
    raft = script.raft(target)
    assert raft.term_of(raft.commit_index) == term + 1
    # A transfer to the current leader does nothing.
    assert script.transfer(other, member_id(target)) == result


def test_transfer_without_a_target_picks_a_responsive_voter() -> None:
    script, leader, (dead, alive) = _script()
    script.cluster.kill(dead)
    later = script.world.now + 1.0
    script.until(lambda: script.world.now > later, "the silence to be noticed")
    result = script.transfer(leader, None)
    assert isinstance(result, Transferred)
    assert result.leader == member_id(alive)


def test_transfer_to_an_ineligible_target_is_refused_with_the_reason() -> None:
    script, leader, (dead, _) = _script()
    spare = script.spares[0]
    script.change(leader, AddLearner(member_of(spare)))
    script.cluster.kill(dead)
    later = script.world.now + 1.0
    script.until(lambda: script.world.now > later, "the silence to be noticed")
    for target, reason in (
        (42, "unknown_member"),
        (member_id(spare), "not_a_voter"),
        (member_id(dead), "silent"),
    ):
        refused = script.transfer(leader, target)
        assert isinstance(refused, Failure)
        assert (refused.code, refused.reason) == (FailureCode.REFUSED, reason)
    assert script.raft(leader).transferee is None


def test_transfer_that_its_target_declines_is_aborted() -> None:
    script, leader, (target, _) = _script()
    assert target.process is not None
    target.process.is_paused = True
    results = script.ask(leader, lambda rid, until: TransferRequest(rid, member_id(target), until))
    script.until(lambda: bool(results), "a response")
    (refused,) = results
    assert isinstance(refused, Failure)
    assert (refused.code, refused.reason) == (FailureCode.REFUSED, "not_transferred")
    script.cluster.resume(target)
