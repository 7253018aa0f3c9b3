"""Clients that run beside the load for the whole test. Each one checks a rule of progress."""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from itertools import count, cycle
from time import monotonic

import grpc
import psutil

from benchmarks.churn import MARKERS, watching
from raftkv.server.etcd import rpc_pb2 as rpc
from tests.endurance.members import (
    MIB,
    PATIENCE_SECONDS,
    VOLUME_BYTES,
    Member,
    Members,
    NoSpaceError,
    is_transient,
)

# These bounds include an election, and leave room for a busy machine.
LEASE_DELAY_SECONDS_MAX = 5.0
WATCH_DELAY_SECONDS_MAX = 10.0
RENEWED_TTL_SECONDS = 15
FREE_BYTES_MIN = 4 * MIB
_POLL_SECONDS = 0.25
_REPLACED_CLIENTS = 5


def prefix(name: bytes) -> dict[str, bytes]:
    """Return the fields of a request for all keys that start with ``name`` and a slash."""
    return {"key": name + b"/", "range_end": name + b"0"}


@dataclass(frozen=True)
class Usage:
    disk_bytes: int = 0
    memory_bytes: int = 0  # without the page cache, which the kernel can reclaim
    descriptors: int = 0

    def peak(self, other: Usage) -> Usage:
        return Usage(
            max(self.disk_bytes, other.disk_bytes),
            max(self.memory_bytes, other.memory_bytes),
            max(self.descriptors, other.descriptors),
        )


class Observers:
    def __init__(self, members: Members) -> None:
        self._members = members
        self.counts: Counter[str] = Counter()
        self.lease_delay_seconds = 0.0
        self.watch_delay_seconds = 0.0
        self.usage: list[Usage] = []  # of all members
        self.usage_of_oldest: list[Usage] = []  # the samples since the test last took them
        self._undelivered: dict[int, float] = {}  # revision of a quiet write -> when acknowledged
        self._delivered = 0  # the revision up to which the quiet watcher has all events

    def all(self) -> list:
        return [
            self._renew_a_lease(),
            self._abandon_leases(),
            self._write_a_quiet_key(),
            self._watch_the_quiet_key(),
            self._watch_the_load(),
            self._list_the_load(),
            self._replace_clients(),
            self._sample_usage(),
        ]

    async def _exists(self, key: bytes) -> bool:
        return bool((await self._members.call("KV/Range", rpc.RangeRequest(key=key))).count)

    async def _renew_a_lease(self) -> None:
        """A lease that is renewed every second never expires."""
        request = rpc.LeaseGrantRequest(TTL=RENEWED_TTL_SECONDS)
        lease = (await self._members.call("Lease/LeaseGrant", request)).ID
        while True:
            stream = self._members.any().stream(
                "Lease/LeaseKeepAlive", rpc.LeaseKeepAliveRequest, rpc.LeaseKeepAliveResponse
            )
            with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError, TimeoutError):
                while True:
                    await asyncio.sleep(1.0)
                    async with asyncio.timeout(RENEWED_TTL_SECONDS / 3):
                        await stream.write(rpc.LeaseKeepAliveRequest(ID=lease))
                        response = await stream.read()
                    if response is grpc.aio.EOF:
                        break
                    assert response.TTL > 0, "a renewed lease has expired"
                    self.counts["renewals"] += 1
            stream.cancel()

    async def _abandon_leases(self) -> None:
        """A lease that is not renewed expires, neither early nor much too late."""
        for number in count():
            await asyncio.sleep(_POLL_SECONDS)
            key, ttl = b"leased/%d" % number, self._members.random.randint(2, 5)
            requested_at = monotonic()
            try:
                grant = await self._members.call("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=ttl))
                due_at = monotonic() + ttl
                await self._members.call("KV/Put", rpc.PutRequest(key=key, lease=grant.ID))
            except NoSpaceError:
                continue
            except grpc.aio.AioRpcError as error:
                if error.code() is not grpc.StatusCode.NOT_FOUND:
                    raise
            # The key existed when a read began, so a slow response does not count as a delay.
            while (asked_at := monotonic()) and await self._exists(key):
                delay = asked_at - due_at
                assert delay < PATIENCE_SECONDS, f"a lease is {delay:.1f} s overdue"
                self.lease_delay_seconds = max(self.lease_delay_seconds, delay)
                await asyncio.sleep(_POLL_SECONDS)
            assert monotonic() - requested_at >= ttl, "a lease expired early"
            self.counts["expired leases"] += 1

    async def _write_a_quiet_key(self) -> None:
        """Every acknowledged write reaches the watcher, whatever happens to other keys."""
        while True:
            await asyncio.sleep(1.0)
            with suppress(NoSpaceError):
                response = await self._members.call("KV/Put", rpc.PutRequest(key=b"quiet/key"))
                if response.header.revision > self._delivered:
                    self._undelivered[response.header.revision] = monotonic()
            for revision, written_at in self._undelivered.items():
                delay = monotonic() - written_at
                assert delay < WATCH_DELAY_SECONDS_MAX, f"no event for revision {revision}"

    async def _watch(self, name: bytes, start_revision: int):
        """Yield the responses of a watch on any member, until its stream ends."""
        stream = self._members.any().stream("Watch/Watch", rpc.WatchRequest, rpc.WatchResponse)
        create = rpc.WatchCreateRequest(**prefix(name), start_revision=start_revision)
        try:
            await stream.write(rpc.WatchRequest(create_request=create))
            while (response := await stream.read()) is not grpc.aio.EOF:
                yield response
        except grpc.aio.AioRpcError as error:
            if not is_transient(error):
                raise
        except asyncio.InvalidStateError:
            pass  # the stream had ended before the request was written
        finally:
            stream.cancel()
        await asyncio.sleep(_POLL_SECONDS)

    async def _watch_the_quiet_key(self) -> None:
        """Resume as etcd's Go client does: after the last event or progress notification."""
        while True:
            is_resuming = True
            async for response in self._watch(b"quiet", self._delivered + 1):
                if response.canceled:
                    # Near the quota the history is short, and may end while no stream is open.
                    assert is_resuming, f"an open watch was canceled: {response}"
                    assert response.compact_revision, response
                    self._skip_to(response.compact_revision - 1)
                    self.counts["quiet watches that resumed too late"] += 1
                    break
                if response.created:
                    continue
                is_resuming = False
                for event in response.events:
                    self._receive(event.kv.mod_revision)
                if not response.events:
                    self._delivered = max(self._delivered, response.header.revision)

    def _receive(self, revision: int) -> None:
        assert revision > self._delivered, f"revision {revision} arrived twice or out of order"
        self._delivered = revision
        delay = monotonic() - self._undelivered.pop(revision, monotonic())
        self.watch_delay_seconds = max(self.watch_delay_seconds, delay)
        self.counts["quiet events"] += 1

    def _skip_to(self, revision: int) -> None:
        self._delivered = revision
        self._undelivered = {each: at for each, at in self._undelivered.items() if each > revision}

    async def _watch_the_load(self) -> None:
        """Keep the watch hub busy. This watcher may fall behind the history, and start again."""
        while True:
            try:
                async for response in self._watch(b"load", 0):
                    self.counts["events of the load"] += len(response.events)
                    if response.canceled:
                        assert response.compact_revision, response
                        break
            except grpc.aio.AioRpcError as error:
                # The history can also end in the middle of a large response. The stream is then
                # reset, and etcd's clients open another one.
                if "RST_STREAM" not in error.details():
                    raise
                self.counts["reset watches of the load"] += 1

    async def _list_the_load(self) -> None:
        """A list of the current revision succeeds, also while the history is compacted."""
        request = rpc.RangeRequest(**prefix(b"load"), keys_only=True, limit=2000)
        while True:
            await asyncio.sleep(3.0)
            response = await self._members.call("KV/Range", request)
            assert len(response.kvs) == min(response.count, request.limit)
            self.counts["lists"] += 1

    async def _replace_clients(self) -> None:
        """Watching clients come and go at the member whose memory must level off."""
        member = self._members.oldest
        for protocol in cycle(MARKERS):
            try:
                async with (
                    asyncio.timeout(WATCH_DELAY_SECONDS_MAX),
                    watching(member.node.port, protocol, _REPLACED_CLIENTS),
                ):
                    await asyncio.sleep(_POLL_SECONDS)
                self.counts["replaced clients"] += _REPLACED_CLIENTS
            except OSError, EOFError:  # it has no leader, or its volume is full
                self.counts["refused clients"] += _REPLACED_CLIENTS
                await asyncio.sleep(_POLL_SECONDS)

    async def _sample_usage(self) -> None:
        """No node exits, runs out of memory or fills its volume."""
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            for member in self._members.all:
                name = member.node.name
                assert member.memory.kills == 0, f"{name} ran out of memory"
                assert member.node.is_running or not member.is_serving, f"{name} has exited"
                assert member.volume.free_bytes > FREE_BYTES_MIN, f"the volume of {name} is full"
                self.usage.append(_usage_of(member))
            self.usage_of_oldest.append(_usage_of(self._members.oldest))


def _usage_of(member: Member) -> Usage:
    descriptors = 0
    for pid in member.memory.pids:
        with suppress(psutil.NoSuchProcess):
            descriptors += psutil.Process(pid).num_fds()
    disk_bytes = VOLUME_BYTES - member.volume.free_bytes - member.foreign_bytes
    return Usage(disk_bytes, member.memory.private_bytes, descriptors)
