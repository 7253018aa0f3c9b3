"""The events that start a step of the explorer, and the calls on hosts that they consist of."""

from dataclasses import dataclass

from msgspec.structs import replace

from raftkv.demo.cluster import ELECTION_TICKS, HEARTBEAT_TICKS, DemoDisk, make_member
from raftkv.demo.describe import describe_conf_state, describe_entry_ids, describe_message
from raftkv.raft import (
    AddLearner,
    AppendResp,
    ConfigChange,
    ConfState,
    Entry,
    HardState,
    Heartbeat,
    Message,
    NodeId,
    PreVote,
    PromoteLearner,
    RemoveMember,
    ReplaceMember,
    Role,
    Vote,
)
from tests.raft.frozen_hosts import Call, ExploredHost, Impossible

IDS = (1, 2, 3)


@dataclass(frozen=True)
class Event:
    """Calls that happen together, or not at all if one is impossible."""

    text: str
    calls: tuple[Call, ...]

    @property
    def member(self) -> NodeId:
        """The member that the event happens to. Calls on others only accompany it."""
        return self.calls[0].member


# ---- events ---------------------------------------------------------------------------------


def bootstraps(member: NodeId, conf: ConfState) -> Event:
    text = f"n{member} bootstraps {describe_conf_state(conf)}"
    return Event(text, (Call(member, _bootstrap, (conf,)),))


def times_out(member: NodeId) -> Event:
    """An election timeout passes in silence: a leader steps down, and any other node campaigns."""
    others = (Call(other, _miss_leader) for other in IDS if other != member)
    return Event(f"n{member} times out", (Call(member, _time_out), *others))


def sends_heartbeats(leader: NodeId) -> Event:
    return Event(f"n{leader} sends heartbeats", (Call(leader, _send_heartbeats),))


def proposes(leader: NodeId) -> Event:
    return Event(f"n{leader} proposes an entry", (Call(leader, _propose),))


def transfers(leader: NodeId, target: NodeId) -> Event:
    text = f"n{leader} transfers leadership to n{target}"
    return Event(text, (Call(leader, _transfer, (target,)),))


def restarts(member: NodeId) -> Event:
    return Event(f"n{member} restarts", (Call(member, _restart),))


def is_wiped(member: NodeId) -> Event:
    return Event(f"n{member} restarts with an empty disk", (Call(member, _wipe),))


def removes(leader: NodeId, member: NodeId) -> Event:
    return _changes(leader, RemoveMember(member), f"removes n{member}")


def promotes(leader: NodeId, member: NodeId) -> Event:
    return _changes(leader, PromoteLearner(member), f"promotes n{member}")


def replaces(leader: NodeId, old: NodeId, new: NodeId) -> Event:
    return _changes(leader, ReplaceMember(old, new), f"replaces n{old} with n{new}")


def adds_again(leader: NodeId, member: NodeId) -> Event:
    change = AddLearner(make_member(member), rejoins=True)
    return _changes(leader, change, f"adds n{member} again")


def adds_copy(leader: NodeId, member: NodeId, state: HardState, log: tuple[Entry, ...]) -> Event:
    """A removed member is added again, and starts from an older copy of its disk."""
    added = adds_again(leader, member)
    text = f"{added.text}, with a copy of its disk that has {describe_entry_ids(log)}"
    return Event(text, (*added.calls, Call(member, _restore, (state, log))))


def is_reverted(member: NodeId, state: HardState, log: tuple[Entry, ...], *, heard: bool) -> Event:
    """A member loses committed entries. If ``heard``, its leader's heartbeat arrives first."""
    text = f"n{member} restarts with a copy of its disk that has {describe_entry_ids(log)}"
    text += ", and hears its leader" if heard else ""
    return Event(text, (Call(member, _revert, (state, log, heard)),))


def arrives_late(ack: AppendResp) -> Event:
    """An acknowledgment arrives after its sender has started a new session."""
    text = f"from an old session arrives {describe_message(ack)}"
    return Event(text, (Call(ack.receiver, _receive_late, (ack,)),))


def _changes(leader: NodeId, change: ConfigChange, text: str) -> Event:
    return Event(f"n{leader} {text}", (Call(leader, _propose_config, (change,)),))


# ---- calls that the explorer makes during a step --------------------------------------------


def receive(host: ExploredHost, *messages: Message) -> None:
    for message in messages:
        # A real node gets a new id with its new disk, and takes no part in the old member's work.
        # This one keeps its id for elections, so only the core's own rule stops a second vote.
        if not host.is_wiped or isinstance(message, PreVote | Vote):
            host.raft.step(message)


def finish_write(host: ExploredHost) -> list[Message]:
    return host.finish_write()


def crash_in_write(host: ExploredHost, entries_kept: int | None) -> None:
    """Restart with the start of the write in flight, or with none of it.

    `raftkv.storage.wal` splits a write into frames, and a crash leaves any number of whole frames.
    Each has at least one of the entries, and the hard state with a commit index within the log.
    """
    write = host.write
    assert write is not None
    if entries_kept is not None:
        state, entries = write.hard_state, write.entries[:entries_kept]
        if state is not None and entries:
            state = replace(state, commit=min(state.commit, entries[-1].index))
        host.write_to_disk(replace(write, hard_state=state, entries=entries))
    _restart(host)


# ---- calls of events ------------------------------------------------------------------------


def _require(condition: bool) -> None:
    if not condition:
        raise Impossible


def _bootstrap(host: ExploredHost, conf: ConfState) -> None:
    _require(not host.is_wiped)
    host.raft.bootstrap(conf)


def _time_out(host: ExploredHost) -> None:
    if host.raft.role.kind is Role.LEADER:
        for _ in range(ELECTION_TICKS):
            host.raft.tick()
    else:
        _require(host.raft.may_campaign)
        host.raft.campaign()


def _miss_leader(host: ExploredHost) -> None:
    while host.raft.role.kind is Role.FOLLOWER and host.raft.hears_leader:
        host.raft.tick()


def _send_heartbeats(host: ExploredHost) -> None:
    _require(host.raft.role.kind is Role.LEADER)
    for _ in range(HEARTBEAT_TICKS):
        host.raft.tick()


def _propose(host: ExploredHost) -> None:
    host.raft.propose(b"x")


def _propose_config(host: ExploredHost, change: ConfigChange) -> None:
    host.raft.propose_config(change)


def _transfer(host: ExploredHost, target: NodeId) -> None:
    _require(host.raft.role.kind is Role.LEADER and host.raft.conf_state.has_voter(target))
    host.raft.transfer_leader(target)


def _receive_late(host: ExploredHost, ack: AppendResp) -> None:
    progress = host.raft.progress.get(ack.sender)
    _require(progress is not None and progress.session != ack.session)
    host.raft.step(ack)


def _restart(host: ExploredHost) -> None:
    host.crash()
    host.start()


def _restore(host: ExploredHost, state: HardState, log: tuple[Entry, ...]) -> None:
    host.disk = DemoDisk(state, entries=list(log))
    _restart(host)


def _revert(host: ExploredHost, state: HardState, log: tuple[Entry, ...], heard: bool) -> None:
    raft = host.raft
    commit, leader = raft.commit_index, raft.leader_id
    _require(leader not in (None, host.id) and commit > len(log))
    heartbeat = Heartbeat(leader, host.id, raft.term, 1, commit, 0, 0, raft.term_of(commit))
    _restore(host, state, log)
    if heard:
        host.raft.step(heartbeat)


def _wipe(host: ExploredHost) -> None:
    _require(bool(host.disk.entries))
    host.is_wiped = True
    _restore(host, HardState(), ())
