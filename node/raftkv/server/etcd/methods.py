"""The table of etcd's methods. The gRPC server, the JSON gateway and the audit log all read it.

To add a method, add its messages to `rpc.proto`, a handler to its class, and a row to `_SERVICES`.
"""

from collections.abc import Callable, Iterator
from enum import Enum, auto
from functools import cache, partial
from time import perf_counter
from types import MethodType
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from raftkv.server.api.service import Service
from raftkv.server.api.settings import ADMIN, CLIENT, ApiSettings, Listener
from raftkv.server.auth.audit import Audit, AuditClass
from raftkv.server.auth.callers import Callers
from raftkv.server.etcd import rpc_pb2
from raftkv.server.etcd.concurrency import Concurrency
from raftkv.server.etcd.errors import HTTP_STATUS, status_of
from raftkv.server.etcd.keys import Keys
from raftkv.server.etcd.leases import Leases
from raftkv.server.etcd.maintenance import Maintenance
from raftkv.server.etcd.members import Members
from raftkv.server.etcd.service import EtcdService
from raftkv.server.etcd.stream_ends import status_of_stream
from raftkv.server.etcd.strict import strict_handler
from raftkv.server.etcd.users import Accounts
from raftkv.server.etcd.watch import WatchService
from raftkv.server.grpc.call import Call, Code, Method
from raftkv.server.grpc.server import GrpcServer
from raftkv.server.grpc.stream import GrpcCall
from raftkv.server.net.plain_clients import PlainClients


class Style(Enum):
    """The calling convention of a handler."""

    ASYNC = auto()  # `await handler(caller, request)` returns the response
    UNGATED = auto()  # like ASYNC, but does not wait until the cluster has enabled etcd's API
    CALLBACK = auto()  # `handler(call, caller, message)` responds through `call`, without a task
    RAW = auto()  # `handler(call, message)` also identifies the caller itself
    CHUNKED = auto()  # like RAW, with a finite sequence of responses
    STREAM = auto()  # like RAW, for each message of a long-lived stream


class Rpc(NamedTuple):
    """One method of etcd's API."""

    name: str
    json_paths: str  # below /v3/, separated by spaces
    handler: Callable[..., Any]  # a method of the service's class
    audit: AuditClass = AuditClass.READ
    style: Style = Style.ASYNC
    #: The ports that serve the method, which are those of the equivalent HTTP route.
    listener: Listener = CLIENT
    messages: str = ""  # the X in XRequest and XResponse, if it differs from the method name

    @property
    def request_type(self) -> type[Message]:
        """The class of the method's requests."""
        return rpc_pb2.RangeRequest if self.name == "RangeStream" else self._message_type("Request")

    @property
    def response_type(self) -> type[Message]:
        """The class of the method's responses."""
        return self._message_type("Response")

    @property
    def grpc_type(self) -> str:
        """The kind of call, as reported in the `grpc_type` metric label."""
        if self.handler in (WatchService.watch, Leases.keep_alive):
            return "bidi_stream"
        return "server_stream" if self.style in (Style.CHUNKED, Style.STREAM) else "unary"

    def _message_type(self, suffix: str) -> type[Message]:
        name = (self.messages or self.name) + suffix
        # Messages about users and roles have the prefix "Auth".
        found: type[Message] = getattr(rpc_pb2, name, None) or getattr(rpc_pb2, f"Auth{name}")
        return found


_READ, _WRITE, _CHANGE = AuditClass.READ, AuditClass.WRITE, AuditClass.CHANGE
_BOTH: Final = CLIENT | ADMIN
_ASYNC, _UNGATED, _CALLBACK, _RAW, _CHUNKED, _STREAM = Style

_SERVICES: Final[dict[tuple[str, type], tuple[Rpc, ...]]] = {
    ("etcdserverpb.KV", Keys): (
        Rpc("Range", "kv/range", Keys.range, _READ, _CALLBACK),
        Rpc("RangeStream", "", Keys.range_stream, _READ, _CHUNKED),
        Rpc("Put", "kv/put", Keys.put, _WRITE, _CALLBACK),
        Rpc("DeleteRange", "kv/deleterange", Keys.delete_range, _WRITE, _CALLBACK),
        Rpc("Txn", "kv/txn", Keys.txn, _WRITE, _CALLBACK),
        Rpc("Compact", "kv/compaction", Keys.compact, _CHANGE, _ASYNC, ADMIN, "Compaction"),
    ),
    ("etcdserverpb.Watch", WatchService): (
        Rpc("Watch", "watch", WatchService.watch, _READ, _STREAM),
    ),
    ("etcdserverpb.Lease", Leases): (
        Rpc("LeaseGrant", "lease/grant", Leases.grant, _WRITE),
        Rpc("LeaseRevoke", "lease/revoke kv/lease/revoke", Leases.revoke, _WRITE),
        Rpc("LeaseKeepAlive", "lease/keepalive", Leases.keep_alive, _READ, _STREAM),
        Rpc("LeaseTimeToLive", "lease/timetolive kv/lease/timetolive", Leases.time_to_live),
        Rpc("LeaseLeases", "lease/leases kv/lease/leases", Leases.list_leases),
    ),
    ("v3lockpb.Lock", Concurrency): (
        Rpc("Lock", "lock/lock", Concurrency.lock, _WRITE),
        Rpc("Unlock", "lock/unlock", Concurrency.unlock, _WRITE),
    ),
    ("v3electionpb.Election", Concurrency): (
        Rpc("Campaign", "election/campaign", Concurrency.campaign, _WRITE),
        Rpc("Proclaim", "election/proclaim", Concurrency.proclaim, _WRITE),
        Rpc("Leader", "election/leader", Concurrency.leader),
        Rpc("Observe", "election/observe", Concurrency.observe, _READ, _STREAM, CLIENT, "Leader"),
        Rpc("Resign", "election/resign", Concurrency.resign, _WRITE),
    ),
    ("etcdserverpb.Cluster", Members): (
        Rpc("MemberList", "cluster/member/list", Members.list_members, _READ, _UNGATED, _BOTH),
        Rpc("MemberAdd", "cluster/member/add", Members.add, _CHANGE, _UNGATED, ADMIN),
        Rpc("MemberUpdate", "cluster/member/update", Members.update, _CHANGE, _UNGATED, ADMIN),
        Rpc("MemberPromote", "cluster/member/promote", Members.promote, _CHANGE, _UNGATED, ADMIN),
        Rpc("MemberRemove", "cluster/member/remove", Members.remove, _CHANGE, _UNGATED, ADMIN),
    ),
    ("etcdserverpb.Maintenance", Maintenance): (
        Rpc("Status", "maintenance/status", Maintenance.status, _READ, _UNGATED, _BOTH),
        Rpc("Alarm", "maintenance/alarm", Maintenance.alarm, _READ, _UNGATED, _BOTH),
        Rpc("Defragment", "maintenance/defragment", Maintenance.defragment, _READ, _UNGATED, _BOTH),
        Rpc("Hash", "", Maintenance.hash, _READ, _UNGATED, _BOTH),
        # The response of HashKV is a superset of that of Hash, so it serves both JSON paths.
        Rpc("HashKV", "maintenance/hashkv maintenance/hash", Maintenance.hash_kv, _READ, _UNGATED,
            _BOTH),
        Rpc("Snapshot", "maintenance/snapshot", Maintenance.snapshot, _CHANGE, _CHUNKED, _BOTH),
        Rpc("MoveLeader", "maintenance/transfer-leadership", Maintenance.move_leader, _CHANGE,
            _UNGATED, ADMIN),
    ),
    ("grpc.health.v1.Health", Maintenance): (
        Rpc("Check", "", Maintenance.check_health, _READ, _RAW, _BOTH, "HealthCheck"),
        Rpc("Watch", "", Maintenance.watch_health, _READ, _STREAM, _BOTH, "HealthCheck"),
    ),
    ("etcdserverpb.Auth", Accounts): (
        Rpc("Authenticate", "auth/authenticate", Accounts.authenticate, _READ, _RAW, _BOTH),
        Rpc("AuthEnable", "auth/enable", Accounts.change, _CHANGE),
        Rpc("AuthDisable", "auth/disable", Accounts.change, _CHANGE),
        Rpc("AuthStatus", "auth/status", Accounts.status),
        Rpc("UserAdd", "auth/user/add", Accounts.add_user, _CHANGE),
        Rpc("UserGet", "auth/user/get", Accounts.get_user),
        Rpc("UserList", "auth/user/list", Accounts.list_users),
        Rpc("UserDelete", "auth/user/delete", Accounts.change, _CHANGE),
        Rpc("UserChangePassword", "auth/user/changepw", Accounts.set_password, _CHANGE),
        Rpc("UserGrantRole", "auth/user/grant", Accounts.change, _CHANGE),
        Rpc("UserRevokeRole", "auth/user/revoke", Accounts.change, _CHANGE),
        Rpc("RoleAdd", "auth/role/add", Accounts.change, _CHANGE),
        Rpc("RoleGet", "auth/role/get", Accounts.get_role),
        Rpc("RoleList", "auth/role/list", Accounts.list_roles),
        Rpc("RoleDelete", "auth/role/delete", Accounts.change, _CHANGE),
        Rpc("RoleGrantPermission", "auth/role/grant", Accounts.change, _CHANGE),
        Rpc("RoleRevokePermission", "auth/role/revoke", Accounts.change, _CHANGE),
    ),
}  # fmt: skip

#: All methods, by gRPC path.
RPCS: Final = {f"/{name}/{rpc.name}": rpc for (name, _), rpcs in _SERVICES.items() for rpc in rpcs}


def all_methods(
    listener: Listener, service: Service, callers: Callers, audit: Audit | None = None
) -> dict[str, Method]:
    """Bind the handlers to one listener, and return the methods by gRPC path."""
    etcd = EtcdService(service, callers, audit, is_admin_port=ADMIN in listener)
    # Only services that this listener serves are created: a node has a single watch feed.
    instance = cache(lambda owner: owner(etcd))
    return {
        f"/{name}/{rpc.name}": (
            _bind(etcd, rpc, MethodType(rpc.handler, instance(owner)))
            if rpc.listener & listener
            else Method(partial(_reject, etcd, rpc), rpc.style is Style.STREAM, status_of)
        )._replace(
            audit=partial(_audit_alarm, etcd)
            if rpc.name == "Alarm"
            else partial(etcd.audit, rpc.audit)
        )
        for (name, owner), rpcs in _SERVICES.items()
        for rpc in rpcs
    }


def _audit_alarm(etcd: EtcdService, call: Call, code: int) -> None:
    """Audit an Alarm call. The audit class depends on whether it lists or changes alarms."""
    is_change = call.state is not None and call.state.action != rpc_pb2.AlarmRequest.GET
    etcd.audit(_CHANGE if is_change else _READ, call, code)


def _reject(etcd: EtcdService, rpc: Rpc, call: Call, _message: bytes) -> None:
    etcd.caller(call)  # for the audit log
    port = "admin port (--admin-addr)" if rpc.listener is ADMIN else "client port (--addr)"
    call.end(Code.PERMISSION_DENIED, f"etcdserver: {rpc.name} is served only on the {port}")


def _bind(etcd: EtcdService, rpc: Rpc, handler: Callable[..., Any]) -> Method:
    if rpc.style is Style.CALLBACK:
        handler = etcd.callback_method(handler, is_read=rpc.audit is AuditClass.READ)
    elif rpc.style in (Style.ASYNC, Style.UNGATED):
        handler = etcd.async_method(rpc.request_type, handler, is_gated=rpc.style is Style.ASYNC)
    if etcd.service.settings.flags.strict_etcd:
        handler = strict_handler(etcd, rpc.name, handler)
    is_stream = rpc.style is Style.STREAM
    return Method(
        handler, is_stream, status_of_stream if is_stream else status_of, etcd.require_leader
    )


def create_grpc_server(
    listener: Listener,
    service: Service,
    callers: Callers,
    audit: Audit | None,
    settings: ApiSettings,
    *,
    plain_clients: PlainClients | None = None,
) -> GrpcServer:
    """Create the gRPC server of one listener."""
    metrics = service.metrics

    def observe(call: GrpcCall, code: int) -> None:
        method = call.headers.method
        if method is not None:
            method.audit(call, code)
            handled[call.headers.path, code, call.headers.api_version] += 1
        if method is None or not method.is_stream:
            path = "(none)" if method is None else call.headers.path
            seconds = perf_counter() - call.started_at
            metrics.observe_request(path, "gRPC", HTTP_STATUS.get(code, 400), seconds)

    def open_calls() -> Iterator[tuple[str, str]]:
        for connection in server.connections:
            for call in connection.open_calls():
                if call.headers.method:
                    yield call.headers.path, call.headers.api_version

    handled, traffic = metrics.etcd.handled, metrics.etcd.client_traffic
    methods = all_methods(listener, service, callers, audit)
    turns = service.driver.turns
    server = GrpcServer(
        methods,
        settings,
        turns,
        observe,
        traffic,
        shares=service.shares,
        plain_clients=plain_clients,
    )
    metrics.etcd.add_server({path: rpc.grpc_type for path, rpc in RPCS.items()}, open_calls)
    return server
