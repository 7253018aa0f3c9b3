"""A simulated cluster on small volumes."""

from itertools import count

from raftkv.kv.commands import Compact, DeleteRange, Put, Txn, encode_command
from raftkv.node.events import WriteRequest
from raftkv.node.messages import Failure, FailureCode
from tests.simulation.cluster import Climate
from tests.simulation.network import Weather
from tests.simulation.scenarios import Script
from tests.simulation.volumes import Volumes

MIB = 1 << 20
VOLUME_BYTES = 32 * MIB


class OnVolumes(Script):
    """A cluster at the current command level, with real stores on small volumes."""

    def __init__(self, directory, size, climate=None, spare=0):
        super().__init__(
            1, size, climate or Climate(Weather()), spare=spare, lmdb_directory=directory
        )
        self.volumes = Volumes(self.cluster, VOLUME_BYTES)
        self.first = self.elected(self.voters)
        self.followers = [each for each in self.voters if each is not self.first]
        self.until(lambda: all(store(m).command_level.number >= 3 for m in self.voters), "level 3")

    def apply(self, command):
        data = encode_command(command)
        return self.call(self.first, lambda request, until: WriteRequest(request, data, until))

    def put(self, number, key_bytes=16, value_bytes=2100):
        """Write about 100 kB, and return whether that was accepted."""
        keys = range(min(128, 100_000 // (key_bytes + value_bytes)))
        value = bytes(value_bytes)
        puts = [Put((b"k%05d/%03d" % (number, each)).ljust(key_bytes), value) for each in keys]
        result = self.apply(Txn((), tuple(puts), (), 1000, 0))
        assert not isinstance(result, Failure) or result.code is FailureCode.QUOTA, result
        return not isinstance(result, Failure)

    def fill(self, *sizes):
        return next(number for number in count() if not self.put(number, *sizes))

    def delete_all(self):
        self.apply(DeleteRange(b"k", b"l", 0xFFFF))
        self.apply(Compact(store(self.first).revision))

    def wait(self, seconds):
        self.world.run_until(self.world.now + seconds)

    def close(self):
        for machine in self.cluster.machines:
            machine.engines._close()


def node(machine):
    return machine.process.node


def store(machine):
    return node(machine).core.store
