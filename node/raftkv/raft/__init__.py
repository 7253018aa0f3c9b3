"""Raft: how several nodes maintain one log, and lose nothing while a majority of them is up.

This package is the consensus core. It takes values and returns values, and has no I/O, clock or
randomness of its own. The host (`raftkv.node`) calls a `RawNode` and carries out the `Ready` that
it returns. Read this overview first, then `rawnode` (the API) and `state` (its data), along
with `election`, `replication` and `reading`. Sources: "In Search of an Understandable Consensus
Algorithm" (the paper) and Diego Ongaro's dissertation (the thesis). Names follow etcd-io/raft, and
the structure follows toydb.

THE LOG

Every change to the replicated state is an `Entry`: a term, an index, and bytes that are opaque to
this package. The log (`log.RaftLog`) is the sequence of entries. The nodes agree on the log, so a
deterministic state machine that applies it in order reaches the same state everywhere. An entry is
uniquely identified by its `EntryId` (term, index): if two logs contain an entry with the same id,
they are identical up to that entry (the Log Matching Property, paper 5.3).

An entry is *committed* once a majority of the voters has it on disk and it belongs to the leader's
term, or precedes such an entry. A committed entry is in the log of every later leader, so it is
safe to apply. Until then it may be overwritten.

TERMS AND ELECTIONS

Time is divided into numbered terms. A term has at most one leader, because each node votes once per
term and a leader needs a majority. A node that sees a higher term in a message adopts it
immediately (`RawNode.step`). The term and the vote are on disk before any message of that term is
sent.

A follower that does not hear from a leader for its election timeout (randomized, so that two nodes
rarely campaign together) becomes a `PreCandidate` and asks every voter "would you vote for me?"
(`PreVote`). Only if a majority agrees does it become a `Candidate`, increment its term, vote for
itself and request votes (`Vote`). Voters reject a candidate whose last `EntryId` is lower than
their own, which is why every leader has every committed entry (paper 5.4). A node that has heard
from a leader within the minimum election timeout ignores both requests, so a node that is
partitioned, behind, or no longer a member cannot disrupt the cluster (thesis 4.2.3, 9.6).
Conversely, a leader that does not hear from a quorum for that long steps down (CheckQuorum, thesis
6.2). A node whose term is higher than the leader's responds with that term; the leader steps down,
and the next election brings the node back in.

REPLICATION

Only the `Leader` appends new entries (`RawNode.propose`). Everything proposed in one iteration of
the host's loop is sent as one `Append` per peer, while the leader writes to its own disk in
parallel (thesis 10.2.1). An Append names the entry that precedes it, and a follower accepts it only
if it has that entry. Otherwise it responds with a hint of where the logs may match (`AppendResp`),
which lets the leader skip whole terms. A follower truncates its log only at an entry that really
conflicts, and never at or below its commit index. It acknowledges entries once they are on disk.

The leader tracks each peer in a `Progress`. In PROBE it sends one Append at a time until the logs
are known to match; in REPLICATE it keeps a small window of Appends in flight (thesis 10.2.2). The
commit index is the highest index that a majority has on disk. The leader's own disk counts like any
other.

A new leader first appends a no-op. Committing it also commits whatever earlier leaders left in the
log; counting the replicas of their entries would be unsafe (paper 5.4.2, figure 8).

Unlike in the paper, `Heartbeat` is a separate message, so that it never queues behind bulk data.

DURABILITY

A message waits for the disk only if it asserts that something is on disk
(`durability.DurabilityQueue`). At most one write, `Ready.write`, is in flight, and its messages are
sent when it completes. Whatever accumulates in the meantime forms the next write: group commit
without a timer. A completed write counts only for entries that have not been overwritten since.

READS

A linearizable read needs no log entry (ReadIndex, thesis 6.4). The leader records its commit index,
then uses a round of heartbeats to prove that it was still the leader after the read arrived. Any
node can serve the read once it has applied that index (`RawNode.read_index`, `ReadState`). All
pending reads share one round. A follower's `ReadIndex` request also counts as its acknowledgment,
so no round is needed if leader and follower form a quorum. A leader confirms no reads until it has
committed an entry in its own term. Reads never depend on clocks: there are no leader leases.

MEMBERSHIP

A configuration (`ConfState`: voters and learners) is itself a log entry. It takes effect as soon as
it is appended, and is rolled back if the entry is truncated (`log.Configurations`). While two sets
of voters are in effect (joint consensus, paper 6), elections, commits, reads and CheckQuorum need a
majority of each (`configuration.Quorum`). Learners receive the log but do not vote. A node
campaigns only if its latest configuration lists it as a voter (`RaftState.may_campaign` has two
exceptions), but it grants votes by comparing logs alone, because its configuration may be stale.

The leader changes the configuration with `RawNode.propose_config` (`membership`, `configuration`).
It makes one change at a time, and only after both the previous change and an entry of its own term
are committed. A member joins as a learner. Once it has caught up it is promoted, or it replaces a
voter in a joint change, which the leader or its successor completes automatically. A change that
would leave the cluster without a responsive majority is refused.

Node ids are random and are generated with the data directory, so a node that has lost its disk is a
different node and cannot vote twice. Every Append and Heartbeat carries the session of the
receiver's membership. Every response echoes it, and the leader drops responses from past sessions.

SNAPSHOTS

The host applies entries and decides when to drop them from the log (`RawNode.compact`). A peer that
needs a compacted entry receives the whole state instead. The hosts transfer it as a file; the core
only says which peer needs it (`progress.SnapshotNeeded`). The receiving host then steps an
`InstallSnapshot`, which replaces the log unless the log is already committed that far. A snapshot
includes the configuration at its last index.

BOOTSTRAP

A node with an empty log belongs to no cluster: it accepts Appends, but neither votes nor campaigns.
So where does the first leader come from? `RawNode.bootstrap` makes one node the leader of term 1,
with a log of one entry, 1@1, which holds the initial configuration. No other node can lead term 1,
because all others first learn of the cluster from this node, and only one node is bootstrapped. It
appends nothing else in term 1 and only replicates 1@1. Once a quorum has that entry, it steps down
and campaigns for term 2 like any other node (without pre-vote and marked as a transfer, because the
others have just heard from it). If it crashes before that, it finds 1@1, term 1, its own vote and
commit index 0 on disk, and resumes: it cannot have sent anything else. If it never returns, a
majority that holds 1@1 can elect one of its own in term 2, because 1@1 is the same everywhere.

QUARANTINE

All of this assumes that a disk keeps what it has acknowledged. One that is replaced by an older
copy does not, and a leader's messages can reveal that in two ways (`Quarantine`). A heartbeat may
name an entry that this node has acknowledged but lacks. Or the leader's log may differ from what
this node has committed, because another node voted with such a disk. The node then ignores every
message and never campaigns, so to the others it is down. The host makes that permanent. Catching up
would not repair the node, because no leader knows which votes it has lost.

OUT OF SCOPE

The host decides when to take a snapshot, and transfers it. Client sessions belong to the state
machine (thesis 6.3). Nodes are trusted to run this code: `messages.is_plausible` guards against
garbage, not against Byzantine peers.
"""

from raftkv.raft.configuration import (
    AddLearner,
    ConfigChange,
    LeaveJoint,
    PromoteLearner,
    RemoveMember,
    ReplaceMember,
    decode_config_change,
    encode_config_change,
    next_conf_state,
)
from raftkv.raft.durability import Write
from raftkv.raft.errors import (
    BootstrapRefused,
    ConfigChangeRefused,
    DropReason,
    ProposalDropped,
    RaftError,
    ReadDropped,
    RefusalReason,
)
from raftkv.raft.messages import (
    Append,
    AppendResp,
    ConfState,
    Entry,
    EntryId,
    EntryType,
    HardState,
    Heartbeat,
    HeartbeatResp,
    Index,
    Input,
    InstallSnapshot,
    Member,
    Message,
    NodeId,
    PreVote,
    PreVoteResp,
    ReadIndex,
    ReadIndexResp,
    SnapshotBase,
    Term,
    TimeoutNow,
    Vote,
    VoteResp,
    decode_conf_state,
    encode_conf_state,
)
from raftkv.raft.progress import Progress, ProgressState, SnapshotNeeded
from raftkv.raft.rawnode import Positions, RawNode, Ready
from raftkv.raft.roles import Quarantine, ReadState, Role, SoftState
from raftkv.raft.state import Config, Rng

__all__ = [
    "AddLearner",
    "Append",
    "AppendResp",
    "BootstrapRefused",
    "ConfState",
    "Config",
    "ConfigChange",
    "ConfigChangeRefused",
    "DropReason",
    "Entry",
    "EntryId",
    "EntryType",
    "HardState",
    "Heartbeat",
    "HeartbeatResp",
    "Index",
    "Input",
    "InstallSnapshot",
    "LeaveJoint",
    "Member",
    "Message",
    "NodeId",
    "Positions",
    "PreVote",
    "PreVoteResp",
    "Progress",
    "ProgressState",
    "PromoteLearner",
    "ProposalDropped",
    "Quarantine",
    "RaftError",
    "RawNode",
    "ReadDropped",
    "ReadIndex",
    "ReadIndexResp",
    "ReadState",
    "Ready",
    "RefusalReason",
    "RemoveMember",
    "ReplaceMember",
    "Rng",
    "Role",
    "SnapshotBase",
    "SnapshotNeeded",
    "SoftState",
    "Term",
    "TimeoutNow",
    "Vote",
    "VoteResp",
    "Write",
    "decode_conf_state",
    "decode_config_change",
    "encode_conf_state",
    "encode_config_change",
    "next_conf_state",
]
