"""For each outage, which alerts fire and what the dashboards' first row says; and that healthy
changes raise no alert. promtool evaluates both, with production durations.

Every case runs with a job per cluster, and with one shared job that scrapes pods by annotation.
"""

import shutil
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from string import Template

import pytest

from observability.alerts import ALERTS
from observability.health import NAME
from observability.panels import NO_DATA
from tests.observability.panels import expressions, link_query, panels
from tests.observability.promtool import run

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed"),
]

STEP_SECONDS = 30
STEPS = 56
START = 24  # the step at which a fault or a change begins
END = STEPS - 1
NOT_SERVED, WRITES_FAIL, IMPAIRED, SERVED = range(4)
SHARED_JOB = "kubernetes-pods"


class World:
    """The samples of the cluster ns/demo, its operator, and their neighbors in a shared job."""

    def __init__(self, *, is_shared, members=3):
        self.is_shared = is_shared
        self.samples = {}  # by metric and labels, a value or None for each step
        self._addresses = {}
        for member in range(members):
            self.start(member, 0, voters=members, started=-3600)
        self.set(0, "raftkv_fault_tolerance", (members - 1) // 2, 0)
        for metric, value in (("ready", 1), ("replicas", members), ("failed_passes", 0)):
            self.operator(f"cluster_{metric}", value, 0)
        self.condition("Ready", 1, "AsSpecified", 0)
        self.condition("Degraded", 0, "Healthy", 0)
        operator = f'job="{self.operator_job}",instance="o"'
        for metric in ("up", "raftkv_operator_reconcile_total"):
            self.put(metric, operator, 1, 0)
        if is_shared:
            self.put("up", f'job="{SHARED_JOB}",instance="web",namespace="ns",pod="web"', 0, 0)
            self.put("up", f'job="{SHARED_JOB}",instance="api",namespace="ns",pod="api"', 1, 0)
            other = f'job="{SHARED_JOB}",instance="x",namespace="ns",pod="x-0",{NAME}="x"'
            for metric in ("up", "raftkv_term", "raftkv_voters", "raftkv_has_leader"):
                self.put(metric, other, 1, 0)

    @property
    def job(self):
        return SHARED_JOB if self.is_shared else "ns/demo"

    @property
    def operator_job(self):
        return SHARED_JOB if self.is_shared else "operator"

    def labels(self, member):
        instance = self._addresses[member] if self.is_shared else f"demo-{member}"
        own = f'job="{self.job}",instance="{instance}",namespace="ns",pod="demo-{member}"'
        return own + f',{NAME}="demo"' * self.is_shared

    def put(self, metric, labels, value, start, stop=STEPS):
        values = self.samples.setdefault((metric, labels), [None] * STEPS)
        for step in range(start, min(stop, STEPS)):
            values[step] = value(step) if callable(value) else value

    def set(self, member, metric, value, start=START, stop=STEPS, *, labels=""):
        self.put(metric, self.labels(member) + labels, value, start, stop)

    def operator(self, metric, value, start=START, stop=STEPS, labels=""):
        own = f'job="{self.operator_job}",instance="o",namespace="ns",name="demo"'
        self.put(f"raftkv_operator_{metric}", own + labels, value, start, stop)

    def condition(self, kind, value, reason, start=START, stop=STEPS):
        self.operator("cluster_condition", value, start, stop, f',type="{kind}"')
        for metric, labels in self.samples:
            if metric.endswith("_reason") and f'type="{kind}"' in labels:
                self.put(metric, labels, None, start, stop)
        self.operator(
            "cluster_condition_reason", 1, start, stop, f',type="{kind}",reason="{reason}"'
        )

    def start(self, member, step, *, voters=3, started=None):
        """Start a pod, which gets a new address."""
        self._addresses[member] = f"10.0.{member}.{step}:7402"
        values = {
            **dict.fromkeys(("term", "has_leader", "ready", "leader_changes_total"), 1),
            **dict.fromkeys(("learners", "is_learner"), 0),
            "voters": voters,
        }
        for name, value in values.items():
            self.set(member, f"raftkv_{name}", value, step)
        self.set(member, "up", 1, step)
        self.set(member, "process_start_time_seconds", started or step * STEP_SECONDS, step)

    def stop(self, member, step=START, *, is_target=True):
        for metric, labels in self.samples:
            if labels.startswith(self.labels(member)):
                self.put(metric, labels, 0 if metric == "up" and is_target else None, step)

    def problem(self, member, code, start=START, stop=STEPS, *, severity="error", is_ready=False):
        labels = f',code="{code}",severity="{severity}"'
        self.set(member, "raftkv_problem", 1, start, stop, labels=labels)
        self.set(member, "raftkv_ready", int(is_ready), start, stop)

    def elect(self, step, members=(0, 1, 2)):
        for member in members:
            values = self.samples["raftkv_leader_changes_total", self.labels(member)]
            values[step:] = [value and value + 1 for value in values[step:]]

    def lose_leader(self, *members):
        for member in members:
            self.set(member, "raftkv_has_leader", 0)
            self.set(member, "raftkv_ready", 0)

    def unavailable(self, reason):
        self.operator("cluster_ready", 0)
        for kind, value in (("Available", 0), ("Ready", 0), ("Degraded", 1)):
            self.condition(kind, value, reason)

    def case(self, name, **tests):
        def text(values):
            marks = ["_" if before is None else "stale" for before in (None, *values)]
            return " ".join(
                mark if v is None else str(v) for mark, v in zip(marks, values, strict=False)
            )

        series = [
            {"series": f"{metric}{{{labels}}}", "values": text(values)}
            for (metric, labels), values in self.samples.items()
        ]
        return {"name": name, "interval": f"{STEP_SECONDS}s", "input_series": series, **tests}

    def panel(self, dashboard, title):
        (panel,) = [each for each in panels(dashboard) if each["title"] == title]
        if dashboard == "operator":
            return expressions(panel, self.operator_job)[0]
        return expressions(panel, self.job, "ns", "demo" * self.is_shared, "2m")[0]


def expect(expr, step, samples: Iterable[tuple[str, float]]):
    found = [{"labels": labels, "value": value} for labels, value in samples]
    return {"expr": expr, "eval_time": f"{step * STEP_SECONDS}s", "exp_samples": found}


# ---- outages ------------------------------------------------------------------------------------


@dataclass
class Outage:
    cause: Callable[[World], None]
    clients: int
    findings: list[str]
    alerts: list[str]  # the name, then the labels `code` and `pod` if it has them
    operator: list[str] = field(default_factory=list)


OUTAGES = {}


def outage(clients, findings, *alerts, operator=()):
    def register(cause):
        OUTAGES[cause.__name__] = Outage(cause, clients, findings, list(alerts), list(operator))

    return register


@outage(IMPAIRED, ["demo-2: DiskFull"], "MemberUnhealthy DiskFull demo-2", "QuorumFragile")
def one_volume_is_full(world):
    world.problem(2, "DiskFull")
    world.set(0, "raftkv_fault_tolerance", 0)


@outage(SERVED, [], "DiskNearlyFull DiskNearlyFull demo-2")
def one_volume_is_nearly_full(world):
    world.problem(2, "DiskNearlyFull", severity="warning", is_ready=True)


@outage(
    WRITES_FAIL,
    ["demo-1: Down", "demo-2: DiskFull"],
    *("NotServing DiskFull", "MemberUnhealthy DiskFull demo-2", "NodeDown - demo-1"),
)
def no_majority_has_room(world):
    world.stop(1)
    world.problem(2, "DiskFull")


@outage(
    WRITES_FAIL,
    ["demo-0: QuotaExceeded"],
    *("NotServing QuotaExceeded", "MemberUnhealthy QuotaExceeded demo-0"),
)
def quota_is_exhausted(world):
    world.problem(0, "QuotaExceeded", is_ready=True)


@outage(IMPAIRED, ["demo-1: Lagging"], "MemberUnhealthy Lagging demo-1")
def follower_lags_behind_a_slow_link(world):
    world.problem(1, "Lagging")


@outage(IMPAIRED, ["demo-1: Lagging"], "MemberUnhealthy Lagging demo-1", "FsyncSlow - demo-1")
def follower_has_a_slow_disk(world):
    world.problem(1, "Lagging")
    for edge, rate in (("0.5", 0), ("3.0", 1), ("+Inf", 1)):
        bucket = "raftkv_wal_fsync_seconds_bucket"
        world.set(1, bucket, lambda step, rate=rate: step * rate, labels=f',le="{edge}"')


@outage(WRITES_FAIL, ["demo-1: CommitStalled"], "NotServing CommitStalled", "LeaderFlapping")
def large_packets_vanish_on_every_link(world):
    """Each leader stalls in turn, and hands over."""
    for step in range(START + 1, STEPS, 2):
        world.problem(step % 3, "CommitStalled", step, step + 1, is_ready=True)
        world.elect(step)


@outage(IMPAIRED, ["demo-2: NoLeader"], "NoLeader - demo-2")
def restarted_member_cannot_resolve_its_peers(world):
    world.lose_leader(2)


@outage(IMPAIRED, ["demo-2: Down"], "NodeDown - demo-2")
def process_is_frozen_or_its_machine_is_silent(world):
    world.stop(2)
    world.set(0, "raftkv_peer_last_contact_seconds", 60, labels=',peer="demo-2"')


@outage(IMPAIRED, ["demo-2: Down"], "NodeDown - demo-2")
def replaced_pod_never_starts(world):
    world.stop(2, is_target=False)
    world.start(2, START + 1)
    world.stop(2, START + 1)


@outage(IMPAIRED, ["demo-2: Unreachable"], "QuorumFragile")
def pod_finds_no_machine(world):
    world.stop(2, is_target=False)
    world.set(0, "raftkv_peer_last_contact_seconds", 60, labels=',peer="demo-2"')
    world.set(0, "raftkv_fault_tolerance", 0)


@outage(SERVED, [], "LearnerStuck")
def learner_is_never_promoted(world):
    world.start(3, START)
    world.set(3, "raftkv_is_learner", 1)
    world.set(0, "raftkv_learners", 1)


NO_QUORUM = ("InsufficientMembers", "NoLeader - demo-0", "NodeDown - demo-1", "NodeDown - demo-2")


@outage(NOT_SERVED, ["demo-0: NoLeader", "demo-1: Down", "demo-2: Down"], *NO_QUORUM)
def two_of_three_nodes_are_down(world):
    world.stop(1)
    world.stop(2)
    world.lose_leader(0)


@outage(
    NOT_SERVED,
    ["Prometheus reaches no member", "Service: QuorumLost"],
    *("InsufficientMembers", "ClusterUnavailable"),
    operator=["ns/demo: QuorumLost"],
)
def all_pods_are_gone(world):
    for member in range(3):
        world.stop(member, is_target=False)
    world.unavailable("QuorumLost")


@outage(
    NOT_SERVED, ["Service: NoEndpoints"], "ClusterUnavailable", operator=["ns/demo: NoEndpoints"]
)
def sidecar_crashes_in_every_pod(world):
    world.unavailable("NoEndpoints")


@outage(SERVED, [], "ClusterDegraded", operator=["ns/demo: UpdateStalled"])
def canary_is_held(world):
    world.condition("Degraded", 1, "PodNotRunning")
    world.condition("Degraded", 1, "UpdateStalled", END - 4)  # does not restart the alert's wait
    world.condition("Ready", 0, "UpdateStalled")


@outage(SERVED, [], "OperatorDown", operator=["Unknown"])
def operator_is_down(world):
    for metric, labels in world.samples:
        if 'instance="o"' in labels:
            world.put(metric, labels, 0 if metric == "up" else None, START)


def alert_labels(text):
    name, code, pod = (*text.replace(" - ", "  ").split(" "), "", "")[:3]
    given = {"alertname": f"RaftKV{name}", "code": code, "pod": pod}
    return "{" + ",".join(f'{label}="{value}"' for label, value in given.items() if value) + "}"


def texts(findings, otherwise):
    return [(f'{{text="{text}"}}', int(bool(findings))) for text in findings or [otherwise]]


@pytest.mark.parametrize("is_shared", [False, True], ids=["own job", "shared job"])
def test_outage_raises_an_alert_and_shows_its_cause(tmp_path, is_shared):
    cases = []
    for name, each in OUTAGES.items():
        world = World(is_shared=is_shared)
        each.cause(world)
        firing = 'count by (alertname, code, pod) (ALERTS{alertstate="firing"})'
        clients, causes = (world.panel("cluster", t) for t in ("Clients", "Member and cause"))
        tests = [
            expect("ALERTS", START - 1, []),
            expect(clients, START - 1, [("{}", SERVED)]),
            expect(firing, END, [(alert_labels(alert), 1) for alert in each.alerts]),
            expect(clients, END, [("{}", each.clients)]),
            expect(causes, END, texts(each.findings, "All members are healthy")),
            expect(
                world.panel("operator", "Cluster and cause"),
                END,
                texts(each.operator, "All clusters are healthy"),
            ),
        ]
        # promtool does not print the name of a failed case, but it prints the query.
        tests = [test | {"expr": f"# {name}\n{test['expr']}"} for test in tests]
        cases.append(world.case(name, promql_expr_test=tests))
    run(tmp_path, cases, interval_seconds=STEP_SECONDS)


def test_summaries_name_the_cluster_the_member_and_the_cause(tmp_path):
    world = World(is_shared=True)
    world.problem(2, "DiskFull")
    world.unavailable("NoEndpoints")
    member = {"instance": "10.0.2.0:7402", "pod": "demo-2", NAME: "demo", "code": "DiskFull"}
    expected = {
        "RaftKVMemberUnhealthy": (member, "demo-2 of ns/demo is unhealthy: DiskFull"),
        "RaftKVClusterUnavailable": (
            {"instance": "o", "name": "demo"},
            "ns/demo is not Available: NoEndpoints",
        ),
    }
    tests = []
    for rule in (alert.rule() for alert in ALERTS if alert.name in expected):
        labels, summary = expected[rule["alert"]]
        alert = {
            "exp_labels": {"job": SHARED_JOB, "namespace": "ns", **labels, **rule["labels"]},
            "exp_annotations": rule["annotations"] | {"summary": summary},
        }
        at = f"{END * STEP_SECONDS}s"
        tests.append({"eval_time": at, "alertname": rule["alert"], "exp_alerts": [alert]})
    run(tmp_path, [world.case("summaries", alert_rule_test=tests)], interval_seconds=STEP_SECONDS)


# ---- healthy changes ----------------------------------------------------------------------------


def roll(world, step=START, pause=1):
    """Restart each member, in the worst order: every one of them is the leader at the time."""
    world.condition("Ready", 0, "RollingRestart", step, step + 3 * (pause + 2))
    world.condition("Progressing", 1, "RollingRestart", step, step + 3 * (pause + 2))
    for member in range(3):
        world.elect(step)
        world.stop(member, step, is_target=False)
        world.start(member, step + pause)
        world.set(member, "raftkv_leader_changes_total", 0, step + pause, step + pause + 1)
        world.problem(member, "Lagging", step + pause, step + pause + 1)
        step += pause + 2
    world.set(0, "raftkv_fault_tolerance", 0, step - 3 * pause - 3, step)
    world.set(0, "raftkv_fault_tolerance", 1, step)


def roll_twice(world):
    roll(world)
    roll(world, START + 9)


def roll_with_slow_starts(world):
    roll(world, pause=6)


def upgrade(world):
    roll(world)
    for member in range(3):
        world.set(member, "raftkv_upgrade_pending", 1, START + 9)


def scale_up_with_a_large_store(world):
    world.operator("cluster_replicas", 4)
    world.condition("Ready", 0, "ScaleUp")
    world.start(3, START)
    for metric in ("voters", "has_leader", "ready"):
        world.set(3, f"raftkv_{metric}", 0, START, START + 4)
    world.problem(3, "Lagging", START + 4, START + 24)
    world.set(3, "raftkv_is_learner", 1, START + 4, START + 24)
    for member in range(4):
        world.set(member, "raftkv_learners", 1, START + 4, START + 24)
        world.set(member, "raftkv_voters", 4, START + 24)


def scale_down_to_one(world):
    for step, member in ((START, 2), (START + 2, 1)):
        world.stop(member, step + 1, is_target=False)
        for remaining in range(member):
            world.set(remaining, "raftkv_voters", member, step)
    world.set(0, "raftkv_fault_tolerance", 0)


def hibernate(world):
    world.operator("cluster_replicas", 0)
    world.operator("cluster_ready", 0)
    for member in range(3):
        world.stop(member, is_target=False)


CHANGES = (
    roll, roll_twice, roll_with_slow_starts, upgrade, scale_up_with_a_large_store,
    scale_down_to_one, hibernate,
)  # fmt: skip


@pytest.mark.parametrize("is_shared", [False, True], ids=["own job", "shared job"])
def test_healthy_change_raises_no_alert(tmp_path, is_shared):
    cases = []
    for change in CHANGES:
        world = World(is_shared=is_shared)
        change(world)
        ever = f'# {change.__name__}\nmax_over_time(ALERTS{{alertstate="firing"}}[1h])'
        cases.append(world.case(change.__name__, promql_expr_test=[expect(ever, END, [])]))
    run(tmp_path, cases, interval_seconds=STEP_SECONDS)


# ---- panels without data ------------------------------------------------------------------------


def test_conditions_tell_a_healthy_cluster_from_a_silent_operator(tmp_path):
    world = World(is_shared=False)
    world.condition("Degraded", 1, "UpdateStalled", 5, 10)
    world.condition("Degraded", 0, "Healthy", 10)
    OUTAGES["operator_is_down"].cause(world)
    conditions, state = (world.panel("operator", title) for title in ("Conditions", "State"))
    tests = [
        expect(f"sum by (row) ({conditions})", 5, [('{row="ns/demo UpdateStalled"}', 1)]),
        expect(conditions, 10, [('{row="all"}', 4)]),
        expect(conditions, END, [('{row="all"}', NO_DATA)]),
        expect(f"sum by (cluster) ({state})", 10, [('{cluster="ns/demo"}', 3)]),
        expect(state, END, [('{cluster="all"}', NO_DATA)]),
    ]
    run(tmp_path, [world.case("timelines", promql_expr_test=tests)], interval_seconds=STEP_SECONDS)


def test_one_scrape_does_not_show_that_no_write_waits(tmp_path):
    world = World(is_shared=False)
    (panel,) = [each for each in panels("latency") if each["title"] == "Why writes wait"]
    short, long = (expressions(panel, world.job, rate_interval=each)[0] for each in ("20s", "2m"))
    tests = [expect(short, END, []), expect(long, END, [('{reason="no waiting"}', 0)])]
    run(tmp_path, [world.case("waits", promql_expr_test=tests)], interval_seconds=STEP_SECONDS)


# ---- links --------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_shared", [False, True], ids=["own job", "shared job"])
def test_links_to_and_from_the_operator_keep_the_cluster_even_in_an_outage(tmp_path, is_shared):
    world = World(is_shared=is_shared)
    for namespace, name in (("ns", "a"), ("a", "demo")):
        cluster = f'instance="o",namespace="{namespace}",name="{name}"'
        world.put("raftkv_operator_cluster_ready", f'job="{world.operator_job}",{cluster}', 1, 0)
        own = f'job="{SHARED_JOB}",{NAME}="{name}"' if is_shared else f'job="{namespace}/{name}"'
        world.put("raftkv_term", f'{own},instance="{name}",namespace="{namespace}"', 1, 0)
    for member in range(3):
        world.stop(member)
    variables = {
        "cluster": {"job": world.job, "namespace": "ns", "name": "demo" * is_shared},
        "operator": {"job": world.operator_job, "namespace": "ns", "name": "demo"},
    }
    tests = []
    for source, target in (("cluster", "operator"), ("operator", "cluster")):
        query = Template(link_query(source)).safe_substitute(variables[source])
        link = "&".join(f"var-{name}={value}" for name, value in variables[target].items())
        tests += [expect(f"0 * {query}", at, [(f'{{link="{link}"}}', 0)]) for at in (1, END)]
    run(tmp_path, [world.case("links", promql_expr_test=tests)], interval_seconds=STEP_SECONDS)
