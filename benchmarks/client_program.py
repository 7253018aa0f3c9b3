"""The workloads of a blocking Python client that have a size: locks, many keys and settings.

usage: python client_program.py raftkv|etcd PORT

A line of input such as `range:1000 0.25` names a workload, its arguments, and for how many seconds
to repeat it. The output is that of `python_program.py`, and this imports as little as that does.
"""

# ruff: noqa: PLC0415 - each environment has only its own clients

import json
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import batched, count, islice
from pathlib import Path
from threading import BoundedSemaphore
from time import monotonic, sleep  # noqa: TID251 - a holder sleeps instead of working

PREFIX = "k/"
VALUE_BYTES = 256
VALUE = b"x" * VALUE_BYTES
LARGE_KEY = "large"
SETTINGS_PREFIX = "settings/"
_LOCK_SECONDS_MAX = 120


def key_of(number, prefix=PREFIX):
    return f"{prefix}{number:08d}"


class RaftKV:
    def __init__(self, port):
        from raftkv.client import SyncClient

        self.client = SyncClient(f"127.0.0.1:{port}")

    def put(self, key, value):
        return self.client.put(key, value).revision

    def batch(self, keys, value):
        with self.client.batch() as batch:
            for key in keys:
                batch.put(key, value)

    def range(self, prefix):
        return [item.value for item in self.client.range(prefix)]

    def stream(self, prefix):
        return [item.value for item in self.client.stream(prefix)]

    def cache(self, prefix):
        with self.client.cache(prefix) as cache:
            return [item.value for item in cache.items()]

    def replay(self, first_revision, events):
        with self.client.watch(prefix=PREFIX, from_revision=first_revision - 1) as watch:
            return [event.item.value for event in islice(watch, events)]

    def lock(self):
        return self.client.lock("job")

    def semaphore(self, limit):
        return self.client.semaphore(f"jobs-{limit}", limit=limit)


class Etcd:
    def __init__(self, port):
        import pyetcd

        unlimited = [("grpc.max_receive_message_length", -1)]
        self.client = pyetcd.client("127.0.0.1", port, grpc_options=unlimited)

    def put(self, key, value):
        return self.client.put(key, value).header.revision

    def batch(self, keys, value):
        for some in batched(keys, 125, strict=False):
            puts = [self.client.transactions.put(key, value) for key in some]
            self.client.transaction([], puts, [])

    def range(self, prefix):
        return [value for value, _ in self.client.get_prefix(prefix)]

    def stream(self, prefix):
        return self.range(prefix)

    def cache(self, prefix):
        return list({about.key: value for value, about in self.client.get_prefix(prefix)}.values())

    def replay(self, first_revision, events):
        watch, cancel = self.client.watch_prefix(PREFIX, start_revision=first_revision)
        values = [event.value for event in islice(watch, events)]
        cancel()
        return values

    @contextmanager
    def lock(self):
        lock = self.client.lock("job")
        # Its own `with` gives up after 10 s, and then runs the block without the lock.
        assert lock.acquire(_LOCK_SECONDS_MAX)
        yield
        assert lock.release()


@dataclass
class Settings:
    limits: dict[str, int]


class Workloads:
    """Each method runs once, checks the result, and returns the name and seconds of its row."""

    def __init__(self, connect):
        self._connect = connect
        self._system = connect()
        self._rivals = []  # the clients that contend for a lock
        self._first_revision = 0  # of the last fill
        self._versions = count(1)

    def fill(self, keys):
        self._first_revision = self._system.put(key_of(0), VALUE)
        self._system.batch(map(key_of, range(1, keys)), VALUE)
        return "", 0

    def fill_large(self, size):
        self._system.put(LARGE_KEY, b"x" * size)
        return "", 0

    def range(self, keys):
        return f"`range` of {keys:,} keys", _read(keys, self._system.range, PREFIX)

    def stream(self, keys):
        return f"`stream` of {keys:,} keys", _read(keys, self._system.stream, PREFIX)

    def cache(self, keys):
        return f"`cache` of {keys:,} keys", _read(keys, self._system.cache, PREFIX)

    def replay(self, events):
        seconds = _read(events, self._system.replay, self._first_revision, events)
        return f"`watch` replays {events:,} events", seconds

    def batch(self, puts):
        keys = [key_of(number, "batch/") for number in range(puts)]
        value = str(next(self._versions)).encode().ljust(VALUE_BYTES, b"x")
        seconds, _ = _timed(self._system.batch, keys, value)
        assert self._system.range("batch/") == [value] * puts, "wrong values were written"
        return f"`batch` of {puts:,} puts", seconds

    def free_lock(self):
        return "a free lock", _timed(_enter, self._system.lock)[0]

    def free_permit(self, limit):
        seconds, _ = _timed(_enter, self._system.semaphore, limit)
        return f"a free permit of {limit:,}, taken and released", seconds

    def handover(self, clients, holds):
        seconds = self._contend(lambda system: system.lock(), 1, clients, holds, 0)
        return f"a lock passed {holds} times among {clients} clients", seconds

    def semaphore(self, limit, clients, holds, hold_ms):
        seconds = self._contend(lambda each: each.semaphore(limit), limit, clients, holds, hold_ms)
        name = f"a semaphore of {limit}, {holds} holds of {hold_ms} ms by {clients} clients"
        return name, seconds

    def fill_settings(self, keys):
        self._system.batch((_setting(number) for number in range(keys)), b"0")
        return "", 0

    def load_settings(self, keys):
        started_at = monotonic()
        with self._system.client.settings(SETTINGS_PREFIX, Settings) as settings:
            seconds = monotonic() - started_at
            assert len(settings.value.limits) == keys, "settings are missing"
        return "", seconds

    def change_settings(self, changes):
        with self._system.client.settings(SETTINGS_PREFIX, Settings) as settings:
            started_at = monotonic()
            for version in islice(self._versions, changes):
                settings.wait_for(self._system.put(_setting(0), str(version)))
                assert settings.value.limits[key_of(0, "")] == version, "a change is missing"
            return "", (monotonic() - started_at) / changes

    def _contend(self, block, limit, clients, holds, hold_ms):
        """Return how long ``clients`` take for ``holds``, of which ``limit`` may overlap."""
        while len(self._rivals) < clients:
            self._rivals.append(self._connect())
            self._rivals[-1].range("none/")  # this opens its connection
        holders = BoundedSemaphore(limit)

        def work(system):
            for _ in range(holds // clients):
                with block(system):
                    assert holders.acquire(blocking=False), f"more than {limit} holders"
                    sleep(hold_ms / 1000)
                    holders.release()
            return holds // clients

        with ThreadPoolExecutor(clients) as pool:
            seconds, done = _timed(lambda: sum(pool.map(work, self._rivals[:clients])))
        assert done == holds
        return seconds


def _timed(call, *arguments):
    started_at = monotonic()
    result = call(*arguments)
    return monotonic() - started_at, result


def _read(expected, call, *arguments):
    seconds, values = _timed(call, *arguments)
    assert values == [VALUE] * expected, f"{len(values)} values of {expected}, or wrong ones"
    return seconds


def _enter(block, *arguments):
    with block(*arguments):
        pass


def _setting(number):
    return key_of(number, f"{SETTINGS_PREFIX}limits/")


def peak_mib(pid="self"):
    """Return the peak resident memory of a running process."""
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024


def main(system, port):
    workloads = Workloads(lambda: {"raftkv": RaftKV, "etcd": Etcd}[system](port))
    for workload, seconds in map(str.split, sys.stdin):
        method, *arguments = workload.replace("-", "_").split(":")
        ends_at, taken = monotonic() + float(seconds), []
        while not taken or monotonic() < ends_at:
            name, took = getattr(workloads, method)(*map(int, arguments))
            taken.append(took)
        mean_ms = 1e3 * sum(taken) / len(taken)
        found = {"name": name, "unit": "ms", "value": mean_ms, "requests": len(taken)}
        print(json.dumps(found), flush=True)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
