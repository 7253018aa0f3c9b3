"""Deliberate bugs in the core that the explorer must find. Each breaks one rule."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from msgspec.structs import replace

from raftkv.raft import AppendResp, Input, PreVote, RawNode, Vote, VoteResp, replication
from raftkv.raft.state import RaftState


@contextmanager
def empty_node_votes() -> Iterator[None]:
    """A node without a log votes, as in the paper."""
    original = RawNode.step

    def step(self: RawNode, message: Input) -> None:
        if not (isinstance(message, PreVote | Vote) and self.log.is_empty):
            original(self, message)
        elif message.term == self.term or self._compare_terms(message):
            self._dispatch(message)

    with patch.object(RawNode, "step", step):
        yield


@contextmanager
def bootstrap_is_not_resumed() -> Iterator[None]:
    """A node that crashed while it led term 1 restarts as a follower."""
    with patch.object(RawNode, "_was_bootstrapping", lambda _: False):
        yield


@contextmanager
def only_voters_campaign() -> Iterator[None]:
    with patch.object(RaftState, "may_campaign", RaftState.is_voter):
        yield


@contextmanager
def old_session_counts() -> Iterator[None]:
    """A leader accepts an acknowledgment from any session of a member."""
    original = replication.on_append_resp

    def on_append_resp(raft: RawNode, response: AppendResp) -> None:
        if progress := raft.progress.get(response.sender):
            original(raft, replace(response, session=progress.session))

    with patch.object(replication, "on_append_resp", on_append_resp):
        yield


@contextmanager
def vote_is_sent_before_it_is_durable() -> Iterator[None]:
    original = RaftState.send

    def send(self: RaftState, message: Input) -> None:
        if isinstance(message, VoteResp):
            self.messages.append(message)
        else:
            original(self, message)

    with patch.object(RaftState, "send", send):
        yield


@contextmanager
def entries_are_acknowledged_before_they_are_durable() -> Iterator[None]:
    with patch.object(RaftState, "send_when_durable", lambda self, ack, _: self.send(ack)):
        yield


@contextmanager
def lost_entries_are_ignored() -> Iterator[None]:
    with patch.object(RaftState, "enter_quarantine", lambda *_: None):
        yield
