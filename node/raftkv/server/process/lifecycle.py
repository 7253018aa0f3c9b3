"""The lifecycle of a node process, from settings to exit code.

Listeners are bound before the data directory is touched, so an occupied port changes nothing. The
node then recovers and serves. It exits gracefully after a signal (see `drain`), or immediately with
code 1 if it cannot continue. If only its store is damaged, it restarts itself and rebuilds that.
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
from pathlib import Path
from typing import Final

from raftkv import __version__
from raftkv.backup import in_place, restore
from raftkv.files.disk_pacer import DiskPacer
from raftkv.lmdb_store.environment import Files, LmdbEngineFactory
from raftkv.lmdb_store.page_cache import PageCache
from raftkv.node.events import RoleChanged
from raftkv.node.node import Node
from raftkv.raft.messages import NodeId
from raftkv.server.api.new_cluster import NewCluster
from raftkv.server.api.process_state import ProcessState, TlsStatus
from raftkv.server.api.service import Service
from raftkv.server.api.settings import ApiSettings, Listener
from raftkv.server.auth.audit import Audit
from raftkv.server.auth.closed import Anonymous
from raftkv.server.config.capacity import (
    DescriptorWait,
    cache_bytes,
    client_connections_max,
    memory_bytes,
    other_connections_max,
    raise_open_files,
)
from raftkv.server.config.settings import ServerSettings
from raftkv.server.driver.driver import Driver
from raftkv.server.driver.volume import VolumeMonitor, make_room_to_start, unsafe_file_system
from raftkv.server.listener import ApiServer, create_server
from raftkv.server.metrics import Metrics
from raftkv.server.metrics.timers import TimedEngineFactory
from raftkv.server.net.addresses import Address
from raftkv.server.net.listening import ListeningSockets, listen
from raftkv.server.net.plain_clients import PlainClients
from raftkv.server.peers.connection import ProbeReply, probe
from raftkv.server.process.drain import ForcedExit, drain
from raftkv.server.process.exit_reason import ExitReason, report_exit
from raftkv.server.process.formation import admit_reserved, form_cluster, publish_client_url
from raftkv.server.process.heap import trim_after_large_requests
from raftkv.server.process.logs import LogContext, Output, configure_logging
from raftkv.server.process.moving import advice_after_move
from raftkv.server.process.removal import RemovalCheck
from raftkv.server.process.security import Security, SecurityError
from raftkv.server.process.watchdog import BEAT_SECONDS, Watchdog
from raftkv.server.tls.contexts import LiveContext
from raftkv.storage.errors import DataTooNewError, StorageError
from raftkv.storage.layout import WAL
from raftkv.storage.os_disk import OsDisk
from raftkv.storage.upgrade_files import refuse_later_levels

_LOG: Final = logging.getLogger(__name__)

# The longest that a thread returning from a system call waits for the interpreter lock.
SWITCH_INTERVAL_SECONDS: Final = 0.0005
# Run the garbage collector rarely, because a full collection can cost the leadership. So a call or
# connection must leave no reference cycle, which `tests/server/test_churn.py` checks.
GC_THRESHOLDS: Final = (50_000, 20, 100)
CLOSE_SECONDS_MAX: Final = 2.0

_REPAIR: Final = -1  # in place of an exit code
_REPAIRED_AT: Final = "_RAFTKV_REPAIRED_AT"  # an environment variable that survives the restart
_REPAIR_PAUSE_SECONDS: Final = 60.0

try:
    import uvloop
except ImportError:  # not available on this platform
    _new_event_loop: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop
else:
    _new_event_loop = uvloop.new_event_loop


class StartError(Exception):
    """The node cannot start. The message is meant for the user."""

    def __init__(self, message: str, reason: ExitReason = ExitReason.CANNOT_START) -> None:
        super().__init__(message)
        self.reason = reason


def run(settings: ServerSettings) -> int:
    """Run a node until it shuts down, and return the exit code. Raises StartError."""
    gc.freeze()  # the modules, which `raftkv.__main__` imported without garbage collection
    gc.enable()
    context, output = LogContext(settings.name), Output()
    configure_logging(context, settings.flags.log_format, settings.flags.log_level)
    sys.setswitchinterval(SWITCH_INTERVAL_SECONDS)
    try:
        refuse_later_levels(path.name for path in (settings.flags.data / WAL).glob("*"))
        in_place.finish_pending(settings.flags.data, settings.node_settings(__version__))
    except DataTooNewError as error:
        raise StartError(str(error), ExitReason.DATA_TOO_NEW) from None
    except restore.RESTORE_ERRORS as error:
        raise StartError(
            f"cannot create a new cluster from {settings.flags.data}: {error}"
        ) from None
    with asyncio.Runner(loop_factory=_new_event_loop) as runner:
        code = runner.run(_run(settings, context, output))
    if code == _REPAIR:
        _restart(output)
        return 1
    return code


def _restart(output: Output) -> None:
    """Replace this process with a new one, unless the last repair was only a moment ago."""
    now = time.monotonic()
    if now - float(os.environ.get(_REPAIRED_AT, "-inf")) < _REPAIR_PAUSE_SECONDS:
        message = "the store is damaged again after a repair: check the disk and the memory"
        _LOG.error(message)
        report_exit(ExitReason.NODE_FAILED, message)
        return
    _LOG.warning("restarting, to rebuild the store from the snapshot and the log")
    output.flush()
    os.execve(sys.executable, sys.orig_argv, os.environ | {_REPAIRED_AT: str(now)})  # noqa: S606


async def _run(settings: ServerSettings, context: LogContext, output: Output) -> int:
    return await NodeProcess(settings, context, output).run()


class NodeProcess:
    """The components of a node process. Create it inside the event loop, and run it once."""

    def __init__(
        self, settings: ServerSettings, context: LogContext, output: Output | None = None
    ) -> None:
        """Only a node inside another program, such as a test, has no ``output``."""
        self._settings = settings
        self._context = context
        self._rng = random.SystemRandom()
        self._metrics = Metrics(__version__)
        self._open_files = raise_open_files()
        pacer = DiskPacer(
            lambda: 0 if node.core is None else node.core.wal.bytes_written,
            lambda: node.parts.space.is_tight,
        )
        page_cache = PageCache(cache_bytes(memory_bytes()), pacer)
        self._disk = OsDisk(str(settings.flags.data), DescriptorWait(), pacer)
        node_settings = settings.node_settings(__version__)
        loop = asyncio.get_running_loop()
        self._volume = VolumeMonitor(
            settings.flags.data,
            node_settings.segment_bytes,
            lambda event: loop.call_soon_threadsafe(driver.post, event),
        )
        self._engines = engine_factory = LmdbEngineFactory(
            str(settings.flags.data / "store"),
            None if settings.flags.runtime_dir is None else str(settings.flags.runtime_dir),
            force_rebuild=settings.flags.rebuild,
            guard=self._volume.guard,
            catches_faults=True,
            page_cache=page_cache,
            files=Files(self._volume.wait_for_space),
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
            on_role=self._on_role,
            page_cache=page_cache,
        )
        self._metrics.show_frames_dropped(
            {
                "not_sent": lambda: driver.transport.frames_dropped,
                "not_ours": lambda: node.inbox.frames_dropped,
            }
        )
        self._security = Security(settings, self._metrics, driver.transport.handshake_failed)
        audit_file = sys.stderr if output is None else output.audit
        audits_writes = settings.flags.audit == "writes"
        self._audit = Audit(settings.name, audit_file.write, has_writes=audits_writes)
        self._flush_log = sys.stderr.flush if output is None else output.flush
        if output is not None:
            output.log.count_lost = self._metrics.log_lines_lost.inc
            output.audit.count_lost = self._metrics.audit_lines_lost.inc
        self._stall_exit_seconds = node_settings.disk_stall_exit_seconds
        self._watchdog: Watchdog | None = None
        self._listeners = _Listeners()
        self._server: ApiServer | None = None  # the client listener
        self._plain_clients = None if settings.flags.ca_dir is None else PlainClients()
        if self._plain_clients is not None:
            self._metrics.registry.register(self._plain_clients)
        end = partial(self._on_signal, 0.0)
        self._removal_check = RemovalCheck(driver)
        state = ProcessState(
            file_problems=self._security.problems,
            tls_status=self._tls_status,
            certificates=self._security.certificates,
            is_unlisted=self._removal_check.is_unlisted,
            anonymous=self._anonymous,
            missing_credentials=self._missing_credentials,
        )
        self._new_cluster = new_cluster = NewCluster(settings.flags.data, driver, end)
        self._service = Service(driver, ApiSettings.of(settings), self._metrics, new_cluster, state)
        # The first signal resolves this to the drain time. A second one shortens the drain.
        self._shutdown: asyncio.Future[float] = asyncio.get_running_loop().create_future()
        self._forced_exit = ForcedExit()

    async def run(self) -> int:
        """Start, serve and shut down. Return the exit code, or raise StartError."""
        self._handle_signals()
        stopped = self._driver.stopped
        try:
            self._load_security()
            await self._listen()
            self._lock_data()
            async with asyncio.TaskGroup() as group:
                client_url = self._settings.advertise_client
                tasks = [
                    group.create_task(self._start()),
                    group.create_task(admit_reserved(self._driver)),
                    group.create_task(publish_client_url(self._driver, client_url)),
                    group.create_task(self._removal_check.run()),
                    group.create_task(self._new_cluster.cancel_outdated_requests()),
                    group.create_task(trim_after_large_requests(self._service.shares)),
                ]
                await asyncio.wait((self._shutdown, stopped), return_when=asyncio.FIRST_COMPLETED)
                if not stopped.done():
                    seconds, archivers = self._shutdown.result(), self._service.watches.archivers
                    await drain(
                        self._driver, self._listeners, seconds, self._forced_exit, archivers
                    )
                for task in tasks:
                    task.cancel()
        finally:
            await self._close()
        if stopped.done():
            _LOG.error("the node cannot continue: %s", stopped.result())
            if self._driver.is_repairable and not self._shutdown.done():
                return _REPAIR
            report_exit(ExitReason.NODE_FAILED, stopped.result())
            return 1
        _LOG.info("stopped")
        return 0

    # ---- start ------------------------------------------------------------------------------

    def _handle_signals(self) -> None:
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self._on_signal, self._settings.flags.drain_seconds)
        # Ctrl-C comes from a terminal, so there is no load balancer to wait for.
        loop.add_signal_handler(signal.SIGINT, self._on_signal, 0.0)
        if self._settings.flags.stop_at_eof:
            self._watch_stdin(sys.stdin.fileno())

    def _watch_stdin(self, descriptor: int) -> None:
        """Shut down at end of input. The pipe closes even if the parent dies by SIGKILL."""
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
        if self._shutdown.done():
            self._forced_exit.record()
        else:
            self._shutdown.set_result(drain_seconds)

    def _load_security(self) -> None:
        """Load certificates and tokens, before any listener is open."""
        try:
            self._security.load()
        except SecurityError as error:
            raise StartError(str(error)) from None
        transport = self._driver.transport
        transport.tls = self._security.peers
        transport.needs_credentials = self._security.clients_need_credentials
        transport.on_stricter_peer = self._on_stricter_peer
        self._security.on_rules = self._apply_rules
        self._security.watch()

    async def _listen(self) -> None:
        settings = self._settings
        both = Listener.CLIENT if settings.flags.admin_addr else Listener.CLIENT | Listener.ADMIN
        await self._listen_api("clients", settings.flags.addr, both)
        if settings.flags.admin_addr is not None:
            await self._listen_api("administrators", settings.flags.admin_addr, Listener.ADMIN)
        if settings.flags.metrics_addr is not None:
            await self._listen_api("metrics", settings.flags.metrics_addr, Listener.METRICS)
        with _explain_bind("peers", settings.peer_addr):
            await self._driver.transport.listen(settings.peer_addr, self._describe)

    async def _listen_api(self, purpose: str, address: Address, listener: Listener) -> None:
        security = self._security
        if Listener.CLIENT in listener:
            connections_max = client_connections_max(
                self._open_files, memory_bytes(), is_encrypted=security.clients is not None
            )
        else:
            connections_max = other_connections_max(self._open_files)
        # Prometheus and the kubelet have neither a certificate nor a token.
        is_open = listener is Listener.METRICS
        is_for_clients = Listener.CLIENT in listener
        server = create_server(
            listener,
            self._service,
            host=address.host,
            settings=replace(self._service.settings, connections_max=connections_max),
            plain_clients=self._plain_clients if is_for_clients else None,
            tokens=None if is_open else security.tokens,
            audit=self._audit,
        )
        tls: LiveContext | None = None
        if security.clients is not None and not is_open:
            tls = security.clients.context if is_for_clients else security.clients.admin_context
            if self._settings.flags.ca_dir is not None:
                tls.refuse_plain = server.refuse_plain
        with _explain_bind(purpose, address):
            await self._listeners.add(server, address, tls)
        if is_for_clients:
            self._server = server
            self._apply_rules()

    def _apply_rules(self) -> None:
        """Close plain-text client connections if the access file now requires TLS."""
        if self._server is not None and self._security.clients_need_tls:
            self._server.end_plain_connections()

    def _on_stricter_peer(self, name: str | None) -> None:
        for server in self._listeners.servers:
            server.api.callers.set_stricter_peer(name)
        if message := self._missing_credentials():
            _LOG.error(message)

    def _missing_credentials(self) -> str:
        refusal = self._server and self._server.api.callers.refusal(is_local=True)
        return refusal.detail if refusal else ""

    def _anonymous(self) -> Anonymous:
        return Anonymous.NONE if self._server is None else self._server.api.callers.anonymous

    def _tls_status(self) -> TlsStatus | None:
        plain = self._plain_clients
        return self._security.tls_status(
            self._driver.transport.plain_links, 0 if plain is None else plain.recent_count()
        )

    def _lock_data(self) -> None:
        try:
            self._disk.lock()
        except StorageError as error:
            raise StartError(str(error)) from None

    async def _start(self) -> None:
        """Recover, then form a cluster from `--peers` if the node has none."""
        for warning in self._settings.warnings:
            _LOG.warning(warning)
        self._check_volume()
        await asyncio.to_thread(make_room_to_start, self._settings.flags.data)
        started_at = time.monotonic()
        await self._driver.start()
        identity = self._driver.view.identity
        if identity is None:
            return  # the node stopped during recovery
        self._volume.start()
        self._watch_loop()
        self._tune_gc()
        _LOG.info(
            "member %016x serves clients at %s and peers at %s after %.2f s",
            identity.member_id,
            self._settings.flags.addr,
            self._settings.peer_addr,
            time.monotonic() - started_at,
        )
        if identity.cluster_id is not None:
            reason = self._engines.rebuild_reason
            if reason is not None:
                _LOG.info("the state machine was rebuilt from the snapshot and log: %s", reason)
            await self._check_own_address(identity.member_id)
            return
        if self._settings.peers is None:
            _LOG.info("waiting for a cluster: bootstrap this node, or add it to one")
            return
        await form_cluster(
            self._driver,
            self._describe,
            self._settings.peers,
            self._rng,
            tls=self._security.peers,
        )

    def _check_volume(self) -> None:
        try:
            mounts = Path("/proc/self/mounts").read_text()
        except OSError:
            return  # not Linux
        kind = unsafe_file_system(self._settings.flags.data.resolve(), mounts)
        if kind is not None:
            _LOG.warning(
                "%s is on a %s file system, where a network or server failure can damage or lose "
                "data; use a local disk or a block volume",
                self._settings.flags.data,
                kind,
            )

    async def _check_own_address(self, member_id: NodeId) -> None:
        """Log an error if the node is not at its configured address, where peers expect it."""
        members = self._driver.view.cluster().members
        listed = next((member.peer_url for member in members if member.id == member_id), None)
        here = str(self._settings.advertise_peer)
        if listed in (None, here) or len(members) == 1:
            return
        others = [member.client_url for member in members if member.id != member_id]
        advice = advice_after_move(self._settings, member_id, others)
        try:
            reply = await probe(listed, member_id, self._security.peers)
        except OSError:
            finding = "that address is unreachable"
        else:
            if reply.incarnation == self._driver.transport.incarnation:
                return  # a different name for the same address
            finding = "another process is running at that address"
            if reply.member_id == member_id:
                advice = "That process is this member, and a copy of a member's disk cannot be used"
        _LOG.error(
            "this member is expected at %s, not at %s, and its peers accept it only from there "
            "(%s). %s",
            listed,
            here,
            finding,
            advice,
        )

    def _describe(self, sender: NodeId) -> ProbeReply | None:
        identity = self._driver.view.identity
        if identity is None:
            return None
        members = self._driver.view.cluster().members
        return ProbeReply(
            name=self._settings.name,
            member_id=identity.member_id,
            cluster_id=identity.cluster_id,
            state=str(self._driver.view.status().state),
            peer_url=str(self._settings.advertise_peer),
            client_url=self._settings.advertise_client,
            peers_digest=None if self._settings.peers is None else self._settings.peers.digest,
            lists_sender=any(member.id == sender for member in members) if members else None,
            incarnation=self._driver.transport.incarnation,
            disk_id=identity.disk_id,
        )

    # ---- running ----------------------------------------------------------------------------

    def _on_role(self, change: RoleChanged) -> None:
        self._metrics.observe_role(change)
        self._context.term, self._context.role = change.term, change.role
        if change.leader is None:
            _LOG.info("%s in term %d, no leader known", change.role, change.term)
        else:
            leader = self._driver.view.status().leader_name or f"member {change.leader:016x}"
            _LOG.info("%s in term %d, led by %s", change.role, change.term, leader)
            self._new_cluster.leader_found.set()

    def _watch_loop(self) -> None:
        """Feed the watchdog, which exits the process if the event loop hangs."""
        if self._watchdog is None:
            self._watchdog = Watchdog(self._stall_exit_seconds, flush=self._flush_log)
        self._watchdog.beat()
        asyncio.get_running_loop().call_later(BEAT_SECONDS, self._watch_loop)

    def _tune_gc(self) -> None:
        """Exclude startup objects from garbage collection, and measure its pauses.

        Freezing at the start is enough, because the store is in LMDB and even a new snapshot adds
        few objects. Freezing later would leak the entries and requests that are alive at that
        moment.
        """
        gc.collect()
        gc.freeze()
        gc.set_threshold(*GC_THRESHOLDS)
        started_at = 0.0

        def observe(phase: str, _info: object) -> None:
            nonlocal started_at
            if phase == "start":
                started_at = time.perf_counter()
            else:
                self._metrics.gc_pause_seconds.observe(time.perf_counter() - started_at)

        gc.callbacks.append(observe)

    # ---- shutdown ---------------------------------------------------------------------------

    async def _close(self) -> None:
        if self._watchdog is not None:
            self._watchdog.close()  # closing the store can be slow
        self._volume.close()
        self._security.close()
        self._listeners.close()
        # Fail pending requests while their connections are still open.
        self._driver.refuse_requests()
        await self._listeners.end_connections()
        if await self._driver.close():
            # If a write is still pending, the directory stays locked until the process exits.
            self._disk.close()


class _Listeners:
    """The sockets and servers of all API listeners. Implements `drain.Listeners`."""

    def __init__(self) -> None:
        self.servers: list[ApiServer] = []
        self._sockets: list[ListeningSockets] = []

    async def add(self, server: ApiServer, address: Address, tls: LiveContext | None) -> None:
        """Serve connections to ``address``. Raises OSError."""
        self._sockets.append(await listen(address, server.admit, tls))
        self.servers.append(server)

    def in_flight(self) -> int:
        return sum(server.in_flight for server in self.servers)

    def close(self) -> None:
        for sockets in self._sockets:
            sockets.close()
        for server in self.servers:
            server.end_watches()

    async def end_connections(self) -> None:
        """Close idle connections now, and the others after their response or a timeout."""
        for server in self.servers:
            server.close_idle_connections()
        await asyncio.gather(*(server.shutdown(CLOSE_SECONDS_MAX) for server in self.servers))


@contextmanager
def _explain_bind(purpose: str, address: Address) -> Iterator[None]:
    """Convert a failure to listen on ``address`` into a StartError."""
    try:
        yield
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            reason = "the address is already in use"
        else:
            reason = os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)
        raise StartError(f"cannot listen for {purpose} at {address}: {reason}") from None
