"""The one answer to "can this node serve, and if not, why?".

`serving_of` finds the obstacles. The probes, the status, the metrics, the watches and the listeners
all read its result. They must react differently, and only in the way that this table says:

    obstacle          /readyz  healthy  etcd's health  watches   etcd's clients
    (none)            200      true     true           continue  served
    stopping          503      true     true           end       refused
    removed           503      true     true           end       refused
    no cluster        503      true     false          end       held
    starting          503      true     true           continue  held
    catching up       503      true     true           continue  served
    quorum lost       503      false    false          end       served
    no leader yet     503      true     false          end       served
    electing          200      true     false          continue  served
    failing follower  503      false    false          end       sent away
    failing leader    503      false    false          end       served
    quarantined       503      false    false          end       sent away
    no credentials    503      false    false          end       sent away
    draining          503      true     true           continue  served
    warming           503      true     true           continue  held

A node is *catching up* until its store has all that was committed before it started, and *starting*
while it also does not know its users. It is *warming* until it has read its store into memory, and
*draining* from SIGTERM on. It has *no credentials* if it lacks those that a peer requires.
`/readyz` prints the names of the checks that fail (`CHECKS`).

If a node has several obstacles, the strictest entry of each column applies. These are the reasons
for the differences:

- A node stays ready during an election, or a Service would lose all its endpoints. etcd's
  `/health` and gRPC's health check fail immediately, as they do in etcd.
- The status's `healthy` is false only if someone must act, and a problem then says how. So it stays
  true for a removed member, which also has no leader.
- Watches end when their node may be far behind without their noticing. They resume on another.
  Only an archiver's watch outlasts *stopping*, so that it gets the last writes.
- etcd's clients never read a probe, and use every address that accepts a gRPC connection. A
  *held* connection gets no HTTP/2 handshake, so its client uses other members, or continues as soon
  as this one is ready. Clients that are *sent away* also lose their open connections.
- A draining node serves until its listeners close, because a load balancer may still route to it.
  So does a node without a leader: like a member of etcd, it still has local reads to offer.

Whether a member is failing is decided by `raftkv.node.cluster.health`. A lost quorum is not one of
the problems there: a failing member delays its own candidacy, so all would be late to elect a
leader when the quorum returns.
"""

from collections.abc import Iterator
from enum import IntEnum
from typing import Final, NamedTuple

from raftkv.node.problems import NodeProblem, ProblemCode, Severity
from raftkv.node.status import State, Status

#: After this long without a leader, an election no longer explains its absence.
LEADERLESS_SECONDS_MAX: Final = 10.0

# The checks that `/readyz` lists. Clients can exclude them by name.
_INITIALISED: Final = "initialised"
_A_MEMBER: Final = "a member"
_CAUGHT_UP: Final = "caught up"
_KNEW_A_LEADER: Final = "knew a leader within 10 s"
_PROGRESS: Final = "makes progress"
_NOT_DRAINING: Final = "not draining"
_WARM: Final = "store is warm"
CHECKS: Final = (
    _INITIALISED, _A_MEMBER, _CAUGHT_UP, _KNEW_A_LEADER, _PROGRESS, _NOT_DRAINING, _WARM,
)  # fmt: skip
# Listed only when it fails, so that the documented output of `?verbose` stays the same.
_CREDENTIALS: Final = "has credentials if its peers do"
#: What etcd's `?exclude=linearizable_read` leaves out.
QUORUM_CHECKS: Final = (_CAUGHT_UP, _KNEW_A_LEADER, _PROGRESS)


class EtcdClients(IntEnum):
    """What happens to the clients of etcd's API. A greater value takes precedence."""

    SERVED = 0
    SENT_AWAY = 1
    HELD = 2  # only at startup, so there are no connections to send away
    REFUSED = 3


class Facts(NamedTuple):
    status: Status
    leaderless_seconds: float = 0.0  # not counting the time before the node had a cluster
    why_unhealthy: str = ""  # if `Status.healthy` is false
    knows_users: bool = True
    is_warming: bool = False
    is_quarantined: bool = False
    is_unlisted: bool = False  # its peers say that it has been removed
    is_stopping: bool = False  # its listeners are closed
    missing_credentials: str = ""  # why it serves no client


class Obstacle(NamedTuple):
    """A row of the table."""

    reason: str
    check: str | None  # the check of `/readyz` that fails
    is_healthy: bool = True
    is_healthy_for_etcd: bool = True
    ends_watches: bool = False
    etcd_clients: EtcdClients = EtcdClients.SERVED
    problem: NodeProblem | None = None  # for the status, unless the node reports one itself


class Serving(NamedTuple):
    """The state of a node. It serves without restriction if there are no obstacles."""

    obstacles: tuple[Obstacle, ...]

    @property
    def failed_checks(self) -> set[str]:
        return {each.check for each in self.obstacles if each.check is not None}

    @property
    def is_healthy(self) -> bool:
        return all(each.is_healthy for each in self.obstacles)

    @property
    def why_unhealthy_for_etcd(self) -> str:
        """The reason, or an empty string."""
        return next((each.reason for each in self.obstacles if not each.is_healthy_for_etcd), "")

    @property
    def ends_watches(self) -> bool:
        return any(each.ends_watches for each in self.obstacles)

    @property
    def may_be_outdated(self) -> bool:
        """Whether watches end for any reason other than that the node is stopping."""
        return any(each.ends_watches and each.check != _NOT_DRAINING for each in self.obstacles)

    @property
    def etcd_clients(self) -> EtcdClients:
        return max((each.etcd_clients for each in self.obstacles), default=EtcdClients.SERVED)

    @property
    def problems(self) -> list[NodeProblem]:
        return [each.problem for each in self.obstacles if each.problem is not None]


def serving_of(facts: Facts) -> Serving:
    return Serving((*_of_membership(facts), *_of_progress(facts), *_of_process(facts)))


def _of_membership(facts: Facts) -> Iterator[Obstacle]:
    status = facts.status
    if status.removed or facts.is_unlisted:
        yield Obstacle("removed", _A_MEMBER, ends_watches=True, etcd_clients=EtcdClients.REFUSED)
    if status.cluster_id is None or (status.state is State.FAILED and not facts.is_quarantined):
        yield _unavailable("no cluster", _INITIALISED)._replace(etcd_clients=EtcdClients.HELD)
    # A node that finds no leader falls back to the users in its own store after a while.
    if not status.caught_up and not facts.knows_users:
        yield Obstacle("starting", _CAUGHT_UP, etcd_clients=EtcdClients.HELD)
    elif not status.caught_up:
        yield Obstacle("catching up", _CAUGHT_UP)


def _of_progress(facts: Facts) -> Iterator[Obstacle]:
    status = facts.status
    if facts.is_quarantined:
        # It has no leader either, but its cluster is not at fault.
        quarantined = _unavailable(facts.why_unhealthy or "quarantined", _PROGRESS)
        yield quarantined._replace(is_healthy=False, etcd_clients=EtcdClients.SENT_AWAY)
        return
    if facts.leaderless_seconds > LEADERLESS_SECONDS_MAX:
        message = (
            f"this member has had no leader for {facts.leaderless_seconds:.0f} s: check that a "
            "majority of the voters is running, and that this member can reach them"
        )
        problem = NodeProblem(ProblemCode.QUORUM_LOST, Severity.ERROR, message)
        lost = _unavailable("quorum lost", _KNEW_A_LEADER)
        # A removed member has no leader either, but its cluster is not at fault.
        yield lost if status.removed else lost._replace(is_healthy=False, problem=problem)
    elif status.seconds_since_leader is None:
        yield _unavailable("no leader yet", _KNEW_A_LEADER)
    elif status.leader is None:
        yield Obstacle("electing", None, is_healthy_for_etcd=False)
    if not status.healthy:
        # A follower's clients are better off at the leader. A leader's have nowhere else to go.
        is_following = status.leader not in (None, status.member_id)
        yield _unavailable(facts.why_unhealthy or "failing", _PROGRESS)._replace(
            is_healthy=False,
            etcd_clients=EtcdClients.SENT_AWAY if is_following else EtcdClients.SERVED,
        )


def _of_process(facts: Facts) -> Iterator[Obstacle]:
    if facts.is_stopping:
        refused = EtcdClients.REFUSED
        yield Obstacle("stopping", _NOT_DRAINING, ends_watches=True, etcd_clients=refused)
    if facts.status.state is State.DRAINING:
        yield Obstacle("draining", _NOT_DRAINING)
    if message := facts.missing_credentials:
        yield _unavailable("no credentials", _CREDENTIALS)._replace(
            is_healthy=False,
            etcd_clients=EtcdClients.SENT_AWAY,
            problem=NodeProblem(ProblemCode.CREDENTIALS_MISSING, Severity.ERROR, message),
        )
    if facts.is_warming:
        yield Obstacle("warming", _WARM, etcd_clients=EtcdClients.HELD)


def _unavailable(reason: str, check: str) -> Obstacle:
    """Return an obstacle under which the node's data may be far out of date."""
    return Obstacle(reason, check, is_healthy_for_etcd=False, ends_watches=True)
