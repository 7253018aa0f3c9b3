"""Every status with which a Watch, LeaseKeepAlive or Observe stream can end.

etcd's Go client reopens a watch stream, and logs in again, only after `UNAVAILABLE` or `INTERNAL`.
After any other status it permanently closes the stream's watches, and most programs never notice.
A stream may therefore end with a final status only if trying again cannot help.

A single watch ends without its stream: with `canceled` in a response, if its client cancels it, its
changes were compacted, it is not permitted, or a limit is exceeded.
"""

from typing import Final, NamedTuple

from raftkv.server.etcd import errors
from raftkv.server.etcd.errors import RpcStatus
from raftkv.server.grpc.call import Code

LOG_IN_AGAIN: Final = RpcStatus(
    Code.UNAVAILABLE, "etcdserver: the credentials of this stream are no longer valid: log in again"
)
OVERLOADED: Final = RpcStatus(Code.UNAVAILABLE, "etcdserver: too many requests: try again")


class StreamEnd(NamedTuple):
    code: Code
    text: str | None  # None: the text varies
    is_retried: bool  # by etcd's Go client, for a watch. It reopens keepalives after every status.
    cause: str


_RETRIED, _FINAL = True, False

STREAM_ENDS: Final = (
    StreamEnd(*errors.STOPPED, _RETRIED, "the node is stopping or lagging, or was removed"),
    StreamEnd(*LOG_IN_AGAIN, _RETRIED, "the token was revoked or has expired; auth was enabled"),
    StreamEnd(*OVERLOADED, _RETRIED, "the node or the leader is overloaded"),
    StreamEnd(*errors.TIMED_OUT, _RETRIED, "a renewal or a read did not finish in time"),
    StreamEnd(*errors.NO_LEADER, _FINAL, "there is no leader; for a watch, only with `hasleader`"),
    StreamEnd(Code.UNAVAILABLE, None, _RETRIED, "the client reads or sends too slowly"),
    StreamEnd(Code.INTERNAL, None, _RETRIED, "a reset, an undecodable request, or a bug"),
    StreamEnd(Code.OK, "", _FINAL, "the client has finished sending, and has all responses"),
    StreamEnd(Code.DEADLINE_EXCEEDED, None, _FINAL, "the client's own deadline has passed"),
    StreamEnd(*errors.INVALID_TOKEN, _FINAL, "a bad token at the start, or in a one-time renewal"),
    StreamEnd(Code.PERMISSION_DENIED, None, _FINAL, "nothing on the stream is permitted"),
    StreamEnd(Code.INVALID_ARGUMENT, None, _FINAL, "a bad request, or no credentials at the start"),
    StreamEnd(Code.RESOURCE_EXHAUSTED, None, _FINAL, "a request is too large"),
    StreamEnd(Code.UNIMPLEMENTED, None, _FINAL, "a request has an unknown compression"),
    StreamEnd(*errors.NOT_FOR_LEARNER, _FINAL, "the node is a learner, with `--strict-etcd`"),
)


def status_of_stream(error: BaseException) -> RpcStatus | None:
    """Like `errors.status_of`, but an overload does not end a stream permanently."""
    status = errors.status_of(error)
    return OVERLOADED if status == errors.TOO_MANY_REQUESTS else status
