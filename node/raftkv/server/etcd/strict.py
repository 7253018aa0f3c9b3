"""`--strict-etcd`: fail the calls that RaftKV could serve but etcd does not.

By default a learner forwards requests like any follower, and a read waits for the next leader. A
program that is tested against RaftKV but also runs on etcd must handle etcd's errors instead.
"""

from typing import Final

from raftkv.server.etcd import errors
from raftkv.server.etcd.errors import EtcdError
from raftkv.server.etcd.rpc_pb2 import RangeRequest
from raftkv.server.etcd.service import TIMEOUT_SECONDS, EtcdService, Handler
from raftkv.server.grpc.call import Call

_SERVED_BY_LEARNERS: Final = ("Status", "Snapshot")


def strict_handler(etcd: EtcdService, method: str, handler: Handler) -> Handler:
    """Wrap the handler of ``method`` in etcd's additional checks."""
    driver = etcd.driver

    def handle(call: Call, message: bytes) -> None:
        if method == "Range" and RangeRequest.FromString(message).serializable:
            handler(call, message)
        elif driver.view.status().role == "learner" and method not in _SERVED_BY_LEARNERS:
            raise EtcdError(errors.NOT_FOR_LEARNER)
        elif method == "Range":
            call.run(read_in_term(call, message, driver.view.term))
        else:
            handler(call, message)

    async def read_in_term(call: Call, message: bytes, term: int) -> None:
        await etcd.service.barrier(TIMEOUT_SECONDS)
        if driver.view.term != term:
            raise EtcdError(errors.LEADER_CHANGED)
        handler(call, message)

    return handle
