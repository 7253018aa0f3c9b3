"""Scripted scenarios in which a member has an outdated copy of the users."""

from functools import partial

import pytest

from raftkv.kv.commands import ChangeUsers, Put, encode_command
from raftkv.kv.outcomes import Applied, Written
from raftkv.kv.users import User
from raftkv.node.events import (
    ConfigChangeRequest,
    Consistency,
    Get,
    ReadRequest,
    Stale,
    TransferRequest,
    WriteRequest,
)
from raftkv.node.messages import ConfigChanged, Failure, FailureCode
from raftkv.raft.configuration import AddLearner
from tests.simulation.cluster import member_of
from tests.simulation.scenarios import Script
from tests.simulation.tenants import authorize

PUT = encode_command(Put(b"k", b"v"))


def write(name):
    return lambda rid, until: WriteRequest(rid, PUT, until, partial(authorize, name))


def read(name, consistency=Consistency.LOCAL):
    guard = partial(authorize, name)
    return lambda rid, until: ReadRequest(rid, Get(b"k"), consistency, 0, until, 0.0, guard)


def transfer(name):
    return lambda rid, until: TransferRequest(rid, None, until, partial(authorize, name))


def change_users(revision, **users):
    command = encode_command(ChangeUsers(revision, True, users))
    return lambda rid, until: WriteRequest(rid, command, until)


def is_refused(result) -> bool:
    return isinstance(result, Failure) and result.code is FailureCode.UNAUTHENTICATED


def leader_and_follower(script):
    leader = script.elected(script.voters)
    return leader, next(machine for machine in script.voters if machine is not leader)


REQUESTS = pytest.mark.parametrize(
    "request_of", [write, read, partial(read, consistency=Consistency.LINEARIZABLE), transfer]
)


@REQUESTS
def test_joining_member_waits_for_the_users(request_of):
    script = Script(1, 3, spare=1)
    leader, (new,) = script.elected(script.voters), script.spares
    for _ in range(20):
        script.call(leader, write("anonymous"))
    assert isinstance(script.call(leader, change_users(1, ann=User())), Applied)
    anonymous, ann = (script.ask(new, request_of(name)) for name in ("anonymous", "ann"))
    assert isinstance(script.change(leader, AddLearner(member_of(new))), ConfigChanged)
    script.until(lambda: bool(anonymous and ann), "both responses")
    assert is_refused(anonymous[0])
    assert not isinstance(ann[0], Failure)


@REQUESTS
@pytest.mark.parametrize("outage", ["restart", "partition"])
def test_member_that_missed_a_deletion_does_not_serve_the_user(request_of, outage):
    script = Script(1, 3)
    leader, follower = leader_and_follower(script)
    script.call(leader, change_users(1, ann=User()))
    assert not isinstance(script.call(follower, read("ann")), Failure)
    script.only_links([machine for machine in script.voters if machine is not follower])
    if outage == "restart":
        script.cluster.kill(follower)
    assert isinstance(script.call(leader, change_users(2, ann=None)), Applied)
    if outage == "restart":
        script.cluster.start(follower)
    responses = script.ask(follower, request_of("ann"))
    script.only_links(script.voters)
    script.until(lambda: bool(responses), "a response")
    assert is_refused(responses[0])


def test_leader_holds_writes_behind_a_change_of_users():
    script = Script(1, 3)
    leader = script.elected(script.voters)
    before = script.ask(leader, write("anonymous"))
    script.ask(leader, change_users(1, ann=User()))
    after, ann = script.ask(leader, write("anonymous")), script.ask(leader, write("ann"))
    script.until(lambda: bool(before and after and ann), "all responses")
    assert isinstance(before[0], Written)
    assert is_refused(after[0])
    assert isinstance(ann[0], Written)


def test_member_change_is_authorized_at_its_place_in_the_log():
    script = Script(1, 3, spare=1)
    leader, follower = leader_and_follower(script)
    change, guard = AddLearner(member_of(script.spares[0])), partial(authorize, "anonymous")
    last_index = script.raft(leader).last_index
    script.ask(leader, change_users(1, ann=User()))
    script.until(lambda: script.raft(leader).last_index > last_index, "the proposal")
    response = script.call(
        follower, lambda rid, until: ConfigChangeRequest(rid, change, None, until, guard)
    )
    assert is_refused(response)
    assert not script.raft(leader).conf_state.learners


@pytest.mark.parametrize("restarts", [False, True])
def test_cluster_without_users_serves_local_reads_without_a_quorum(restarts):
    script = Script(1, 3)
    leader, follower = leader_and_follower(script)
    script.call(leader, write("anonymous"))
    script.call(follower, read("anonymous", Consistency.LINEARIZABLE))
    script.only_links()
    if restarts:
        script.cluster.kill(follower)
        script.cluster.start(follower)
    assert isinstance(script.call(follower, read("anonymous")), Stale)


def test_restarted_member_without_a_quorum_does_not_forget_its_users():
    script = Script(1, 3)
    leader, follower = leader_and_follower(script)
    script.call(leader, change_users(1, ann=User()))
    script.call(follower, read("ann"))
    script.only_links()
    script.cluster.lose_power(follower)
    script.cluster.start(follower)
    assert isinstance(script.call(follower, read("anonymous")), Failure)
