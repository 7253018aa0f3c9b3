"""One call of a client, as the handler of its method sees it: messages, and a status.

The handler gets each message as soon as it is complete, and answers later, by a callback of the
node. No call has a task of its own, unless the handler makes one. A call comes by HTTP/2
(`connection`) or as JSON (`raftkv.server.etcd.gateway`).
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from enum import IntEnum
from typing import Any, Final, NamedTuple

from raftkv.server.grpc.head import Head

_LOG: Final = logging.getLogger(__name__)

#: What a request may have at most; etcd's limit, and the room that it leaves for gRPC's part.
MESSAGE_BYTES_MAX: Final = (1536 + 512) << 10


class Code(IntEnum):
    """The status of a call."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


def _is_bug(_error: BaseException) -> None:
    """For methods that have no errors of their own."""


class Method(NamedTuple):
    """How a method is served."""

    #: Takes each message of a call. It answers now or later. What it raises ends the call.
    take: Callable[["Call", bytes], None]
    #: Clients may send any number of messages, and none.
    is_stream: bool = False
    #: The code and the text for what `take`, or a task of the call, raised; None: it is a bug.
    status_of: Callable[[BaseException], tuple[int, str] | None] = _is_bug


class Call(ABC):
    """One call, from its headers to its status."""

    __slots__ = ("_tasks", "head", "is_over", "on_cancel", "state", "unsent_bytes")

    def __init__(self, head: Head[Method]) -> None:
        self.head = head
        #: For the handler: of a stream of messages.
        self.state: Any = None
        #: For the handler: called if the client gives up, or is gone, before the call is over.
        self.on_cancel: Callable[[], None] | None = None
        self.is_over = False  # its status is written, or nobody waits for it
        self.unsent_bytes = 0  # of the answer, which the client has not taken yet
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    @abstractmethod
    def certified(self) -> str | None:
        """The common name in the client's certificate, if it has shown one."""

    @abstractmethod
    def send(self, message: bytes) -> None:
        """One message of the answer."""

    @abstractmethod
    def end(self, code: int = Code.OK, text: str = "") -> None:
        """The status, after which nothing can be sent."""

    @abstractmethod
    def reset(self) -> None:
        """End it amid an answer that the client does not take."""

    def answer(self, message: bytes) -> None:
        """The one answer, and that all is well."""
        self.send(message)
        self.end()

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Let a task do it, which is cancelled with the call; what it raises ends the call."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._done)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.failed(error)

    def failed(self, error: BaseException) -> None:
        """End it for what its handler raised: a bug of ours ends the call too, not the node."""
        method = self.head.method
        status = None if method is None else method.status_of(error)
        if status is None:
            _LOG.error("a call failed in a way that is a bug of this server", exc_info=error)
            status = Code.INTERNAL, "the server failed; its log says why"
        self.end(*status)

    def cancelled(self) -> None:
        """Nobody waits for an answer any more."""
        was_over, self.is_over = self.is_over, True
        self.unsent_bytes = 0
        for task in self._tasks:
            task.cancel()
        if not was_over and self.on_cancel is not None:
            self.on_cancel()
