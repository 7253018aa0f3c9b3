"""Readers and writers on keep-alive connections, recording a history for the checker.

Every attempt is one operation. A request is retried only if it certainly had no effect (no
connection, or `not_committed`). A write without a response stays open, since it may still take
effect; a patient load resends it once with the same Idempotency-Key, as the same operation.
Requests follow a fixed schedule, so the load catches up after slow responses.
"""

import asyncio
import errno
import json
import ssl
import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from random import Random
from urllib.parse import quote

import aiohttp

from tests.linearizability.history import Certainty, Operation, OpKind

_LEDGER_SHARE = 10  # percentage of operations that write a unique key once
_CONTESTED = {OpKind.GET: 40, OpKind.PUT: 22, OpKind.APPEND: 23, OpKind.DELETE: 5}  # percent
_BEHIND_MAX_SECONDS = 1.0  # the largest backlog to catch up on
_UNCONNECTED = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)
_METHODS = {OpKind.GET: "GET", OpKind.PUT: "PUT", OpKind.APPEND: "POST", OpKind.DELETE: "DELETE"}


@dataclass(frozen=True)
class Settings:
    """The parameters of a load. ``operations_per_second`` is the total over all connections."""

    endpoint: str  # "http://demo.namespace.svc:7400"
    prefix: str  # separates the keys of different loads
    connections: int = 8
    # The connections form groups, which take turns in the schedule. Each has its own keys, because
    # the time to check a history grows exponentially with the concurrent requests for a key.
    groups: int = 1
    keys: int = 6
    operations_per_second: float = 200
    first_client: int = 0  # keeps client IDs unique across pods
    request_timeout_seconds: float = 7.0  # above the server's own deadline of 5 s
    retry_pause_seconds: float = 0.05
    # Retry once on a new connection if the first breaks. Writes carry an Idempotency-Key.
    is_patient: bool = False
    # A machine without power does not reset connections, so treat a timeout as a broken one.
    is_silence_a_break: bool = False
    ca: str = ""  # the certificate to trust, for an https endpoint
    token: str = ""


@dataclass
class Workload:
    """The state of a load between `run` and `finish`."""

    settings: Settings
    history: list[Operation] = field(default_factory=list)
    sent_count: int = 0
    failed_count: int = 0  # attempts that ended with a 5xx, a broken connection or a timeout
    reconnected_count: int = 0  # sent once more after the connection broke (a patient load)
    retried_count: int = 0  # retried because they certainly had no effect
    acknowledged_ns: list[int] = field(default_factory=list)  # when a write was acknowledged
    marks_ns: list[int] = field(default_factory=list)  # markers set by the harness
    failures: Counter[str] = field(default_factory=Counter)  # errors, by message
    # responses that no request should receive
    refusals: Counter[str] = field(default_factory=Counter)
    started_ns: int = 0
    stopped_ns: int = 0
    progress: asyncio.Event = field(default_factory=asyncio.Event)  # set by every acknowledgement
    _stopping: asyncio.Event = field(default_factory=asyncio.Event)
    _tasks: list[asyncio.Task[None]] = field(default_factory=list)

    def start(self) -> None:
        """Open the connections and start the load."""
        self.started_ns = time.monotonic_ns()
        self._tasks = [
            asyncio.create_task(self._connection(number))
            for number in range(self.settings.connections)
        ]

    async def finish(self, read_seconds: float) -> bool:
        """Stop the load and read every key back. Return False on a timeout."""
        self._stopping.set()
        await asyncio.gather(*self._tasks)
        self.stopped_ns = time.monotonic_ns()
        keys = sorted({operation.key for operation in self.history})
        shares = [keys[number :: self.settings.connections] for number in range(len(self._tasks))]
        readers = [self._read_back(number, share) for number, share in enumerate(shares)]
        try:
            await asyncio.wait_for(asyncio.gather(*readers), read_seconds)
        except TimeoutError:
            return False
        return True

    async def _connection(self, number: int) -> None:
        random = Random(number)
        kinds, weights = list(_CONTESTED), list(_CONTESTED.values())
        period_seconds = self.settings.connections / self.settings.operations_per_second
        group = number % self.settings.groups
        await self._pause(period_seconds * group / self.settings.groups)
        number += self.settings.first_client
        async with _session(self.settings) as session:
            count = 0
            due = time.monotonic()
            while not self._stopping.is_set():
                count += 1
                if random.randrange(100) < _LEDGER_SHARE:
                    kind, key = OpKind.PUT, f"{self.settings.prefix}/ledger/{number}/{count}"
                else:
                    kind = random.choices(kinds, weights)[0]
                    key = f"{self.settings.prefix}/{group}/k{random.randrange(self.settings.keys)}"
                argument = f"{number}.{count};" if kind in (OpKind.PUT, OpKind.APPEND) else ""
                await self._until_certain(session, number, kind, key, argument)
                due = max(due + period_seconds, time.monotonic() - _BEHIND_MAX_SECONDS)
                await self._pause(due - time.monotonic())

    async def _until_certain(
        self, session: aiohttp.ClientSession, client: int, kind: OpKind, key: str, argument: str
    ) -> None:
        """Send a request, retrying while it certainly had no effect."""
        while await self._attempt(session, client, kind, key, argument):
            if self._stopping.is_set():
                return
            self.retried_count += 1
            await self._pause(self.settings.retry_pause_seconds)

    async def _read_back(self, client: int, keys: list[str]) -> None:
        client += self.settings.first_client
        async with _session(self.settings) as session:
            for key in keys:
                while True:
                    await self._attempt(session, client, OpKind.GET, key, "")
                    last = self.history[-1]
                    if last.key == key and last.certainty is Certainty.KNOWN:
                        break
                    await asyncio.sleep(self.settings.retry_pause_seconds)

    async def _pause(self, seconds: float) -> None:
        """Sleep, but return early if the load ends."""
        if seconds > 0 and not self._stopping.is_set():
            try:
                await asyncio.wait_for(self._stopping.wait(), seconds)
            except TimeoutError:
                return

    async def _attempt(
        self, session: aiohttp.ClientSession, client: int, kind: OpKind, key: str, argument: str
    ) -> bool:
        """Send and record one attempt. Return whether to retry."""
        url = f"{self.settings.endpoint}/v1/kv/{quote(key)}"
        self.sent_count += 1
        call_ns = time.monotonic_ns()
        asked = Operation(client, key, kind, call_ns, argument=argument)
        breaks: list[Exception] = []

        def without_effect() -> Certainty:
            """Classify the request: its last attempt had no effect, but an earlier one may have."""
            is_unsent = all(isinstance(error, _UNCONNECTED) for error in breaks)
            return Certainty.NOT_COMMITTED if is_unsent else Certainty.UNKNOWN

        try:
            status, answer_headers, body = await self._send(session, asked, url, breaks)
            return_ns = time.monotonic_ns()
        except _UNCONNECTED as error:
            return self._fail(asked, without_effect(), _describe(error))
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            return self._fail(asked, Certainty.UNKNOWN, _describe(error))
        response = _read_answer(asked, status, answer_headers, body)
        if response is None:
            return self._refused(asked, status, body, without_effect())
        self.history.append(_with(asked, return_ns=return_ns, **response))
        if kind is not OpKind.GET:
            self.acknowledged_ns.append(return_ns)
            self.progress.set()
        return False

    async def _send(
        self, session: aiohttp.ClientSession, asked: Operation, url: str, breaks: list[Exception]
    ) -> tuple[int, Mapping[str, str], bytes]:
        """Send a request, retrying once if the load is patient. Errors are added to ``breaks``."""
        headers = {}
        if self.settings.is_patient and asked.kind is not OpKind.GET:
            headers["Idempotency-Key"] = f"{asked.client}-{asked.call_ns}-{self.settings.prefix}"
        for is_last in (not self.settings.is_patient, True):
            try:
                async with session.request(
                    _METHODS[asked.kind],
                    url,
                    params={"op": "append"} if asked.kind is OpKind.APPEND else None,
                    data=asked.argument.encode() if asked.argument else None,
                    headers=headers,
                ) as response:
                    return response.status, response.headers, await response.read()
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                if is_last or not self._is_break(error):
                    raise
                breaks.append(error)
                self.reconnected_count += 1
        raise AssertionError("the last attempt returns or raises")

    def _is_break(self, error: Exception) -> bool:
        """Return whether the connection broke, as opposed to a slow response."""
        if isinstance(error, aiohttp.ConnectionTimeoutError):
            return True
        if isinstance(error, TimeoutError):
            return self.settings.is_silence_a_break
        return isinstance(
            error, (aiohttp.ClientConnectionError, aiohttp.ClientPayloadError, OSError)
        )

    def _refused(self, asked: Operation, status: int, body: bytes, at_best: Certainty) -> bool:
        problem = _parse_object(body)
        text = f"{status} {problem.get('code', body[:80].decode('latin-1'))}"
        is_certain = problem.get("outcome") == "not_committed"
        if status < 500 and status != 429:
            self.refusals[text] += 1
        return self._fail(asked, at_best if is_certain else Certainty.UNKNOWN, text)

    def _fail(self, asked: Operation, certainty: Certainty, text: str) -> bool:
        self.failed_count += 1
        self.failures[f"{asked.kind.value}: {text}"] += 1
        self.history.append(_with(asked, certainty=certainty))
        return asked.kind is OpKind.GET or certainty is Certainty.NOT_COMMITTED


def trust(ca: str) -> ssl.SSLContext | bool:
    """Return aiohttp's option `ssl`, which trusts ``ca`` if there is one."""
    return ssl.create_default_context(cadata=ca) if ca else True


def authorization(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"} if token else {}


def _session(settings: Settings) -> aiohttp.ClientSession:
    """Create a session with a single keep-alive connection."""
    session = aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=1, keepalive_timeout=60, ssl=trust(settings.ca)),
        timeout=aiohttp.ClientTimeout(total=settings.request_timeout_seconds, sock_connect=2),
        headers=authorization(settings.token),
    )
    # aiohttp would silently resend a PUT or DELETE on a broken keep-alive connection, which the
    # history would miss. There is no public switch; its own test client does the same.
    session._retry_connection = False
    return session


def _read_answer(
    asked: Operation, status: int, headers: Mapping[str, str], body: bytes
) -> dict[str, object] | None:
    """Convert a successful response to operation fields. Return None for other responses."""
    revision = headers.get("X-RaftKV-Revision")
    if revision is None:
        return None
    seen: dict[str, object] = {"revision": int(revision)}
    if asked.kind is OpKind.GET:
        if status == 404:
            return {**seen, "existed": False}
        if status == 200:
            mod_revision = int(headers["X-RaftKV-Mod-Revision"])
            value = body.decode("latin-1")
            return {**seen, "existed": True, "value": value, "mod_revision": mod_revision}
        return None
    if status not in (200, 201):
        return None
    output = _parse_object(body)
    seen["revision"] = output["revision"]
    is_delete = asked.kind is OpKind.DELETE
    return {**seen, "existed": output["deleted"] == 1 if is_delete else status == 200}


def _parse_object(body: bytes) -> dict[str, object]:
    try:
        parsed = json.loads(body)
    except ValueError:
        return {}
    return parsed if isinstance(parsed, dict) else {}


def _with(operation: Operation, **changes: object) -> Operation:
    values = {name: getattr(operation, name) for name in operation.__struct_fields__}
    return Operation(**(values | changes))


def _describe(error: BaseException) -> str:
    number = getattr(error, "errno", None)
    name = errno.errorcode.get(number) if isinstance(number, int) else None
    return f"{type(error).__name__} {name}" if name else type(error).__name__
