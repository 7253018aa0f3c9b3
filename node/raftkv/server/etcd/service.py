"""What the methods of etcd's API have in common: who calls, the way to the node, the answer.

A call for one key, or a transaction, goes to the node and back by callbacks. What takes more than
one question to the node has a task, which the client's end of the call cancels.
"""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from typing import Any, Final, TypeVar, cast

from google.protobuf.message import Message

from raftkv.kv.commands import Command, encode_command
from raftkv.kv.outcomes import EtcdRefused, Outcome, PlainOutcome
from raftkv.node.events import Answer, Look
from raftkv.node.messages import Failure
from raftkv.server.api.problems import Refused
from raftkv.server.api.service import LINEARIZABLE, Service
from raftkv.server.auth.access import Caller
from raftkv.server.auth.callers import Callers
from raftkv.server.etcd import errors
from raftkv.server.etcd.errors import EtcdError, status_of_reason
from raftkv.server.etcd.messages import field
from raftkv.server.etcd.rpc_pb2 import ResponseHeader
from raftkv.server.grpc.call import Call

Request = TypeVar("Request", bound=Message)
Kind = TypeVar("Kind", bound=PlainOutcome)

#: From an outcome to the encoded answer, less its header.
Respond = Callable[[Any], bytes]
Handler = Callable[[Call, bytes], None]
#: For one that has a task: returns the answer.
Work = Callable[[Caller, Request], Awaitable[Message]]

TIMEOUT_SECONDS: Final = LINEARIZABLE.timeout_seconds
_ASK_AGAIN_SECONDS: Final = 0.1
_ANYBODY: Final = Caller()  # shared: without grants, nobody looks at `is_allowed`


@lru_cache(maxsize=4)
def cluster_number(cluster_id: str) -> int:
    """A cluster's id as 64 bits: the beginning of its SHA-256."""
    return int.from_bytes(hashlib.sha256(cluster_id.encode()).digest()[:8], "big")


class EtcdService:
    """See the module docstring."""

    def __init__(self, service: Service, callers: Callers) -> None:
        self.service = service
        self.driver = service.driver
        self._callers = callers
        self._last_header: tuple[object, bytes] = None, b""

    def header(self, revision: int) -> ResponseHeader:
        """Of an answer; ``revision`` is the store's."""
        identity = self.driver.identity
        return ResponseHeader(
            cluster_id=cluster_number((identity and identity.cluster_id) or ""),
            member_id=0 if identity is None else identity.member_id,
            revision=revision,
            raft_term=self.driver.term,
        )

    def header_field(self, revision: int) -> bytes:
        """`header` as answers begin with it; the rest of an answer may follow as it is encoded."""
        driver = self.driver
        said = revision, driver.term, driver.identity
        last, encoded = self._last_header
        if said != last:
            header = self.header(revision).SerializeToString()
            encoded = field(1, header)  # in all answers
            self._last_header = said, encoded
        return encoded

    def caller(self, call: Call) -> Caller:
        """Who makes the call. Raises Refused or EtcdError if it does not say so and must."""
        callers, head = self._callers, call.head
        is_stream = head.method is not None and head.method.is_stream
        if callers.are_free and not is_stream:
            return _ANYBODY
        callers.must_know()
        user = None
        if callers.must_be_users:
            user = callers.user(head.authorization, call.certified)
            if user is None and not head.authorization:
                raise EtcdError(errors.USER_EMPTY)
        grants = callers.grants(head.authorization, call.certified)
        return Caller(grants=grants, user=user)

    def check_token(self, token: str) -> None:
        """Refuse one that is not valid, or that nobody asks for."""
        if self._callers.are_free:
            raise EtcdError(errors.AUTH_NOT_ENABLED)
        try:
            self._callers.grants((f"Bearer {token}",))
        except Refused:
            raise EtcdError(errors.AUTH_FAILED) from None

    # ---- methods ----------------------------------------------------------------------------

    def callback_method(self, begin: Callable[[Call, Caller, bytes], None]) -> Handler:
        """Wrap a handler that starts a request and responds from the driver's callback."""

        def take(call: Call, message: bytes) -> None:
            caller = self.caller(call)
            if not self.driver.etcd_enabled:
                call.run(take_when_ready(call, message))
                return
            begin(call, caller, message)
            _must_have_asked(caller)

        async def take_when_ready(call: Call, message: bytes) -> None:
            await self.ready()
            take(call, message)

        return take

    def async_method(self, kind: type[Request], work: Work[Request], *, is_gated: bool) -> Handler:
        """Wrap a handler that runs in a task. ``is_gated``: first wait until the API is enabled."""

        async def answer(call: Call, caller: Caller, request: Request) -> None:
            if is_gated:
                await self.ready()
            response = await work(caller, request)
            _must_have_asked(caller)
            call.answer(response.SerializeToString())

        def take(call: Call, message: bytes) -> None:
            call.run(answer(call, self.caller(call), kind.FromString(message)))

        return take

    async def ready(self) -> None:
        """Wait until the node may be given commands of this API: once in a cluster's life."""
        driver = self.driver
        loop = asyncio.get_running_loop()
        deadline = loop.time() + TIMEOUT_SECONDS
        while not driver.etcd_enabled:
            if loop.time() > deadline:
                has_leader = driver.status().leader is not None
                raise EtcdError(errors.NOT_YET if has_leader else errors.NO_LEADER)
            driver.post(Look(wants_etcd=True))
            await asyncio.sleep(_ASK_AGAIN_SECONDS)

    # ---- commands ---------------------------------------------------------------------------

    def begin_write(self, call: Call, command: Command, respond: Respond) -> None:
        """Apply ``command``; ``respond`` makes the answer of its outcome."""
        request = self.service.write_request(encode_command(command), TIMEOUT_SECONDS)
        call.on_cancel = partial(self.driver.forget, request.id)
        self.driver.begin(request, partial(self._written, call, respond))

    def _written(self, call: Call, respond: Respond, answer: Answer) -> None:
        """For the driver, which is in the middle of a turn: raises nothing."""
        try:
            # To look whether it is one of so many kinds would take longer than all else here.
            done = self.service.done(cast("Outcome | Failure", answer))
            if isinstance(done.outcome, EtcdRefused):
                call.end(*status_of_reason(done.outcome.reason))
                return
            call.answer(self.header_field(done.revision) + respond(done.outcome))
        except Exception as error:  # noqa: BLE001 - told to the client
            call.failed(error)

    async def write(self, command: Command, kind: type[Kind]) -> Kind:
        """Apply ``command``, whose outcome is of ``kind`` if it is done."""
        outcome = (await self.service.write(command, TIMEOUT_SECONDS)).outcome
        if isinstance(outcome, EtcdRefused):
            raise EtcdError(status_of_reason(outcome.reason))
        assert isinstance(outcome, kind)
        return outcome


def _must_have_asked(caller: Caller) -> None:
    """Fails closed, as for HTTP: a method that forgot to ask is found by the first token."""
    assert caller.grants is None or caller.is_allowed, "a method did not ask who may"
