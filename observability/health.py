"""PromQL for the question that alerts and dashboards share: are clients served, and if not, why?"""

from dataclasses import dataclass
from typing import Final

#: The labels that identify a cluster. A PodMonitor or a static configuration gives each cluster its
#: own job. A shared job that scrapes by annotation copies the namespace and the pod's labels.
NAME: Final = "app_kubernetes_io_instance"
CLUSTER: Final = f"job, namespace, {NAME}"
_NODE: Final = "on (job, instance)"
#: Problems that stop the writes of the whole cluster, whichever member reports them.
_STOPS_WRITES: Final = "QuotaExceeded|NoSpaceAlarm|CommitStalled"


def labeled(expr: str, label: str, text: str) -> str:
    return f'label_replace({expr}, "{label}", "{text}", "", "")'


def as_scraped(clusters: str) -> dict[str, str]:
    """Give series of the operator the labels of their nodes, for each way to match the two."""
    return {
        "on (job)": f'label_join({clusters}, "job", "/", "namespace", "name")',
        f"on (namespace, {NAME})": f'label_join({clusters}, "{NAME}", "", "name")',
    }


@dataclass(frozen=True)
class Nodes:
    """Queries about the nodes that match ``where``: one cluster, or by default all of them."""

    where: str = ""

    def metric(self, name: str, more: str = "") -> str:
        matchers = ", ".join(filter(None, (self.where, more)))
        return f"{name}{{{matchers}}}" if matchers else name

    @property
    def known(self) -> str:
        """Nodes seen within a day. An outage must not seem resolved because it has lasted long."""
        return f"last_over_time({self.metric('raftkv_term')}[1d])"

    @property
    def voters(self) -> str:
        """The number of voters, from a reachable member if there is one."""
        voters = self.metric("raftkv_voters")
        now, last = f"{voters} > 0", f"last_over_time({voters}[1d]) > 0"
        return f"(max by ({CLUSTER}) ({now}) or max by ({CLUSTER}) ({last}))"

    @property
    def members_up(self) -> str:
        return f"({self.metric('up')} == 1 and {_NODE} {self.metric('raftkv_voters')} > 0)"

    @property
    def learners(self) -> str:
        return f"{self.metric('raftkv_is_learner')} == 1"

    @property
    def voters_up(self) -> str:
        return f"({self.members_up} unless {_NODE} {self.learners})"

    @property
    def down(self) -> str:
        """Targets that are down and are nodes, as opposed to other applications in the same job."""
        down = f"{self.metric('up')} == 0"
        pod_down = self.metric("up", 'pod!=""') + " == 0"
        members = f"{self.metric('raftkv_voters')} + {self.metric('raftkv_learners')}"
        never_seen = f"count by ({CLUSTER}) ({self.known}) < max by ({CLUSTER}) ({members})"
        return (
            f"(({down} and {_NODE} {self.known})"
            f" or ({pod_down} and on (job, namespace, pod) {self.known})"  # with a new address
            f" or ({down} and on ({CLUSTER}) {never_seen}))"
        )

    @property
    def leaderless(self) -> str:
        return f"{self.metric('raftkv_has_leader')} == 0 and {self.metric('raftkv_voters')} > 0"

    def below_quorum(self, voters: str) -> str:
        """Return the clusters in which ``voters`` are no majority, with their number."""
        # A missing or unscheduled pod is not a target, so it has no `up` series that could be 0.
        count = f"(count by ({CLUSTER}) ({voters}) or 0 * {self.voters})"
        return f"{count} < floor({self.voters} / 2) + 1"

    def errors(self, more: str = "", *, within: str = "") -> str:
        """Return the problems that keep a member from serving, now or ``within`` a duration."""
        # `leaderless` covers a lost quorum.
        labels = ('severity="error"', more or 'code!="QuorumLost"')
        problem = self.metric("raftkv_problem", ", ".join(labels))
        return f"max_over_time({problem}[{within}]) == 1" if within else f"{problem} == 1"

    @property
    def unready(self) -> str:
        return f"{self.metric('raftkv_ready')} == 0"

    def impaired(self, *, within: str = "") -> str:
        """Return each member that runs but does not serve, with the cause in the label `code`."""
        errors = self.errors(within=within)
        lagging = self.errors('code="Lagging"', within=within)
        catching_up = f"({lagging} and {_NODE} {self.learners})"
        unexplained = (
            f"{self.unready} and {_NODE} {self.voters_up} unless {_NODE} ({self.leaderless})"
        )
        return (
            f"(({errors} unless {catching_up})"
            f" or {_NODE} {labeled(unexplained, 'code', 'NotReady')})"
        )

    @property
    def serving(self) -> str:
        """Members that serve at least reads."""
        own_errors = self.errors(f'code!~"{_STOPS_WRITES}"')
        return (
            f"({self.members_up} unless {_NODE} ({self.leaderless})"
            f" unless {_NODE} {self.unready} unless {_NODE} {own_errors})"
        )

    def refusing_writes(self, *, within: str = "") -> str:
        """Return the clusters that cannot accept a write."""
        stopped = self.errors(f'code=~"{_STOPS_WRITES}"', within=within)
        full = self.errors('code="DiskFull"')
        with_room = f"{self.voters_up} unless {_NODE} {full}"
        return f"(count by ({CLUSTER}) ({stopped}) or {self.below_quorum(with_room)})"

    def restarts(self, seconds: int) -> str:
        """Return how often each cluster's nodes started, counting at most two restarts of each."""
        started = self.metric("process_start_time_seconds")
        # A pod with a new address is a new series, which begins with a recent start.
        starts = (
            f"clamp_max(changes({started}[{seconds}s]), 2)"
            f" + (min_over_time({started}[{seconds}s]) > bool time() - {seconds})"
        )
        return f"sum by ({CLUSTER}) (({starts}) and {_NODE} {self.known})"
