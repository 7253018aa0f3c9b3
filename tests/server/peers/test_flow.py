"""Flows through a simulated bottleneck: they use its rate, share it, and keep its queue short."""

import pytest

from raftkv.server.peers.flow import RECEIPT_BYTES, Flow
from tests.simulation.world import World

PACKET_BYTES = 4096


class Bottleneck:
    def __init__(self, bytes_per_second, round_trip_seconds):
        self.world = World(1)
        self.bytes_per_second, self.round_trip_seconds = bytes_per_second, round_trip_seconds
        self.longest_queue_seconds = self._free_at = 0.0
        self._congested_flows = set()

    def connect(self, data):
        """Send ``data`` on a new flow, and return the buffer at which it arrives."""
        received = bytearray()

        def arrive(packet):
            received.extend(packet)
            if len(received) % RECEIPT_BYTES < len(packet) or len(received) == 12:
                flow.on_receipt(len(received))
            if len(received) == 12:  # the opening
                for start in range(12, len(data), 1_000_000):
                    frame = data[start : start + 1_000_000]
                    flow.send((frame[:12], frame[12:]), len(frame))

        def write(parts):
            now, data = self.world.now, b"".join(parts)
            for start in range(0, len(data), PACKET_BYTES):
                packet = data[start : start + PACKET_BYTES]
                self._free_at = max(self._free_at, now) + len(packet) / self.bytes_per_second
                delay = self._free_at - now + self.round_trip_seconds
                self.world.after(delay, lambda packet=packet: arrive(packet))
            self.longest_queue_seconds = max(self.longest_queue_seconds, self._free_at - now)

        flow = Flow(write, lambda: self.world.now, self._congested_flows)
        flow.send((data[:12],), 12)
        return received

    def run(self, seconds):
        self.world.run_until(self.world.now + seconds)


@pytest.mark.parametrize(("rate", "round_trip"), [(5e5, 0.002), (2.5e6, 0.02), (2.5e6, 0.15)])
def test_a_flow_uses_the_rate_without_filling_the_queue(rate, round_trip):
    link = Bottleneck(rate, round_trip)
    data = bytes(range(251)) * int(rate * 8 / 251)
    received = link.connect(data)
    link.run(9.5)
    assert received == data
    assert link.longest_queue_seconds < 0.22  # the election timeout less a heartbeat interval


@pytest.mark.parametrize(("later_seconds", "share"), [(0, 0.45), (2, 0.05)])
def test_two_flows_share_the_rate_and_the_queue_stays_short(later_seconds, share):
    """A flow that connects under load mistakes the queue for distance, and takes more."""
    link = Bottleneck(2.5e6, 0.02)
    first = link.connect(bytes(30_000_000))
    link.run(later_seconds)
    second = link.connect(bytes(30_000_000))
    link.run(6)
    before = len(first), len(second)
    link.run(2)
    assert min(len(first) - before[0], len(second) - before[1]) > share * 2 * 2.5e6
    assert link.longest_queue_seconds < 0.22


def test_a_flow_recovers_its_rate_when_the_path_becomes_longer():
    link = Bottleneck(2.5e6, 0.002)
    received = link.connect(bytes(30_000_000))
    link.run(1)
    link.round_trip_seconds = 0.15
    link.run(6)
    before = len(received)
    link.run(2)
    assert len(received) - before > 0.8 * 2 * 2.5e6
