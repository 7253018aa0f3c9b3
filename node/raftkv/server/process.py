"""One node process, from settings to exit code.

Owns the order of things: listeners are bound before the data directory is touched (an occupied
port changes nothing), the node recovers, serves, and ends in one of two ways: in order, after a
signal (`raftkv.server.drain`), or at once with exit code 1, when it says that it cannot go on.
Called by `raftkv.cli.node_command`. Everything else is somebody else's business.
"""

import asyncio
import errno
import gc
import logging
import os
import random
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Final

from raftkv.backup import restore
from raftkv.kv.lmdb_environment import LmdbEngineFactory
from raftkv.node.events import RoleChanged
from raftkv.node.node import Node
from raftkv.raft.messages import NodeId
from raftkv.server.addresses import Address
from raftkv.server.api.settings import TlsStatus
from raftkv.server.auth.audit import Audit
from raftkv.server.capacity import (
    DescriptorWait,
    client_connections_max,
    memory_bytes,
    other_connections_max,
    raise_open_files,
)
from raftkv.server.drain import Hurry, drain
from raftkv.server.driver import Driver
from raftkv.server.formation import form_cluster
from raftkv.server.http.app import HttpServer, create_server
from raftkv.server.http.calls import Listener
from raftkv.server.http.plain_clients import PlainClients
from raftkv.server.listening import ListeningSockets, listen
from raftkv.server.logs import LogContext, configure_logging
from raftkv.server.metrics import Metrics, TimedEngineFactory
from raftkv.server.peers.connection import ProbeReply, probe
from raftkv.server.recovery import Recovery
from raftkv.server.security import Security, SecurityError
from raftkv.server.settings import ServerSettings
from raftkv.server.tls.contexts import LiveContext
from raftkv.server.volume import unsafe_file_system
from raftkv.server.watchdog import BEAT_SECONDS, Watchdog
from raftkv.storage.errors import StorageError
from raftkv.storage.os_disk import OsDisk

_LOG: Final = logging.getLogger(__name__)

# A thread that comes back from a system call waits so long for the interpreter lock.
SWITCH_INTERVAL_SECONDS: Final = 0.0005
# What is left alone by the collector for so long is rarely garbage: messages and entries are
# untracked or short-lived.
GC_THRESHOLDS: Final = (50_000, 20, 100)
CLOSE_SECONDS_MAX: Final = 2.0

try:
    import uvloop
except ImportError:  # not built for this system
    _new_event_loop: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop
else:
    _new_event_loop = uvloop.new_event_loop


class StartError(Exception):
    """The node cannot run as it was asked to; one sentence for a person."""


def run(settings: ServerSettings) -> int:
    """Run a node until it is told to end; returns the exit code. Raises StartError."""
    context = LogContext(settings.name)
    configure_logging(context, settings.log_format, settings.log_level)
    sys.setswitchinterval(SWITCH_INTERVAL_SECONDS)
    try:
        restore.finish_pending(settings.data, settings.node_settings(version("raftkv")))
    except restore.RESTORE_ERRORS as error:
        raise StartError(f"no new cluster was made of {settings.data}: {error}") from None
    with asyncio.Runner(loop_factory=_new_event_loop) as runner:
        return runner.run(_run(settings, context))


async def _run(settings: ServerSettings, context: LogContext) -> int:
    return await NodeProcess(settings, context).run()


class NodeProcess:
    """The parts of one node process. Made with the loop running, to be run once."""

    def __init__(self, settings: ServerSettings, context: LogContext) -> None:
        self._settings = settings
        self._context = context
        self._rng = random.SystemRandom()
        node_version = version("raftkv")
        self._metrics = Metrics(node_version)
        self._open_files = raise_open_files()
        self._disk = OsDisk(str(settings.data), DescriptorWait())
        node_settings = settings.node_settings(node_version)
        self._engines = engine_factory = LmdbEngineFactory(
            str(settings.data / "store"),
            None if settings.runtime_dir is None else str(settings.runtime_dir),
            force_rebuild=settings.rebuild,
            catches_faults=True,
        )
        node = Node(
            node_settings,
            TimedEngineFactory(engine_factory, self._metrics.apply_seconds.observe),
            self._rng,
        )
        self._driver = driver = Driver(
            node,
            self._disk,
            self._metrics,
            self._rng,
            tick_seconds=node_settings.tick_seconds,
            pending_requests_max=node_settings.pending_requests_max,
            on_role=self._on_role,
        )
        self._metrics.show_frames_dropped(
            {
                "not_sent": lambda: driver.transport.frames_dropped,
                "not_ours": lambda: node.frames_dropped,
            }
        )
        self._security = Security(settings, self._metrics, driver.transport.handshake_failed)
        self._audit = Audit(
            settings.name,
            has_writes=settings.audits_writes,
            count_lost=self._metrics.audit_lines_lost.inc,
        )
        self._stall_exit_seconds = node_settings.disk_stall_exit_seconds
        self._watchdog: Watchdog | None = None
        self._listeners = _HttpListeners()
        self._server: HttpServer | None = None  # of clients
        self._plain_clients = None if settings.ca_dir is None else PlainClients()
        if self._plain_clients is not None:
            self._metrics.registry.register(self._plain_clients)
        end = partial(self._on_signal, 0.0)
        self._recovery = Recovery(settings.data, driver, end)
        # Set by the first signal to the seconds that the drain is to take; the next one hurries.
        self._told_to_end: asyncio.Future[float] = asyncio.get_running_loop().create_future()
        self._hurry = Hurry()

    async def run(self) -> int:
        """The exit code. Raises StartError."""
        self._handle_signals()
        stopped = self._driver.stopped
        try:
            self._secure()
            await self._listen()
            self._lock_data()
            async with asyncio.TaskGroup() as group:
                starting = group.create_task(self._start())
                await asyncio.wait(
                    (self._told_to_end, stopped), return_when=asyncio.FIRST_COMPLETED
                )
                if not stopped.done():
                    seconds = self._told_to_end.result()
                    await drain(self._driver, self._listeners, seconds, self._hurry)
                starting.cancel()
        finally:
            await self._close()
        if stopped.done():
            _LOG.error("the node cannot go on: %s", stopped.result())
            return 1
        _LOG.info("stopped")
        return 0

    # ---- start ------------------------------------------------------------------------------

    def _handle_signals(self) -> None:
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self._on_signal, self._settings.drain_seconds)
        # Somebody at a terminal: no endpoints to wait for.
        loop.add_signal_handler(signal.SIGINT, self._on_signal, 0.0)
        if self._settings.stop_at_eof:
            self._watch_stdin(sys.stdin.fileno())

    def _watch_stdin(self, descriptor: int) -> None:
        """Its writing end closes when whoever started this process is gone, even by SIGKILL."""
        loop = asyncio.get_running_loop()

        def on_readable() -> None:
            try:
                has_more = bool(os.read(descriptor, 4096))
            except OSError:
                has_more = False
            if not has_more:
                loop.remove_reader(descriptor)
                self._on_signal(0.0)

        loop.add_reader(descriptor, on_readable)

    def _on_signal(self, drain_seconds: float) -> None:
        if self._told_to_end.done():
            self._hurry.begin()
        else:
            self._told_to_end.set_result(drain_seconds)

    def _secure(self) -> None:
        """Load certificates and tokens, before anybody can connect."""
        try:
            self._security.load()
        except SecurityError as error:
            raise StartError(str(error)) from None
        self._driver.transport.tls = self._security.peers
        self._security.on_rules = self._apply_rules
        self._security.watch()

    async def _listen(self) -> None:
        settings = self._settings
        both = Listener.CLIENT if settings.admin_addr else Listener.CLIENT | Listener.ADMIN
        await self._listen_http("clients", settings.addr, both)
        if settings.admin_addr is not None:
            await self._listen_http("administrators", settings.admin_addr, Listener.ADMIN)
        if settings.metrics_addr is not None:
            await self._listen_http("metrics", settings.metrics_addr, Listener.METRICS)
        with _explain_bind("peers", settings.peer_addr):
            await self._driver.transport.listen(settings.peer_addr, self._describe)

    async def _listen_http(self, what: str, address: Address, listener: Listener) -> None:
        security = self._security
        if Listener.CLIENT in listener:
            connections_max = client_connections_max(
                self._open_files, memory_bytes(), is_encrypted=security.clients is not None
            )
        else:
            connections_max = other_connections_max(self._open_files)
        # Prometheus and the kubelet come without certificate and token.
        is_open = listener is Listener.METRICS
        is_for_clients = Listener.CLIENT in listener
        settings = replace(
            self._settings.http_settings(),
            more_warnings=security.warnings,
            take_backup=self._recovery.receive_backup,
            begin_anew=self._recovery.force_new_cluster,
            connections_max=connections_max,
            plain_clients=self._plain_clients if is_for_clients else None,
            tls_status=self._tls_status,
            certificates=security.certificates,
        )
        server = create_server(
            listener,
            self._driver,
            settings,
            self._metrics,
            host=address.host,
            tokens=None if is_open else security.tokens,
            audit=self._audit,
        )
        tls: LiveContext | None = None
        if security.clients is not None and not is_open:
            tls = security.clients.context if is_for_clients else security.clients.admin_context
            if self._settings.ca_dir is not None:
                tls.refuse_plain = server.refuse_plain
        with _explain_bind(what, address):
            await self._listeners.add(server, address, tls)
        if is_for_clients:
            self._server = server
            self._apply_rules()

    def _apply_rules(self) -> None:
        """Ask of clients from now on what the operator says, if there is one."""
        if self._server is not None and self._security.clients_need_tls:
            self._server.end_plain_connections()

    def _tls_status(self) -> TlsStatus | None:
        plain = self._plain_clients
        return self._security.tls_status(
            self._driver.transport.plain_links, 0 if plain is None else plain.seen_lately()
        )

    def _lock_data(self) -> None:
        try:
            self._disk.lock()
        except StorageError as error:
            raise StartError(str(error)) from None

    async def _start(self) -> None:
        """Recover, then become part of a cluster if `--peers` says which."""
        for warning in self._settings.warnings:
            _LOG.warning(warning)
        self._warn_of_volume()
        started_at = time.monotonic()
        await self._driver.start()
        identity = self._driver.identity
        if identity is None:
            return  # it has stopped instead
        self._watch_loop()
        self._tame_collector()
        _LOG.info(
            "member %016x serves clients at %s and peers at %s after %.2f s",
            identity.member_id,
            self._settings.addr,
            self._settings.peer_addr,
            time.monotonic() - started_at,
        )
        if identity.cluster_id is not None:
            reason = self._engines.rebuild_reason
            if reason is not None:
                _LOG.info("the state machine was built anew from snapshot and log: %s", reason)
            await self._tell_if_elsewhere(identity.member_id)
            return
        if self._settings.peers is None:
            _LOG.info("waiting for a cluster: to be bootstrapped, or added to one")
            return
        await form_cluster(
            self._driver,
            self._describe,
            self._settings.peers,
            self._rng,
            tls=self._security.peers,
        )

    def _warn_of_volume(self) -> None:
        try:
            mounts = Path("/proc/self/mounts").read_text()
        except OSError:
            return  # another system
        kind = unsafe_file_system(self._settings.data.resolve(), mounts)
        if kind is not None:
            _LOG.warning(
                "%s is on a file system of the kind %s: after a failure of the network or of its "
                "server the node's data may be damaged or lost; use a local disk or a block volume",
                self._settings.data,
                kind,
            )

    async def _tell_if_elsewhere(self, member_id: NodeId) -> None:
        """The other members hear this one only from the address that the configuration has."""
        members = self._driver.cluster().members
        listed = next((member.peer_url for member in members if member.id == member_id), None)
        here = str(self._settings.advertise_peer)
        if listed in (None, here) or len(members) == 1:
            return
        try:
            found = await probe(listed, member_id, self._security.peers)
        except OSError:
            answers = "nobody answers there"
        else:
            if found.incarnation == self._driver.transport.incarnation:
                return  # another spelling of the same place
            answers = "another process answers there"
        _LOG.error(
            "this member is expected at %s and not at %s, and the others hear it only from there "
            "(%s): if this is a copy of a member's disk, it takes no part; if the member moved, "
            "start it at its address, or let an empty node replace it",
            listed,
            here,
            answers,
        )

    def _describe(self, sender: NodeId) -> ProbeReply | None:
        identity = self._driver.identity
        if identity is None:
            return None
        members = self._driver.cluster().members
        return ProbeReply(
            name=self._settings.name,
            member_id=identity.member_id,
            cluster_id=identity.cluster_id,
            state=str(self._driver.status().state),
            peer_url=str(self._settings.advertise_peer),
            client_url=self._settings.advertise_client,
            peers_digest=None if self._settings.peers is None else self._settings.peers.digest,
            lists_sender=any(member.id == sender for member in members) if members else None,
            incarnation=self._driver.transport.incarnation,
        )

    # ---- while it runs ----------------------------------------------------------------------

    def _on_role(self, change: RoleChanged) -> None:
        self._metrics.observe_role(change)
        self._context.term, self._context.role = change.term, change.role
        if change.leader is None:
            _LOG.info("%s in term %d, no leader known", change.role, change.term)
        else:
            leader = self._driver.status().leader_name or f"member {change.leader:016x}"
            _LOG.info("%s in term %d, led by %s", change.role, change.term, leader)

    def _watch_loop(self) -> None:
        """End the process if the loop does not come back here for long."""
        if self._watchdog is None:
            self._watchdog = Watchdog(self._stall_exit_seconds)
        self._watchdog.beat()
        asyncio.get_running_loop().call_later(BEAT_SECONDS, self._watch_loop)

    def _tame_collector(self) -> None:
        """What lives from the start on is never looked at again; pauses are measured.

        Once is enough: the store is LMDB's, so even a new snapshot adds few objects. Freezing again
        would keep entries and requests that are to go.
        """
        gc.collect()
        gc.freeze()
        gc.set_threshold(*GC_THRESHOLDS)
        began_at = 0.0

        def observe(phase: str, _info: object) -> None:
            nonlocal began_at
            if phase == "start":
                began_at = time.perf_counter()
            else:
                self._metrics.gc_pause_seconds.observe(time.perf_counter() - began_at)

        gc.callbacks.append(observe)

    # ---- end --------------------------------------------------------------------------------

    async def _close(self) -> None:
        if self._watchdog is not None:
            self._watchdog.close()  # to close the store may take its time
        self._security.close()
        self._listeners.close()
        # Whoever is still waiting gets an answer, while there are connections to send it on.
        self._driver.refuse_requests()
        await self._listeners.end_connections()
        if await self._driver.close():
            self._disk.close()  # else the lock goes with the process, and its last write
        self._audit.close()


class _HttpListeners:
    """All HTTP listeners of the process, their sockets and their connections."""

    def __init__(self) -> None:
        self._servers: list[HttpServer] = []
        self._sockets: list[ListeningSockets] = []

    async def add(self, server: HttpServer, address: Address, tls: LiveContext | None) -> None:
        """Serve connections to ``address``. Raises OSError."""
        self._sockets.append(await listen(address, server.admit, tls))
        self._servers.append(server)

    def in_flight(self) -> int:
        """See `raftkv.server.drain.Listeners`."""
        return sum(server.in_flight for server in self._servers)

    def close(self) -> None:
        """See `raftkv.server.drain.Listeners`."""
        for sockets in self._sockets:
            sockets.close()
        for server in self._servers:
            server.end_watches()

    async def end_connections(self) -> None:
        """Close the idle connections at once and the others after their answer, or soon."""
        for server in self._servers:
            server.close_idle_connections()
        await asyncio.gather(*(server.shutdown(CLOSE_SECONDS_MAX) for server in self._servers))


@contextmanager
def _explain_bind(what: str, address: Address) -> Iterator[None]:
    """Turn the failure to listen at ``address`` into a sentence."""
    try:
        yield
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            why = "another process listens there"
        else:
            why = os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)
        raise StartError(f"cannot listen for {what} at {address}: {why}") from None
