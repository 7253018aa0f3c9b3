"""Simulated clients that share a semaphore.

A holder appends "+OWNER;" and "-OWNER;" to one key, both fenced by its permit. It certainly held
the permit between the two, so the key shows how many held one together.
"""

from collections import Counter
from functools import partial
from itertools import accumulate, count
from random import Random

from raftkv.kv.commands import Append, Fenced, Once, ReleaseLock, encode_command
from raftkv.kv.semaphores import prefix_of
from raftkv.node.events import (
    CancelRequest,
    PermitHeld,
    PermitRequest,
    TurnHasCome,
    WriteRequest,
)
from raftkv.node.messages import Failure

PREFIX, LIMIT, LOG = prefix_of(b"jobs"), 3, b"permits/log"
KINDS = ("confirming", "plain")
TTL_MS = 1500
WAIT_SECONDS, TIMEOUT_SECONDS = 3.0, 0.8


class PermitUsers:
    """Each client is a generator. It yields a pause, or a function that builds a request."""

    def __init__(self, cluster, clients_per_kind=3):
        self.cluster, self.world = cluster, cluster.world
        self.random, self.numbers = Random(cluster.world.seed), count()
        self.is_stopping = False
        self.holds = Counter()  # by client
        self.reached = Counter()
        self.clients = [(kind, number) for kind in KINDS for number in range(clients_per_kind)]
        self._running = len(self.clients)
        self._owners = {}  # by permit and token

    @property
    def are_done(self):
        return not self._running

    def start(self):
        for client in self.clients:
            self._resume(self._run(client), None)

    def peak(self, store):
        """Return the most holders at one revision."""
        words = store.get(LOG).value.split(b";")[:-1]
        ended = {word[1:] for word in words if word.startswith(b"-")}
        steps = []
        for word in words:
            if word.startswith(b"-"):
                steps.append(-1)
            else:
                steps += [1] if word[1:] in ended else [1, -1]
        return max(accumulate(steps))

    # ---- the clients ------------------------------------------------------------------------

    def _run(self, client):
        kind, _ = client
        while not self.is_stopping:
            owner = b"%b-%d" % (kind.encode(), next(self.numbers))
            if (permit := (yield from self._ask(owner, kind))) is None:
                continue
            assert self._owners.setdefault(permit, owner) == owner, "two owners, one token"
            yield from self._note(permit, b"+" + owner)
            yield self.random.choice((0.0, 0.1, 0.3, 0.3, 0.3, 2.0))  # the last one loses it
            yield from self._note(permit, b"-" + owner)
            self.holds[client] += 1
            yield _write(ReleaseLock(*permit))
            yield self.random.choice((0.0, 0.2))

    def _ask(self, owner, kind):
        def request(request_id, now):
            until, confirms = now + WAIT_SECONDS, kind == "confirming"
            return PermitRequest(
                request_id, PREFIX, LIMIT, owner, TTL_MS, until, TIMEOUT_SECONDS, confirms
            )

        while not self.is_stopping:
            result = yield request
            if isinstance(result, PermitHeld):
                return result.name, result.held.token
            self.reached["asked again"] += isinstance(result, TurnHasCome)
        return None

    def _note(self, permit, word):
        once = Once(word, bytes(16), 3_600_000, Fenced(*permit, Append(LOG, word + b";", 1 << 20)))
        while isinstance((yield _write(once)), Failure | None):
            pass

    # ---- their requests ---------------------------------------------------------------------

    def _resume(self, client, result):
        try:
            step = client.send(result)
        except StopIteration:
            self._running -= 1
            return
        alive = [each for each in self.cluster.machines if each.process is not None]
        if isinstance(step, float) or not alive:
            self.world.after(
                step if isinstance(step, float) else 0.1, partial(self._resume, client, None)
            )
            return
        machine, is_open = self.random.choice(alive), True
        process, now = machine.process, self.cluster.clock(machine)

        def finish(result):
            nonlocal is_open
            if is_open:
                is_open = False
                self.world.after(0.005, partial(self._resume, client, result))

        def give_up():
            # The node may not notice, and then serves this request alongside the retry.
            if is_open and self.random.random() < 0.5:
                self.cluster.deliver(machine, process, CancelRequest(request_id))
            finish(None)

        request_id = self.cluster.request(machine, lambda each: step(each, now), finish)
        self.world.after(self.random.choice((0.01, *[WAIT_SECONDS - 1] * 9)), give_up)


def _write(command):
    data = encode_command(command)
    return lambda request_id, now: WriteRequest(request_id, data, now + TIMEOUT_SECONDS)
