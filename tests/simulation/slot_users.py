"""Programs that write through the Python client's own core, and that are cloned while they run.

Each write appends a unique word to one key. Their network delays attempts for longer than a session
lasts, and repeats requests long after their call has ended.
"""

import copy
from collections import Counter
from functools import partial
from hashlib import blake2b
from math import inf
from random import Random

from raftkv.client import ClientError, OutcomeUnknownError
from raftkv.client.protocol.endpoints import Endpoints
from raftkv.client.protocol.origin import Origin
from raftkv.client.protocol.requests import Repeat, Request
from raftkv.client.protocol.responses import Response
from raftkv.client.protocol.retries import Call, InterruptedRequestError, NotSentError
from raftkv.client.protocol.slots import Slots
from raftkv.kv.commands import Append, Once, encode_command
from raftkv.kv.outcomes import Replayed, SessionRequired, StaleWrite, Written
from raftkv.node.events import WriteRequest
from raftkv.node.messages import Failure
from raftkv.server.http.responses import problem_response
from raftkv.server.problems import problem_of, problem_of_session

KEY = b"slots/words"
SESSION_MS = 3000
# Before finalizing, the keys are ordinary ones, which promise nothing after their expiry.
LATE_SECONDS_MAX = 8.0
TIMEOUT_SECONDS = 6.0
WRITERS_PER_PROGRAM = 2
PROGRAMS_MAX = 3


class SlotUsers:
    """All such programs of a run. They can be moved to another ``cluster`` in the same world."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.world = cluster.world
        self.random = Random(cluster.world.seed + 23)
        self.is_stopping = False
        self.reached = Counter()
        self.acknowledged = set()
        self.refused = set()  # the client has reported that these were certainly not applied
        self.running_count = 0
        self._programs = []
        self._word_count = 0

    @property
    def are_done(self):
        return self.running_count == 0

    def start(self):
        self._start_program(Slots(lambda count: self.random.randbytes(count)))  # noqa: PLW0108

    def _start_program(self, slots):
        self._programs.append(slots)
        origins = tuple(Origin("http", "node", port) for port in range(len(self.cluster.machines)))
        endpoints = Endpoints(origins, self.random)
        for _ in range(WRITERS_PER_PROGRAM):
            self._pause(slots, endpoints)
        if len(self._programs) < PROGRAMS_MAX:
            self.world.after(self.random.uniform(2.0, 6.0), self._clone)

    def _clone(self):
        """Continue a program in a second machine. Only its source of randomness differs."""
        self.reached["client cloned"] += 1
        self._start_program(copy.deepcopy(self.random.choice(self._programs)))

    def _pause(self, slots, endpoints):
        seconds = self.random.uniform(0.0, self.random.choice((0.1, 0.1, 2.0)))
        self.world.after(seconds, partial(self._write, slots, endpoints))

    def _write(self, slots, endpoints):
        if not self.is_stopping:
            self._word_count += 1
            word = b"%d;" % self._word_count
            _Write(self, word, slots, endpoints, partial(self._pause, slots, endpoints)).start()

    def send(self, index, key, word, seconds, respond):
        """Let a request arrive at a node, and pass what becomes of it to ``respond``."""
        machine = self.cluster.machines[index % len(self.cluster.machines)]
        if not machine.is_started:
            respond(NotSentError("connection refused"))
            return
        core = machine.process.node.core
        fingerprint = blake2b(word, digest_size=16).digest()
        command = encode_command(
            Once(key.encode(), fingerprint, SESSION_MS, Append(KEY, word, 1 << 20))
        )
        deadline = self.cluster.clock(machine) + seconds
        self.cluster.request(
            machine,
            lambda request_id: WriteRequest(request_id, command, deadline),
            lambda result: respond(self._response(result, core.identity.cluster_id)),
        )

    def _response(self, result, cluster_id):
        if isinstance(result, Written | Replayed):
            self.reached["write replayed from its slot"] += isinstance(result, Replayed)
            return Response(200, {}, b"")
        if isinstance(result, Failure):
            problem = problem_of(result)
        else:
            assert isinstance(result, SessionRequired | StaleWrite), result
            self.reached["stale write refused"] += isinstance(result, StaleWrite)
            problem = problem_of_session(result, cluster_id)
        refusal = problem_response(problem, None)
        return Response(refusal.status, {}, refusal.body)

    def check(self, store):
        item = store.get(KEY)
        words = Counter(word + b";" for word in (item.value if item else b"").split(b";")[:-1])
        twice = [word for word, count in words.items() if count > 1]
        assert not twice, f"exactly once: {twice} were applied twice"
        lost = self.acknowledged - set(words)
        assert not lost, f"exactly once: {lost} were acknowledged, but not applied"
        applied = self.refused & set(words)
        assert not applied, f"exactly once: {applied} were reported as refused, but applied"


class _Write:
    """Executes one `Call`, as the client's transport does."""

    def __init__(self, users, word, slots, endpoints, on_end):
        self._users, self._word, self._on_end = users, word, on_end
        self._world, self._random = users.world, users.random
        request = Request("POST", "/v1/kv/words", repeat=Repeat.KEYED)
        now = self._world.now
        self._call = Call(request, endpoints, slots, TIMEOUT_SECONDS, since=now, now=now)
        self._running = set()
        self._keys = []
        self._is_over = False

    def start(self):
        self._users.running_count += 1
        self._wake_when_due()

    def _wake(self):
        call, now = self._call, self._world.now
        if self._is_over or now < call.due_at:
            return
        if attempt := call.start_attempt(now):
            self._send(attempt)
        self._wake_when_due()

    def _wake_when_due(self):
        if self._call.due_at < inf:
            self._world.after(max(0.0, self._call.due_at - self._world.now) + 1e-9, self._wake)

    def _send(self, attempt):
        self._running.add(attempt)
        self._keys.append(attempt.key)
        lost = partial(self._finish, attempt, InterruptedRequestError("no response"))
        self._world.after(attempt.ends_at - self._world.now, lost)
        is_late = self._random.random() < 0.05
        # The response arrives, or its connection breaks, or it vanishes.
        fates = partial(self._finish, attempt), lambda _: lost(), lambda _: None
        (respond,) = self._random.choices(fates, (8, 1, 1))
        index = attempt.endpoint.origin.port
        arrive = partial(self._users.send, index, attempt.key, self._word, attempt.seconds, respond)
        self._world.after(self._random.uniform(0.0, LATE_SECONDS_MAX if is_late else 0.001), arrive)

    def _finish(self, attempt, outcome):
        if self._is_over or attempt not in self._running:
            return
        self._running.remove(attempt)
        users = self._users
        try:
            response = self._call.finish(attempt, outcome, self._world.now)
        except OutcomeUnknownError as error:
            users.reached["retry of a forgotten write"] += error.code == "stale_write"
        except ClientError:
            users.refused.add(self._word)
        else:
            if response is None:
                self._wake_when_due()
                return
            (users.acknowledged if response.status == 200 else users.refused).add(self._word)
        self._end()

    def _end(self):
        self._is_over = True
        self._call.close()
        self._users.running_count -= 1
        if self._random.random() < 0.3:
            self._world.after(self._random.uniform(0.0, LATE_SECONDS_MAX), self._repeat)
        self._on_end()

    def _repeat(self):
        users = self._users
        # A request that a node refused before the log may still be applied when it is repeated.
        if not users.is_stopping and self._word not in users.refused:
            users.reached["late duplicate"] += 1
            index, key = self._random.randrange(5), self._random.choice(self._keys)
            users.send(index, key, self._word, 1.0, lambda _: None)
