"""Freezing a host loses nothing that decides what it does next."""

from random import Random

import pytest

from raftkv.raft import Message
from tests.raft import events, scopes
from tests.raft.frozen_hosts import Call, ExploredHost, FrozenHost


@pytest.mark.parametrize("seed", range(3))
def test_frozen_hosts_send_the_same_messages_as_live_ones(seed: int) -> None:
    rng = Random(seed)
    live = {member: ExploredHost(member) for member in events.IDS}
    frozen = {member: FrozenHost.empty(member) for member in events.IDS}
    possible = [scopes.THREE_VOTERS, *scopes.PLAIN.events, *scopes.REMOVAL.events]
    in_flight: list[Message] = []

    def perform(call: Call) -> None:
        sent, result = live[call.member].perform(call), frozen[call.member].after(call)
        assert sent == (result and result[1])
        if result is not None:
            frozen[call.member] = result[0]
            in_flight.extend(result[1])

    for _ in range(1000):
        writing = [host.id for host in live.values() if host.write is not None]
        if writing and rng.random() < 0.7:
            perform(Call(rng.choice(writing), events.finish_write))
        elif in_flight and rng.random() < 0.9:
            message = in_flight.pop(rng.randrange(len(in_flight)))
            perform(Call(message.receiver, events.receive, (message,)))
        else:
            for call in rng.choice(possible).calls:
                perform(call)
    assert max(host.raft.commit_index for host in live.values()) > 5
