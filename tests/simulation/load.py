"""The base of the runs that check progress: clients that are written as generators."""

from collections import Counter
from collections.abc import Callable, Generator
from pathlib import Path
from random import Random

from raftkv.kv.changes import ChangesAfter
from raftkv.kv.commands import encode_command
from raftkv.kv.listing import GetLease
from raftkv.kv.store import Store
from raftkv.node.events import Consistency, Get, ReadRequest, Stale, WriteRequest
from raftkv.node.status import problems_of, status_of
from raftkv.server.api.serving import Facts, serving_of
from tests.simulation.checkers import InvariantError
from tests.simulation.cluster import Climate, Machine
from tests.simulation.scenarios import Script

TIMEOUT_SECONDS = 5.0

# A client yields the seconds to sleep, or the arguments of `Load.send`, and then gets the result.
Client = Generator[float | tuple, object]


def require(condition: bool, message: str) -> None:
    if not condition:
        raise InvariantError(f"progress: {message}")


def store_of(machine: Machine) -> Store:
    return machine.process.node.core.store


def problem_codes(machine: Machine) -> set[str]:
    return {problem.code for problem in problems_of(machine.process.node)}


def is_ready(machine: Machine) -> bool:
    """Return what `/readyz` says."""
    node = machine.process.node
    status = status_of(node, node.turn.now)
    return not serving_of(Facts(status, status.seconds_since_leader or 0.0)).failed_checks


class Load(Script):
    """A cluster in which no node may stop, and its clients."""

    def __init__(
        self,
        random: Random,
        seed: int,
        climate: Climate,
        *,
        size: int = 3,
        spare: int = 0,
        lmdb_directory: Path | None = None,
    ) -> None:
        super().__init__(seed, size, climate, spare=spare, lmdb_directory=lmdb_directory)
        self.cluster.on_stopped = lambda machine, why: require(False, f"{machine.name}: {why}")
        self.random = random
        self.reached: Counter[str] = Counter()
        self._running_checks = 0

    def start(self, client: Client, *, is_check: bool = False) -> None:
        """Run a client in the background. `run_checks` waits for those with ``is_check``."""
        self._running_checks += is_check

        def resume(result: object = None) -> None:
            try:
                step = client.send(result)
            except StopIteration:
                self._running_checks -= is_check
                return
            if isinstance(step, tuple):
                self.send(resume, *step)
            else:
                self.world.after(step, resume)

        resume()

    def run_checks(self) -> None:
        while self._running_checks:
            self.world.step()

    def wait_for(self, condition: Callable[[], object], seconds: float, violation: str) -> Client:
        """Wait, with ``yield from``, for a condition that must hold within ``seconds``."""
        deadline = self.world.now + seconds
        while not condition():
            require(self.world.now < deadline, f"{violation} after {seconds:.0f} s")
            yield 0.1

    def send(
        self,
        responded: Callable[[object], None],
        machine: Machine,
        what: object,
        timeout_seconds: float = TIMEOUT_SECONDS,
    ) -> None:
        """Send a command or query. The result is None if the machine does not respond in time."""
        deadline, is_over = self.world.now + timeout_seconds, False

        def finish(result: object = None) -> None:
            nonlocal is_over
            if not is_over:
                is_over = True
                responded(result.found if isinstance(result, Stale) else result)

        def request(request_id: int) -> ReadRequest | WriteRequest:
            if isinstance(what, Get):
                return ReadRequest(request_id, what, Consistency.LINEARIZABLE, 0, deadline)
            if isinstance(what, ChangesAfter | GetLease):
                return ReadRequest(request_id, what, Consistency.LOCAL, 0, deadline)
            return WriteRequest(request_id, encode_command(what), deadline)

        self.world.after(timeout_seconds + 0.5, finish)
        if machine.process is not None:
            self.cluster.request(machine, request, finish)
