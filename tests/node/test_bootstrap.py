"""Validation of bootstrap requests, including repeated ones."""

import pytest

from raftkv.node.cluster.bootstrap import check_bootstrap
from raftkv.node.events import Bootstrapped
from raftkv.node.messages import Failure, FailureCode
from raftkv.raft.configuration import initial_configuration
from raftkv.raft.messages import Member
from raftkv.storage.identity import Identity

MEMBERS = tuple(Member(n, f"n{n}", f"n{n}:1", f"http://n{n}") for n in (3, 1, 2))
EMPTY = Identity(member_id=1)
FOUNDER = Identity(1, "c1", initial_configuration(MEMBERS))
JOINED = Identity(2, "c1")


def test_initial_configuration_lists_all_members_as_sorted_voters() -> None:
    conf = initial_configuration(MEMBERS)
    assert conf.voters == (1, 2, 3)
    assert [member.id for member in conf.members] == [1, 2, 3]
    assert conf.sessions == ((1, 1), (2, 1), (3, 1))


def test_empty_node_in_the_list_may_bootstrap() -> None:
    assert check_bootstrap(EMPTY, "c1", MEMBERS) is None


@pytest.mark.parametrize("identity", [FOUNDER, JOINED])
def test_repeated_request_succeeds_again(identity: Identity) -> None:
    assert check_bootstrap(identity, "c1", MEMBERS) == Bootstrapped("c1", repeated=True)


@pytest.mark.parametrize(
    ("identity", "cluster_id", "members"),
    [(FOUNDER, "c2", MEMBERS), (JOINED, "c2", MEMBERS), (FOUNDER, "c1", MEMBERS[:2])],
)
def test_a_contradicting_call_is_a_conflict(
    identity: Identity, cluster_id: str, members: tuple[Member, ...]
) -> None:
    verdict = check_bootstrap(identity, cluster_id, members)
    assert isinstance(verdict, Failure)
    assert verdict.code is FailureCode.CONFLICT


@pytest.mark.parametrize(
    ("cluster_id", "members"),
    [
        ("", MEMBERS),
        ("c1", ()),
        ("c1", MEMBERS[:1]),  # without this node
        ("c1", (*MEMBERS, MEMBERS[0])),
        ("c1", (*MEMBERS, Member(0, "zero", "z:1", "http://z"))),
        ("c1", (*MEMBERS, Member(9, "n1", "n9:1", "http://n9"))),
    ],
)
def test_a_bad_list_is_refused(cluster_id: str, members: tuple[Member, ...]) -> None:
    verdict = check_bootstrap(EMPTY, cluster_id, members)
    assert isinstance(verdict, Failure)
    assert verdict.code is FailureCode.INVALID
