"""Commands that send input to a node's core and process its output."""

from typing import Final

from raftkv.demo.cluster import ELECTION_TICKS, HEARTBEAT_TICKS, make_conf, make_member
from raftkv.demo.command import (
    NODE_ID_MAX,
    TEXT_CHARACTERS_MAX,
    CommandSet,
    DemoError,
    UsageError,
    command,
    parse_id,
    parse_ids,
    parse_number,
)
from raftkv.demo.describe import describe_conf_state, describe_entry_id, describe_id
from raftkv.raft import (
    AddLearner,
    ConfigChange,
    LeaveJoint,
    PreVote,
    PromoteLearner,
    RemoveMember,
    ReplaceMember,
    Role,
)

_TIME: Final = "Time"
_REQUESTS: Final = "Requests"
_MEMBERS: Final = "Members"
_SNAPSHOTS: Final = "Snapshots"
_HOST_LOOP: Final = "Host loop"
_TICKS_MAX: Final = 1000


class Inputs(CommandSet):
    # ---- time -------------------------------------------------------------------------------

    @command(_TIME, "timeout N")
    def timeout(self, node: str) -> None:
        """Advance node N's clock by an election timeout.

        A follower then campaigns. A leader that has not heard from a majority steps down.
        """
        self.cluster.tick(self.running_host(node).id, ELECTION_TICKS)

    @command(_TIME, "heartbeat N")
    def heartbeat(self, node: str) -> None:
        """Advance node N's clock by a heartbeat interval."""
        self.cluster.tick(self.running_host(node).id, HEARTBEAT_TICKS)

    @command(_TIME, "tick N [COUNT]")
    def tick(self, node: str, count: str = "1") -> None:
        """Advance N's clock by COUNT ticks (heartbeat interval: 3, election timeout: 10)."""
        host = self.running_host(node)
        self.cluster.tick(host.id, parse_number(count, 1, _TICKS_MAX))

    @command(_TIME, "miss IDS")
    def miss(self, nodes: str) -> None:
        """Make these nodes time out on their leader, and drop their pre-votes.

        A node that has recently heard from a leader ignores candidates. These nodes will not.
        """
        hosts = [self.running_host(str(node)) for node in parse_ids(nodes)]
        for host in hosts:
            self.cluster.tick(host.id, ELECTION_TICKS)
            self.cluster.take_ready(host.id)
        self.cluster.in_flight = [m for m in self.cluster.in_flight if not isinstance(m, PreVote)]

    # ---- requests ---------------------------------------------------------------------------

    @command(_REQUESTS, "campaign N")
    def campaign(self, node: str) -> None:
        """Make node N campaign now, as if its election timeout had expired."""
        self.raft(node).campaign()

    @command(_REQUESTS, "propose N TEXT", takes_text=True)
    def propose(self, node: str, text: str) -> None:
        """Ask node N to append TEXT to the log. Only a leader accepts."""
        if len(text) > TEXT_CHARACTERS_MAX:
            raise UsageError(f"propose: TEXT has more than {TEXT_CHARACTERS_MAX} characters")
        entry_id = self.raft(node).propose(text.encode(errors="backslashreplace"))
        self.say(f"{describe_id(parse_id(node))} appends {describe_entry_id(entry_id)} {text}")

    @command(_REQUESTS, "read N CONTEXT")
    def read(self, node: str, context: str) -> None:
        """Request a read index from node N. CONTEXT is a number that identifies the read.

        The result includes CONTEXT, so use a different number for each read.
        """
        self.raft(node).read_index(parse_number(context))

    @command(_REQUESTS, "transfer N TARGET")
    def transfer(self, node: str, target: str) -> None:
        """Ask the leader N to transfer leadership to TARGET."""
        raft = self.raft(node)
        if raft.role.kind is not Role.LEADER:
            raise DemoError(f"{describe_id(raft.id)} is not the leader; see `status`")
        to = parse_id(target)
        if to == raft.id or to not in raft.conf_state.voters:
            raise DemoError(f"{describe_id(to)} is not another voter")
        raft.transfer_leader(to)

    @command(_REQUESTS, "bootstrap N VOTERS")
    def bootstrap(self, node: str, voters: str) -> None:
        """Bootstrap a cluster of VOTERS on the empty node N."""
        self.raft(node).bootstrap(make_conf(parse_ids(voters)))

    # ---- members ----------------------------------------------------------------------------

    def _change(self, node: str, change: ConfigChange) -> None:
        raft = self.raft(node)
        entry_id = raft.propose_config(change)
        conf = describe_conf_state(raft.conf_state)
        self.say(f"{describe_id(raft.id)} appends {describe_entry_id(entry_id)} {conf}")

    @command(_MEMBERS, "add N ID [name=NAME] [auto=true]")
    def add(self, node: str, learner: str, name: str = "", auto: str = "") -> None:
        """Ask the leader N to add ID as a learner, which receives the log but does not vote.

        Create ID with `empty` first. With auto=true, `promotable` lists it once it has caught up.
        """
        self._change(
            node,
            AddLearner(make_member(parse_number(learner, 0, NODE_ID_MAX), name), auto == "true"),
        )

    @command(_MEMBERS, "promote N ID")
    def promote(self, node: str, learner: str) -> None:
        """Ask the leader N to make the learner ID a voter."""
        self._change(node, PromoteLearner(parse_id(learner)))

    @command(_MEMBERS, "remove N ID")
    def remove(self, node: str, member: str) -> None:
        """Ask the leader N to remove ID permanently."""
        self._change(node, RemoveMember(parse_id(member)))

    @command(_MEMBERS, "swap N OLD NEW")
    def swap(self, node: str, old: str, new: str) -> None:
        """Ask the leader N to replace the voter OLD with the learner NEW, by joint consensus."""
        self._change(node, ReplaceMember(parse_id(old), parse_id(new)))

    @command(_MEMBERS, "leave N")
    def leave(self, node: str) -> None:
        """Ask leader N to leave the joint configuration. Leaders also do this automatically."""
        self._change(node, LeaveJoint())

    @command(_MEMBERS, "promotable N")
    def promotable(self, node: str) -> None:
        """Show the learners that the leader N can promote now."""
        learners = self.raft(node).learners_to_promote()
        self.say(",".join(map(describe_id, learners)) or "none")

    # ---- snapshots --------------------------------------------------------------------------

    @command(_SNAPSHOTS, "snapshot N")
    def snapshot(self, node: str) -> None:
        """Save N's applied state to its disk as a snapshot."""
        host = self.running_host(node)
        if not host.state or host.raft.log.is_installing:
            raise DemoError(f"{describe_id(host.id)} has no applied state to snapshot")
        base = host.take_snapshot()
        self.say(f"{describe_id(host.id)} has a snapshot of {describe_entry_id(base.last)}")

    @command(_SNAPSHOTS, "compact N INDEX")
    def compact(self, node: str, index: str) -> None:
        """Drop the entries up to INDEX from N's memory, but only those already applied."""
        self.raft(node).compact(parse_number(index))

    @command(_SNAPSHOTS, "send_snapshots N")
    def send_snapshots(self, node: str) -> None:
        """Send the snapshots that N's core has requested. `settle` does this too."""
        host = self.running_host(node)
        if not self.cluster.send_needed_snapshots(host):
            raise DemoError(f"{describe_id(host.id)} has not requested a snapshot")

    @command(_SNAPSHOTS, "send_snapshot N PEER")
    def send_snapshot(self, node: str, peer: str) -> None:
        """Send N's latest snapshot to PEER, even if none was requested."""
        host = self.running_host(node)
        if host.newest_snapshot().last.index == 0:
            raise DemoError(f"{describe_id(host.id)} has no snapshot; run: snapshot {host.id}")
        self.cluster.send_snapshot(host.id, parse_id(peer))

    @command(_SNAPSHOTS, "snapshot_failed N PEER")
    def snapshot_failed(self, node: str, peer: str) -> None:
        """Report to N's core that the snapshot for PEER could not be sent."""
        self.raft(node).snapshot_failed(parse_id(peer))

    # ---- the host loop ----------------------------------------------------------------------

    @command(_HOST_LOOP, "settle [IDS]")
    def settle(self, nodes: str = "") -> None:
        """Deliver, write and apply until the cluster is idle. No time passes.

        With IDS, only these nodes run, and messages to the others stay in flight.
        """
        self.cluster.settle([self.host(str(n)).id for n in parse_ids(nodes)] if nodes else None)

    @command(_HOST_LOOP, "ready N")
    def ready(self, node: str) -> None:
        """Take N's pending output: send its messages and start its disk write.

        The write stays in flight until `persist` completes it.
        """
        host = self.running_host(node)
        self.cluster.take_ready(host.id)

    @command(_HOST_LOOP, "persist N")
    def persist(self, node: str) -> None:
        """Complete N's disk write, and send the messages that waited for it."""
        host = self.running_host(node)
        if host.write is None:
            raise DemoError(f"{describe_id(host.id)} has no write; run `ready {host.id}`")
        self.cluster.finish_write(host.id)

    @command(_HOST_LOOP, "apply N")
    def apply(self, node: str) -> None:
        """Apply the committed entries that N's core has handed out."""
        self.running_host(node).apply()
