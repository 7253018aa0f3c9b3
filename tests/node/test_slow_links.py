"""Whole nodes on slow links."""

from functools import partial

import pytest

from raftkv.kv.commands import GrantLease, KeepLeaseAlive, Put, encode_command
from raftkv.kv.outcomes import LeaseGranted
from raftkv.node.events import WriteRequest
from raftkv.node.messages import SnapshotChunk, SnapshotOffer
from raftkv.node.snapshots import transfer
from tests.node.snapshots import NEVER, leave_behind, snapshots_of
from tests.simulation.cluster import Climate
from tests.simulation.network import Weather
from tests.simulation.scenarios import Script, member_id

pytestmark = pytest.mark.long


def write(script, machine, command):
    encoded = encode_command(command)
    return script.ask(machine, lambda rid, until: WriteRequest(rid, encoded, until))


@pytest.mark.parametrize(("count", "size"), [(40, 100_000), (1500, 2000)])
@pytest.mark.parametrize("at_leader", [True, False])
def test_a_renewal_overtakes_a_backlog_of_writes(count, size, at_leader):
    script = Script(1, 3, Climate(Weather()))
    leader = script.elected(script.voters)
    machine = leader if at_leader else next(m for m in script.voters if m is not leader)
    granted = write(script, machine, GrantLease(5000, 1))
    script.until(partial(bool, granted), "the lease")
    script.cluster.network.narrow(member_id(leader), 1.25e6)
    backlog = [write(script, machine, Put(b"k", bytes(size))) for _ in range(count)]
    script.world.run_until(script.world.now + 0.5)
    started_at = script.world.now
    renewed = write(script, machine, KeepLeaseAlive(granted[0].lease))
    script.until(partial(bool, renewed), "the renewal")
    assert isinstance(renewed[0], LeaseGranted)
    assert script.world.now - started_at < 1.0
    assert not all(backlog)
    script.until(lambda: all(backlog), "the backlog")


def test_a_snapshot_is_sent_once_however_long_its_chunks_take(monkeypatch):
    monkeypatch.setattr(transfer, "CHUNK_BYTES", 16_384)
    script = Script(2, 3, NEVER)
    leader, follower = leave_behind(script, writes=100)
    network, offsets, free_at = script.cluster.network, [], 0.0
    send = network.send

    def send_slowly(frame, channel):
        """Deliver the snapshot's connection in order, and take longer than a stall per chunk."""
        nonlocal free_at
        if not isinstance(frame.messages[0], SnapshotChunk | SnapshotOffer):
            send(frame, channel)
            return
        chunks = [each.offset for each in frame.messages if isinstance(each, SnapshotChunk)]
        offsets.extend(chunks)
        free_at = (
            max(free_at, script.world.now) + 0.01 + 1.2 * transfer.REPEAT_SECONDS * len(chunks)
        )
        script.world.after(free_at - script.world.now, partial(send, frame, channel))

    monkeypatch.setattr(network, "send", send_slowly)
    script.only_links(script.cluster.machines)
    while not snapshots_of(follower).installed_count:
        assert script.world.now < 120
        script.world.step()
    assert len(offsets) == len(set(offsets)) > 8
    assert script.leader() is leader
