"""All methods of etcd's API, as one listener serves them."""

from typing import Final

from raftkv.server.api.service import Service
from raftkv.server.auth.audit import ETCD_CHANGES, ETCD_WRITES, Audit, Deed
from raftkv.server.auth.callers import Callers
from raftkv.server.etcd.concurrency import Queues
from raftkv.server.etcd.errors import HTTP_STATUS, status_of
from raftkv.server.etcd.keys import Keys
from raftkv.server.etcd.leases import Leases
from raftkv.server.etcd.maintenance import Maintenance
from raftkv.server.etcd.members import Members
from raftkv.server.etcd.service import EtcdService
from raftkv.server.etcd.users import Accounts
from raftkv.server.etcd.watch import Watches
from raftkv.server.grpc.call import Code, Method
from raftkv.server.grpc.connection import GrpcCall, GrpcServer
from raftkv.server.metrics import Metrics


def all_methods(service: Service, callers: Callers) -> dict[str, Method]:
    """By their paths."""
    etcd = EtcdService(service, callers)
    services = (
        Keys(etcd), Leases(etcd), Watches(etcd), Queues(etcd), Accounts(etcd), Members(etcd),
        Maintenance(etcd),
    )  # fmt: skip
    return {
        path: method._replace(status_of=status_of)
        for each in services
        for path, method in each.methods.items()
    }


_REFUSALS: Final = frozenset({Code.UNAUTHENTICATED, Code.PERMISSION_DENIED})


def create_grpc_server(
    service: Service, callers: Callers, audit: Audit | None, metrics: Metrics
) -> GrpcServer:
    """Serves the connections of one listener that speak gRPC."""

    def observe(call: GrpcCall, code: int) -> None:
        method = call.head.method
        if method is not None and method.is_stream:
            return
        path = "(none)" if method is None else call.head.path
        status = HTTP_STATUS.get(code, 400)
        metrics.observe_request(path, "gRPC", status, call.seconds)
        if audit is None:
            return
        is_told = code in _REFUSALS or path in ETCD_CHANGES
        if is_told or (audit.has_writes and path in ETCD_WRITES):
            deed = Deed("gRPC", path, None, status, None)
            audit.tell(call.head.authorization, call.connection.address, deed)

    methods = all_methods(service, callers)
    return GrpcServer(methods, service.settings, service.driver.turns, observe)
