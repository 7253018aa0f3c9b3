"""Checks the frames that peers send, and passes each message to the part that it is for."""

from collections.abc import Callable
from typing import Any, get_args

from raftkv.node.core import Core
from raftkv.node.events import FrameReceived
from raftkv.node.messages import (
    AdminReply,
    ForwardAdmin,
    ForwardReplies,
    ForwardWrites,
    PeerFrame,
    Report,
    ReportRequest,
    SnapshotMessage,
    SnapshotOffer,
    StateHash,
)
from raftkv.node.parts import Parts
from raftkv.node.turn import Turn
from raftkv.raft import Append, AppendResp, Message, NodeId, TimeoutNow


class Inbox:
    def __init__(self, parts: Parts, turn: Turn) -> None:
        self.frames_dropped = 0  # addressed to another cluster or member id
        self._parts = parts
        self._turn = turn
        self._handlers: dict[type, Callable[[Core, NodeId, Any, float], None]] = {
            **dict.fromkeys(get_args(Message), self._step),
            **dict.fromkeys(get_args(SnapshotMessage), parts.snapshots.on_message),
            ForwardWrites: parts.writes.on_forward,
            ForwardReplies: parts.writes.on_forward_replies,
            ForwardAdmin: parts.admin.on_forward,
            AdminReply: parts.admin.on_reply,
            StateHash: parts.hash_check.on_hash,
            ReportRequest: self._on_report,
            Report: self._on_report,
        }

    def on_frame(self, event: FrameReceived) -> None:
        core, frame, joining = self._parts.core, event.frame, self._parts.joining
        if core is None:
            return
        identity = core.identity
        if frame.receiver != identity.member_id:
            self.frames_dropped += 1
        elif identity.cluster_id == frame.cluster_id:
            self._dispatch(core, frame)
        elif (
            identity.cluster_id is None
            and not joining.is_in_progress
            and any(isinstance(message, Append | SnapshotOffer) for message in frame.messages)
        ):
            joining.adopt(core, frame.cluster_id, lambda _: self._dispatch(core, frame))
        else:
            self.frames_dropped += 1

    def _dispatch(self, core: Core, frame: PeerFrame) -> None:
        for message in frame.messages:
            self._handlers[type(message)](core, frame.sender, message, self._turn.now)

    def _step(self, core: Core, sender: NodeId, message: Message, now: float) -> None:
        """Pass a message to the consensus core, unless this member must ignore it."""
        parts = self._parts
        if message.sender != sender:
            self.frames_dropped += 1
            return
        if type(message) is TimeoutNow and (parts.hand_over.is_draining or parts.health.problem):
            return  # the sender will try another voter, or remain leader
        if type(message) is Append and not parts.supervisor.takes(message):
            return
        self._turn.round_trips.received(message, now)
        core.raft.step(message)
        if parts.snapshots.catch_up.streams and type(message) is AppendResp:
            parts.snapshots.catch_up.on_response(core.raft, message)

    def _on_report(
        self, core: Core, sender: NodeId, message: ReportRequest | Report, now: float
    ) -> None:
        parts = self._parts
        parts.versions.received(sender, message, core.raft, now)
        if isinstance(message, Report):
            parts.snapshots.catch_up.on_report(core.raft, sender, message)
        elif core.raft.is_learner:
            parts.supervisor.check(core, now)  # its promotion depends on this report
        before = parts.reports.condition(sender, now)
        parts.reports.received(sender, message, core.raft, core.store, now)
        if parts.reports.condition(sender, now) != before:
            parts.supervisor.check(core, now)
