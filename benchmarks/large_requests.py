"""Single requests over very many keys, and what each does to an otherwise idle cluster.

Every request goes to the leader, and its response is checked. During it, `probe` measures how long
the members take to respond, until all of them have applied the request. Each request that deletes
the keys gets a new cluster, so that no history of an earlier one counts as memory.

`python -m benchmarks.large_requests` runs chosen requests and writes nothing.
"""

import asyncio
import json
import signal
import sys
from base64 import b64encode
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from queue import SimpleQueue
from time import perf_counter
from typing import Final

import click
import grpc

from benchmarks.probe import Probe
from benchmarks.samples import Measured, Recorder
from benchmarks.systems import Etcd, RaftKV, SystemType, leader_first
from raftkv.server.etcd import rpc_pb2 as rpc
from tests.support.cluster import NodeProcess

PART: Final = "Large requests"
SIZES: Final = (60_000, 600_000)
_PREFIX: Final = b"/large/"
_END: Final = b"/large0"
_VALUE: Final = b"v" * 100
_LEASE: Final = 1
_TXN_PUTS: Final = 128
_LOADERS: Final = 8
_REFUSED_BYTES: Final = 1_500_000
_SECONDS_MAX: Final = 120.0
_PROBE_SECONDS: Final = 0.005
_MIB: Final = 2**20
_HEADING: Final = (
    f"{'system':<7}{'keys':>8}  {'request':<15}{'ms':>7}  {'longest /livez, ms':>20}  elections"
    f"  {'resident MiB':>17}  {'without files':>17}  (leader first)"
)


class Client:
    """Sends the requests over ``keys`` keys. Each method returns its duration in seconds."""

    def __init__(self, nodes: Sequence[NodeProcess], keys: int) -> None:
        """The first of ``nodes`` receives the requests."""
        self.nodes = nodes
        self.keys = keys
        options = [("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0)]
        self._channels = [grpc.insecure_channel(f"127.0.0.1:{n.port}", options) for n in nodes]

    def close(self) -> None:
        for channel in self._channels:
            channel.close()

    def load(self, *, has_lease: bool) -> float:
        if has_lease:
            self._call("Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=_LEASE, TTL=3600))

        def put(first: int) -> None:
            request = rpc.TxnRequest()
            for number in range(first, min(first + _TXN_PUTS, self.keys)):
                each = request.success.add().request_put
                each.key, each.value = b"%s%09d" % (_PREFIX, number), _VALUE
                each.lease = _LEASE if has_lease else 0
            self._call("KV/Txn", request)

        began = perf_counter()
        with ThreadPoolExecutor(_LOADERS) as pool:
            list(pool.map(put, range(0, self.keys, _TXN_PUTS)))
        return perf_counter() - began

    def read(self) -> float:
        response, seconds = self._call("KV/Range", rpc.RangeRequest(key=_PREFIX, range_end=_END))
        _expect("keys read", len(rpc.RangeResponse.FromString(response).kvs), self.keys)
        return seconds

    def read_json(self) -> float:
        request = {"key": b64encode(_PREFIX).decode(), "range_end": b64encode(_END).decode()}
        response, seconds = self._post("/v3/kv/range", json.dumps(request).encode(), 200)
        _expect("values read", response.count(b64encode(_VALUE)), self.keys)
        return seconds

    def count(self) -> float:
        began = perf_counter()
        _expect("keys counted", self._count(0), self.keys)
        return perf_counter() - began

    def refused_txn(self) -> float:
        operation = b'{"request_put":{}}'
        operations = b",".join([operation] * (_REFUSED_BYTES // (len(operation) + 1)))
        response, seconds = self._post("/v3/kv/txn", b'{"success":[%s]}' % operations, 400)
        if b"too many operations" not in response:
            raise RuntimeError(f"refused for another reason: {response[:200]!r}")
        return seconds

    def delete(self) -> float:
        request = rpc.DeleteRangeRequest(key=_PREFIX, range_end=_END)
        response, seconds = self._call("KV/DeleteRange", request)
        _expect("keys deleted", rpc.DeleteRangeResponse.FromString(response).deleted, self.keys)
        return seconds

    def watched_delete(self) -> float:
        """Delete the keys, and wait until a watcher has received all their previous values."""
        requests: SimpleQueue[bytes | None] = SimpleQueue()
        create = rpc.WatchCreateRequest(key=_PREFIX, range_end=_END, prev_kv=True)
        requests.put(rpc.WatchRequest(create_request=create).SerializeToString())
        watch = self._channels[0].stream_stream("/etcdserverpb.Watch/Watch")
        responses = watch(iter(requests.get, None), timeout=_SECONDS_MAX)

        def receive() -> float:
            keys: set[bytes] = set()
            for response in responses:
                received_at = perf_counter()
                events = rpc.WatchResponse.FromString(response).events
                keys.update(each.kv.key for each in events if each.prev_kv.value == _VALUE)
                if len(keys) == self.keys or not events:
                    break
            _expect("previous values received", len(keys), self.keys)
            return received_at

        with ThreadPoolExecutor(1) as pool:
            try:
                next(responses)  # the watch was created
                receiving, began = pool.submit(receive), perf_counter()
                self.delete()
                return receiving.result() - began
            finally:
                requests.put(None)
                responses.cancel()

    def revoke(self) -> float:
        return self._call("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=_LEASE))[1]

    def wait_applied(self, *, is_empty: bool) -> None:
        """Wait until every member has applied all writes, and check whether keys are left."""
        for member in range(len(self.nodes)):
            last = rpc.RangeRequest(key=b"%s%09d" % (_PREFIX, self.keys - 1), count_only=True)
            found = rpc.RangeResponse.FromString(self._call("KV/Range", last, member)[0]).count
            _expect("copies of the last key", found, 0 if is_empty else 1)
            if is_empty:
                _expect("keys left", self._count(member), 0)

    def term(self) -> int:
        """Return the highest term of any member."""
        return max(
            rpc.StatusResponse.FromString(
                self._call("Maintenance/Status", rpc.StatusRequest(), member)[0]
            ).raftTerm
            for member in range(len(self.nodes))
        )

    def _count(self, member: int) -> int:
        request = rpc.RangeRequest(key=_PREFIX, range_end=_END, count_only=True)
        return rpc.RangeResponse.FromString(self._call("KV/Range", request, member)[0]).count

    def _call(self, method: str, request, member: int = 0) -> tuple[bytes, float]:
        """Return the undecoded response and the seconds that it took."""
        call = self._channels[member].unary_unary(f"/etcdserverpb.{method}")
        began = perf_counter()
        try:
            return call(request.SerializeToString(), timeout=_SECONDS_MAX), perf_counter() - began
        except grpc.RpcError as error:
            raise RuntimeError(f"{method}: {error.code().name} {error.details()}") from None

    def _post(self, path: str, body: bytes, status: int) -> tuple[bytes, float]:
        connection = HTTPConnection("127.0.0.1", self.nodes[0].port, timeout=_SECONDS_MAX)
        with closing(connection):
            began = perf_counter()
            connection.request("POST", path, body)
            response = connection.getresponse()
            content = response.read()
            seconds = perf_counter() - began
        if response.status != status:
            raise RuntimeError(f"{path}: {response.status} {content[:200]!r}")
        return content, seconds


@dataclass(frozen=True)
class Request:
    name: str  # on the command line
    title: str
    send: Callable[[Client], float]
    deletes: bool = False
    has_lease: bool = False


REQUESTS: Final = (
    Request("count", "count", Client.count),
    Request("refused-txn", "refuse a JSON transaction of 1.5 MB", Client.refused_txn),
    Request("read", "read over gRPC", Client.read),
    Request("read-json", "read as JSON", Client.read_json),
    Request("delete", "delete", Client.delete, deletes=True),
    Request("watched-delete", "delete under a watch", Client.watched_delete, deletes=True),
    Request("revoke", "revoke the lease", Client.revoke, deletes=True, has_lease=True),
)


def memory_allowed(keys: int) -> int:
    """Return the bytes that docs/sizing.md recommends for a node with ``keys`` keys."""
    return 128 * _MIB + 450 * keys


def batches(requests: Sequence[Request]) -> list[list[Request]]:
    """Group the requests so that each group needs the keys loaded only once."""
    groups: list[list[Request]] = []
    for request in requests:
        if not groups or groups[-1][-1].deletes:
            groups.append([])
        groups[-1].append(request)
    return groups


async def run_all(
    systems: Sequence[SystemType],
    directory: Path,
    rounds: int,
    recorder: Recorder,
    *,
    sizes: Sequence[int] = SIZES,
    requests: Sequence[Request] = REQUESTS,
) -> None:
    """Run all rounds, alternating the order of the systems."""
    allowed = " and ".join(f"{memory_allowed(n) / _MIB:.0f} MiB for {n:,} keys" for n in sizes)
    recorder.log(f"The sizing table in docs/sizing.md allows {allowed}.")
    recorder.log(_HEADING)
    for keys in sizes:
        for number in range(rounds):
            for system in systems if number % 2 == 0 else systems[::-1]:
                for batch in batches(requests):
                    with recorder.guard(system.name, f"loading {keys:,} keys for {batch[-1].name}"):
                        async with system(directory) as running:
                            nodes = await leader_first(running)
                            with closing(Client(nodes, keys)) as client:
                                await asyncio.to_thread(_run, client, batch, system.name, recorder)


def _run(client: Client, batch: Sequence[Request], system: str, recorder: Recorder) -> None:
    has_lease = batch[-1].has_lease
    _measure(client, Request("(load)", "", lambda c: c.load(has_lease=has_lease)), system, recorder)
    for request in batch:
        what = f"{client.keys:,} keys: {request.title}"
        with recorder.guard(system, what):
            _measure(client, request, system, recorder)


def _measure(client: Client, request: Request, system: str, recorder: Recorder) -> None:
    """Log the request's duration, the change of term, and what the probe saw.

    The line is also logged if the request fails, because it usually shows why.
    """
    term, seconds = client.term(), float("nan")
    probe = Probe(client.nodes, _PROBE_SECONDS)
    try:
        seconds = request.send(client)
        client.wait_applied(is_empty=request.deletes)
    finally:
        peaks = probe.stop()
        elections = client.term() - term
        recorder.log(
            f"{system:<7}{client.keys:>8,}  {request.name:<15}{seconds * 1e3:>7,.0f} "
            + "".join(f"{each.livez_seconds * 1e3:>7,.0f}" for each in peaks)
            + f"  {elections:>9} "
            + "".join(f"{each.resident_bytes / _MIB:>6,.0f}" for each in peaks)
            + " "
            + "".join(f"{each.private_bytes / _MIB:>6,.0f}" for each in peaks)
        )


def _expect(what: str, found: int, expected: int) -> None:
    if found != expected:
        raise RuntimeError(f"{what}: {found:,} instead of {expected:,}")


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("names", nargs=-1, type=click.Choice([each.name for each in REQUESTS]))
@click.option("--keys", multiple=True, type=click.IntRange(1), default=SIZES, help="Repeatable.")
@click.option("--etcd", "with_etcd", is_flag=True, help="Also measure etcd.")
@click.option("--rounds", type=click.IntRange(1), default=1)
@click.option("--directory", type=click.Path(file_okay=False, path_type=Path), default=".bench")
def main(
    names: Sequence[str], keys: Sequence[int], with_etcd: bool, rounds: int, directory: Path
) -> None:
    """Measure the named large requests, or all of them, and print a table."""
    if with_etcd and Etcd.binary() is None:
        raise click.ClickException("etcd is not on the path, and ETCD does not name it")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the nodes
    directory.mkdir(parents=True, exist_ok=True)
    systems: list[SystemType] = [RaftKV, Etcd] if with_etcd else [RaftKV]
    chosen = [each for each in REQUESTS if each.name in names or not names]
    measured = Measured()
    recorder = Recorder(PART, measured, click.echo)
    asyncio.run(run_all(systems, directory, rounds, recorder, sizes=keys, requests=chosen))
    sys.exit(1 if measured.faults else 0)


if __name__ == "__main__":
    main()
