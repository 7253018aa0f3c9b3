"""Which frames a node accepts, and when it becomes part of a cluster."""

from raftkv.node.events import (
    Bootstrapped,
    BootstrapRequest,
    DiskDone,
    IdAssigned,
    Reply,
    Tick,
)
from raftkv.node.messages import Failure, FailureCode
from raftkv.node.node import Node
from raftkv.raft import AppendResp, Heartbeat, Vote, VoteResp
from tests.kv.memory_engine import MemoryEngineFactory
from tests.node.single_nodes import LEADER, SETTINGS, THIRD, Empty
from tests.simulation.world import World


def test_only_an_append_to_its_own_id_makes_a_node_join() -> None:
    node = Empty()
    heartbeat = Heartbeat(LEADER, node.id, 1, 1, 0, 0)
    vote = Vote(LEADER, node.id, 2, 1, 1)
    node.hear(heartbeat, vote)
    node.hear(node.append(), receiver=THIRD)
    node.settle()
    assert node.cluster_id is None
    assert node.sent == []
    assert node.node.inbox.frames_dropped == 2
    node.hear(node.append())
    node.settle()
    assert node.cluster_id == "c1"


def test_nothing_is_sent_before_the_identity_is_on_disk() -> None:
    node = Empty()
    node.hear(node.append())
    node.hear(node.append())
    node.handle(Tick())
    assert node.sent == []
    assert node.cluster_id is None
    node.settle()
    answers = [message for message in node.sent if isinstance(message, AppendResp)]
    assert [answer.match for answer in answers] == [1]


def test_frames_of_another_cluster_or_for_another_node_are_dropped_and_counted() -> None:
    node = Empty()
    node.hear(node.append())
    node.settle()
    node.sent.clear()
    before = node.node.inbox.frames_dropped
    vote = Vote(THIRD, node.id, 9, 9, 9)
    node.hear(node.append(), cluster_id="c2")
    node.hear(node.append(), receiver=THIRD)
    node.hear(vote)  # its sender differs from the frame's
    node.settle()
    assert node.node.inbox.frames_dropped == before + 3
    assert node.sent == []


def test_an_uninitialised_node_never_votes() -> None:
    node = Empty()
    # The frame makes it join the cluster, but its log is still empty when the vote request arrives.
    node.hear(Vote(LEADER, node.id, 9, 9, 9), node.append())
    node.settle()
    assert not any(isinstance(message, VoteResp) and message.granted for message in node.sent)


def test_joining_node_refuses_to_bootstrap() -> None:
    node = Empty()
    node.hear(node.append())
    node.handle(BootstrapRequest(1, "c9", (node.member(),)))
    node.settle()
    node.handle(BootstrapRequest(2, "c9", (node.member(),)))
    node.settle()
    codes = [reply.result.code for reply in node.replies if isinstance(reply.result, Failure)]
    assert codes == [FailureCode.UNINITIALISED, FailureCode.CONFLICT]
    assert node.cluster_id == "c1"


def test_bootstrap_completes_when_the_first_entry_is_on_disk_and_is_idempotent() -> None:
    node = Empty()
    request = BootstrapRequest(1, "c1", (node.member(),))
    node.handle(request)
    while node.cluster_id is None:
        submission = node.waiting.pop(0)
        node.handle(DiskDone(submission.submission, node.disk.perform(submission.ops)))
    assert node.replies == []  # the identity is on disk, but the entry is not
    node.settle()
    assert node.replies == [Reply(1, Bootstrapped("c1", repeated=False))]
    node.handle(BootstrapRequest(2, "c1", (node.member(),)))
    assert node.replies[1:] == [Reply(2, Bootstrapped("c1", repeated=True))]


def test_an_empty_node_takes_a_reserved_id_once_and_keeps_it() -> None:
    node = Empty()
    disk_id = node.id
    node.handle(IdAssigned("c1", 5, disk_id + 1))
    node.settle()
    assert (node.id, node.cluster_id) == (disk_id, None), "the id was meant for another disk"
    node.handle(IdAssigned("c1", 5, disk_id), IdAssigned("c2", 6, disk_id))
    assert node.id == disk_id, "the new identity is not on disk yet"
    node.settle()
    node.handle(IdAssigned("c1", 7, disk_id))
    node.hear(node.append())
    node.settle()
    assert [each.sender for each in node.sent if isinstance(each, AppendResp)] == [5]

    node.node = Node(SETTINGS, MemoryEngineFactory(), World(2).rng)
    node._take(node.node.start(0.0))
    node.settle()
    assert (node.id, node.cluster_id, node.node.core.raft.last_index) == (5, "c1", 1)
