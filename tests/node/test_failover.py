"""How long writes are unavailable after the leader is killed, in virtual time."""

from statistics import median

from raftkv.kv.commands import Put, encode_command
from raftkv.kv.outcomes import Written
from raftkv.node.events import WriteRequest
from tests.simulation.scenarios import Script

FAILOVER_SECONDS_MEDIAN_MAX = 1.0
COMMAND = encode_command(Put(b"k", b"v"))


def failover_seconds(seed: int) -> float:
    """Kill the leader, and return the time until a write through a follower is acknowledged."""
    script = Script(seed, size=3)
    leader = script.elected(script.voters)
    follower = next(machine for machine in script.voters if machine is not leader)
    killed_at = script.world.now
    script.cluster.kill(leader)
    for _ in range(3):  # a write that was forwarded to the dead leader fails
        result = script.call(follower, lambda rid, until: WriteRequest(rid, COMMAND, until))
        if isinstance(result, Written):
            return script.world.now - killed_at
    raise AssertionError(f"seed {seed}: {result}")


def test_writes_resume_within_a_second() -> None:
    assert median(map(failover_seconds, range(9))) <= FAILOVER_SECONDS_MEDIAN_MAX
