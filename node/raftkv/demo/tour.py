"""The guided tour of `raftkv demo`: commands, their expected output, and explanations.

A test checks every ``expected`` line against the real cores. "Paper" and "thesis" are the sources
cited in `raftkv.raft`.
"""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Move:
    """A sequence of commands, followed by an explanation."""

    commands: tuple[str, ...]
    why: str
    expected: tuple[str, ...] = ()  # lines that the output must contain


@dataclass(frozen=True, slots=True)
class TourStep:
    """One scenario, which runs on a fresh cluster."""

    title: str
    source: str  # the relevant sections of the paper or thesis
    intro: str
    moves: tuple[Move, ...]


_LEADER_1: Final = ("quiet founded 1,2,3", "quiet campaign 1", "quiet settle")

_ELECTION: Final = TourStep(
    "An election, and a first entry",
    "paper 5.2 and 5.3; pre-vote: thesis 9.6",
    "Three nodes of a new cluster. Each has one entry, 1@1 (index 1, term 1): the configuration,"
    " which lists the voters. There is no leader yet.",
    (
        Move(
            ("founded 1,2,3", "timeout 1", "ready 1"),
            "Node 1 has not heard from a leader for an election timeout. Before disrupting anyone,"
            " it checks whether it could win: PreVote for term 2, while its own term stays 1.",
            ("n1 pre_candidate in term 1", "n1@2 -> n2 PreVote last=1@1"),
        ),
        Move(
            ("settle",),
            "A majority would vote for it, so it starts term 2 and votes for itself. The term and"
            " vote reach the disk (`write`) before any message that depends on them is sent. It"
            " wins and appends a no-op, 2@2. Once a majority has that entry on disk it is"
            " committed, and every node applies it.",
            ("n1 candidate in term 2", "n1 leader in term 2", "n1 applies 2@2 no-op"),
        ),
        Move(
            ("propose 1 hello", "settle"),
            "The entry goes to the followers while the leader writes to its own disk. Two of three"
            " disks are enough: the leader sends commit=3, and all apply it in the same order.",
            ("n1@2 -> n2 Append base=2@2 [3@2] commit=2", "n3 applies 3@2 hello"),
        ),
        Move(
            ("status",),
            "commit: known to be committed. durable: on this node's disk. last: the newest entry.",
            ("n1 leader term=2 vote=n1 leader=n1 commit=3 durable=3 last=3@2",),
        ),
    ),
)

_SPLIT_VOTE: Final = TourStep(
    "A split vote",
    "paper 5.2; random timeouts: thesis 9.3",
    "Four voters: a majority is three. Two nodes campaign at the same moment.",
    (
        Move(
            (
                "quiet founded 1,2,3,4",
                "quiet settle",
                "timeout 1",
                "timeout 2",
                "ready 1",
                "ready 2",
                "quiet deliver type=PreVote",
                "quiet ready 1",
                "quiet ready 2",
                "ready 3",
                "ready 4",
            ),
            "Both sent a PreVote before either had won. It is not binding, so nodes 3 and 4"
            " grant both.",
            ("n3@2 -> n1 PreVoteResp granted", "n3@2 -> n2 PreVoteResp granted"),
        ),
        Move(
            (
                "deliver type=PreVoteResp",
                "ready 1",
                "ready 2",
                "persist 1",
                "persist 2",
            ),
            "Both are now candidates in term 2, and each has voted for itself. They sent their"
            " vote requests once that vote was on disk.",
            ("n1 candidate in term 2", "n2 candidate in term 2"),
        ),
        Move(
            ("deliver from=1 to=3", "deliver from=2 to=4", "settle"),
            "Node 3 heard from node 1 first, and node 4 from node 2. A node votes once per term,"
            " so each candidate has two votes out of four, and term 2 has no leader.",
            ("n3@2 -> n1 VoteResp granted", "n4@2 -> n2 VoteResp granted"),
        ),
        Move(
            ("timeout 1", "settle"),
            "Timeouts are randomized, so next time one node starts first. Node 1 wins term 3. The"
            " term without a leader cost only time.",
            ("n1 leader in term 3",),
        ),
    ),
)

_CRASH: Final = TourStep(
    "A leader crashes with an entry that is not committed",
    "paper 5.3, 5.4",
    "Node 1 leads. It appends an entry that reaches no other node, and crashes.",
    (
        Move(
            (*_LEADER_1, "isolate 1", "propose 1 lost", "settle"),
            "Entry 3@2 is only on node 1's disk. One of three is not a majority, so it is not"
            " committed, and the client that proposed it has had no response.",
            ("n1 write 3 term=2 vote=n1 commit=2 [3@2]",),
        ),
        Move(
            ("crash 1", "heal", "quiet miss 3", "timeout 2", "settle"),
            "Nodes 2 and 3 time out (a node that recently heard from a leader ignores candidates),"
            " and node 2 is elected. It wins because its log (last=2@2) is as up to date as its"
            " voter's. This rule is why a leader always has every committed entry.",
            ("n2 leader in term 3", "n2 applies 3@3 no-op"),
        ),
        Move(
            ("propose 2 kept", "quiet settle", "restart 1", "log 1"),
            "Node 1 restarts from its disk, where index 3 still has term 2.",
            ("3@2 lost",),
        ),
        Move(
            ("heartbeat 2", "settle", "log 1"),
            "An Append names the entry that precedes it. The logs match up to 2@2 and conflict at"
            " index 3, so node 1 truncates its log there and takes the leader's entries. `lost`"
            " can be discarded because it was never committed.",
            ("n1 write 2 term=3 vote=none commit=4 [3@3 4@3]", "3@3 no-op", "4@3 kept"),
        ),
    ),
)

_PARTITION: Final = TourStep(
    "A partition, with a leader that has not noticed its successor",
    "check-quorum: thesis 6.2; reads: thesis 6.4",
    "Node 1 is the leader and is partitioned from the others, but cannot know that yet.",
    (
        Move(
            (*_LEADER_1, "isolate 1", "quiet miss 3", "timeout 2", "settle"),
            "The others elect node 2. Their messages to node 1 are lost.",
            ("n2 leader in term 3",),
        ),
        Move(
            ("status",),
            "Two leaders, in different terms. Only the leader of term 3 can commit.",
            (
                "n1 leader term=2 vote=n1 leader=n1 commit=2 durable=2 last=2@2",
                "n2 leader term=3 vote=n2 leader=n2 commit=3 durable=3 last=3@3",
            ),
        ),
        Move(
            ("propose 1 old", "propose 2 new", "read 1 7", "settle"),
            "Node 1 appends `old`, but commits nothing without a majority. Nor does it serve"
            " read 7: it would first have to prove its leadership with a round of heartbeats, so"
            " it never returns stale data.",
            ("n1@2 -> n2 Heartbeat commit=2 round=1 (lost)", "n2 applies 4@3 new"),
        ),
        Move(
            ("timeout 1", "settle", "timeout 1", "settle"),
            "A leader that has not heard from a majority for an election timeout steps down, and"
            " drops the read. Thanks to pre-vote, its term does not keep growing while it is"
            " partitioned.",
            ("n1 follower in term 2", "n1 read 7 dropped"),
        ),
        Move(
            ("heal", "heartbeat 2", "settle", "log 1"),
            "A heartbeat later, node 1 follows node 2, and `old` is overwritten.",
            ("3@3 no-op", "4@3 new"),
        ),
    ),
)

_MEMBERS: Final = TourStep(
    "A new machine replaces node 3",
    "joint consensus: paper 6, thesis 4.3; learners: thesis 4.2.1",
    "Membership changes are log entries too, and the cluster stays available throughout.",
    (
        Move(
            (*_LEADER_1, "empty 4", "add 1 4", "settle"),
            "Node 4 is a learner: it receives the log but is in no quorum, so its empty disk"
            " delays nothing. A configuration takes effect as soon as it is appended.",
            ("n1 appends 3@2 voters=n1,n2,n3 learners=n4", "n4 applies 2@2 no-op"),
        ),
        Move(
            ("quiet heartbeat 1", "quiet settle", "swap 1 3 4", "ready 1", "settle"),
            "4@2 is the joint configuration: voters=n1,n2,n4 outgoing=n1,n2,n3. While it is in"
            " effect, every decision needs a majority of both the old and the new voters, so two"
            " disjoint majorities can never exist. Once it is committed, the leader appends 5@2,"
            " which completes the change.",
            (
                "n1 configuration voters=n1,n2,n4 outgoing=n1,n2,n3",
                "n1 configuration voters=n1,n2,n4 removed=n3",
            ),
        ),
        Move(
            ("status", "removed"),
            "Node 3 knows that it was removed. Its id is never reused, because an old copy of its"
            " disk could vote twice.",
            ("removed: n3",),
        ),
    ),
)

_SNAPSHOT: Final = TourStep(
    "A snapshot for a follower that is too far behind",
    "paper 7, thesis 5",
    "A log cannot grow forever, so applied entries are replaced by a snapshot.",
    (
        Move(
            (
                *_LEADER_1,
                "isolate 3",
                "propose 1 a",
                "propose 1 b",
                "quiet settle",
                "snapshot 1",
                "compact 1 4",
                "log 1",
            ),
            "Node 3 missed 3@2 and 4@2, and the leader no longer has them: its whole log has been"
            " compacted into the snapshot.",
            ("n1 has a snapshot of 4@2",),
        ),
        Move(
            ("heal", "quiet heartbeat 1", "quiet settle", "heartbeat 1", "settle"),
            "Node 3 responds that its log ends at 2@2. The next entry is gone, so the leader sends"
            " its snapshot, which replaces node 3's log. Normal replication then resumes.",
            ("n1@2 -> n3 InstallSnapshot last=4@2 config=1",),
        ),
        Move(
            ("propose 1 c", "settle", "status"),
            "All three nodes agree again.",
            ("n3 applies 5@2 c",),
        ),
    ),
)

#: In presentation order.
TOUR: Final = (_ELECTION, _SPLIT_VOTE, _CRASH, _PARTITION, _MEMBERS, _SNAPSHOT)
