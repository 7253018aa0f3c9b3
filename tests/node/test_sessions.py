"""A client gets its session from any member, without a commit."""

import pytest

from raftkv.kv.commands import Once, Put, encode_command
from raftkv.kv.outcomes import SessionRequired, Written
from raftkv.kv.slots import session_name
from raftkv.node.events import WriteRequest
from tests.simulation.scenarios import Script

SESSION_MS = 60_000


@pytest.mark.parametrize("idle_seconds", [1, 2 * SESSION_MS / 1000])
@pytest.mark.parametrize("is_at_leader", [True, False])
def test_the_first_write_to_an_idle_cluster_takes_one_entry(idle_seconds, is_at_leader):
    script = Script(1, 3)
    leader = script.elected(script.voters)
    member = next(each for each in script.voters if (each is leader) == is_at_leader)
    script.until(lambda: member.process.node.core.store.command_level.has_slots, "finalizing")
    idle_until = script.world.now + idle_seconds
    while script.world.now < idle_until:
        script.world.step()

    def write(session):
        key = f"raftkv:{session}:{1:016}:{1:08}:{1:024}".encode()
        data = encode_command(Once(key, bytes(16), SESSION_MS, Put(b"k", b"v")))
        return script.call(member, lambda request, until: WriteRequest(request, data, until))

    last_index = script.raft(leader).last_index
    refusal = write("0" * 20)
    assert isinstance(refusal, SessionRequired)
    assert isinstance(write(session_name("c0ffee", refusal.ends_at_ms)), Written)
    assert script.raft(leader).last_index == last_index + 1
