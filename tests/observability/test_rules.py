"""Tests each alert with `promtool test rules`, using production durations.

Each case lists the samples of three nodes in Prometheus notation; omitted series have healthy
values. Thresholds are tested from just above and just below.
"""

import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from observability.__main__ import RULES
from observability.alerts import ALERTS
from tests.observability.promtool import INTERVAL_SECONDS, run

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        shutil.which("promtool") is None, reason="promtool is not installed (Debian: prometheus)"
    ),
]

NODES = ("n1", "n2", "n3")
# The alert's condition holds from the first sample, for over an hour.
SAMPLES = 248


def node(name: str, labels: str = "", instance: str = "n1") -> str:
    more = f",{labels}" if labels else ""
    return f'{name}{{job="c",instance="{instance}"{more}}}'


def of_operator(name: str) -> str:
    return f'{name}{{job="operator",instance="o",namespace="ns",name="demo"}}'


def problem(code: str, severity: str = "error") -> str:
    return node("raftkv_problem", f'code="{code}",severity="{severity}"')


def condition(kind: str) -> str:
    return of_operator("raftkv_operator_cluster_condition").replace("}", f',type="{kind}"}}')


def buckets(metric: str, le_of_all: str, instance: str = "n1") -> dict[str, str]:
    """Return a histogram with four observations per scrape, all in the bucket ``le_of_all``."""
    found = {}
    for le in ("0.1", "0.2", "0.3", "0.5", "1.0", "+Inf"):
        step = 4 if float(le) >= float(le_of_all) else 0
        found[node(f"{metric}_bucket", f'le="{le}"', instance)] = f"0+{step}x{SAMPLES}"
    return found


def always(value: float) -> str:
    return f"{value:g}+0x{SAMPLES}"


def growing(step: float) -> str:
    return f"0+{step:g}x{SAMPLES}"


HEALTHY: dict[str, str] = {
    of_operator("raftkv_operator_cluster_failed_passes"): always(0),
    of_operator("raftkv_operator_cluster_ready"): always(1),
    of_operator("raftkv_operator_cluster_replicas"): always(3),
    of_operator("raftkv_operator_backup_verified_timestamp_seconds"): always(0),
    of_operator("raftkv_operator_backup_interval_seconds"): always(3600),
    'raftkv_operator_reconcile_total{job="operator",instance="o"}': growing(3),
    'up{job="operator",instance="o"}': always(1),
    # An unrelated job, which the rules must ignore.
    'up{job="stranger",instance="s"}': always(0),
}
for _name in NODES:
    HEALTHY |= {
        node("up", instance=_name): always(1),
        node("raftkv_term", instance=_name): always(3),
        node("raftkv_has_leader", instance=_name): always(1),
        node("raftkv_voters", instance=_name): always(3),
        node("raftkv_learners", instance=_name): always(0),
        node("raftkv_fault_tolerance", instance=_name): always(1) if _name == "n1" else "NaN",
        node("raftkv_leader_changes_total", instance=_name): always(1),
        node("raftkv_proposals_failed_total", instance=_name): growing(0.04),
        node("raftkv_proposals_committed_total", instance=_name): growing(0.96),
        node("raftkv_logical_bytes", instance=_name): always(89),
        node("raftkv_quota_bytes", instance=_name): always(100),
        node("raftkv_hash_mismatch", instance=_name): always(0),
        node("raftkv_snapshot_failing", instance=_name): always(0),
        node("raftkv_certificate_expiring", 'use="tls"', _name): always(0),
        node("raftkv_reload_failing", 'files="tls"', _name): always(0),
        **buckets("raftkv_wal_fsync_seconds", "0.5", _name),
        **buckets("raftkv_event_loop_lag_seconds", "0.3", _name),
    }
HEALTHY[node("raftkv_peer_rtt_seconds", 'peer="n2"')] = always(0.14)

DOWN = {node("up"): always(0)}
# Two of three nodes are down, and their series go stale after the first sample.
NO_QUORUM = {
    series: text
    for name in ("n1", "n2")
    for series, text in {
        node("up", instance=name): always(0),
        node("raftkv_voters", instance=name): "3",
        node("raftkv_has_leader", instance=name): "1",
    }.items()
}
FIRING: dict[str, Mapping[str, str]] = {
    "RaftKVNoLeader": {node("raftkv_has_leader"): always(0)},
    "RaftKVInsufficientMembers": NO_QUORUM,
    "RaftKVNotServing": {problem("QuotaExceeded"): always(1)},
    "RaftKVMemberUnhealthy": {problem("Lagging"): always(1)},
    "RaftKVNodeDown": DOWN,
    "RaftKVQuorumFragile": {node("raftkv_fault_tolerance"): always(0)},
    "RaftKVLeaderFlapping": {node("raftkv_leader_changes_total"): "1 " + always(4)},
    "RaftKVFsyncSlow": buckets("raftkv_wal_fsync_seconds", "1.0"),
    "RaftKVPeerSlow": {node("raftkv_peer_rtt_seconds", 'peer="n2"'): always(0.16)},
    "RaftKVProposalsFailing": {node("raftkv_proposals_failed_total"): growing(0.2)},
    "RaftKVQuotaNearlyFull": {node("raftkv_logical_bytes"): always(91)},
    "RaftKVDiskNearlyFull": {problem("DiskNearlyFull", "warning"): always(1)},
    "RaftKVIdempotencyFull": {problem("IdempotencyFull", "warning"): always(1)},
    "RaftKVLearnerStuck": {node("raftkv_learners"): always(1)},
    "RaftKVHashMismatch": {node("raftkv_hash_mismatch"): always(1)},
    "RaftKVEventLoopLag": buckets("raftkv_event_loop_lag_seconds", "0.5"),
    "RaftKVSnapshotFailing": {node("raftkv_snapshot_failing"): always(1)},
    "RaftKVReloadFailing": {node("raftkv_reload_failing", 'files="tls"'): always(1)},
    "RaftKVCertificateExpiring": {node("raftkv_certificate_expiring", 'use="tls"'): always(1)},
    "RaftKVReconcileStuck": {of_operator("raftkv_operator_cluster_failed_passes"): always(2)},
    "RaftKVClusterUnavailable": {of_operator("raftkv_operator_cluster_ready"): always(0)},
    "RaftKVClusterDegraded": {condition("Degraded"): always(1)},
    "RaftKVClusterNotReady": {condition("Ready"): always(0)},
    "RaftKVBackupOverdue": {
        of_operator("raftkv_operator_backup_interval_seconds"): always(10),
    },
    "RaftKVArchiveGap": {
        of_operator("raftkv_operator_archive_gap_timestamp_seconds"): always(1),
    },
    "RaftKVOperatorDown": {'up{job="operator",instance="o"}': always(0)},
}
# One cause may trigger several alerts.
ALSO = {
    "RaftKVInsufficientMembers": {"RaftKVNodeDown"},
    "RaftKVNotServing": {"RaftKVMemberUnhealthy"},
}
QUIET: dict[str, Mapping[str, str]] = {
    "a healthy cluster, just below every threshold": {},
    "one voter by design": {
        **{node("raftkv_voters", instance=name): always(1) for name in NODES},
        node("raftkv_fault_tolerance"): always(0),
    },
    "an empty node that waits to be added": {
        node("raftkv_has_leader", instance="n3"): always(0),
        node("raftkv_voters", instance="n3"): always(0),
    },
    "a hibernated cluster": {
        of_operator("raftkv_operator_cluster_ready"): always(0),
        of_operator("raftkv_operator_cluster_replicas"): always(0),
    },
    "no writes at all": {
        node(f"raftkv_proposals_{kind}_total", instance=name): always(7)
        for kind in ("failed", "committed")
        for name in NODES
    },
    "shrunk from five to three: the series of two removed targets are stale": {
        node("raftkv_voters", instance="n4"): "5",
        node("raftkv_voters", instance="n5"): "5",
    },
}


def seconds(duration: str) -> int:
    return int(duration[:-1]) * {"s": 1, "m": 60}[duration[-1]]


def expectation(at_seconds: int, names: set[str]) -> dict[str, Any]:
    return {
        "expr": 'count by (alertname) (ALERTS{alertstate="firing"}) > bool 0',
        "eval_time": f"{at_seconds}s",
        "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in names],
    }


def case(
    name: str, changes: Mapping[str, str], expectations: list[dict[str, Any]]
) -> dict[str, Any]:
    inputs = {**HEALTHY, **changes}
    return {
        "name": name,
        "interval": f"{INTERVAL_SECONDS}s",
        "input_series": [{"series": series, "values": text} for series, text in inputs.items()],
        "promql_expr_test": expectations,
    }


def test_promtool_accepts_the_rules() -> None:
    command = ["promtool", "check", "rules", "--lint-fatal", str(RULES)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{len(ALERTS)} rules found" in done.stdout


def test_every_alert_fires_when_its_condition_has_held_for_its_duration(tmp_path: Path) -> None:
    assert set(FIRING) == {alert.name for alert in ALERTS}
    cases = []
    for alert in ALERTS:
        hold = seconds(alert.hold)
        also = ALSO.get(alert.name, set())
        # A rate needs two samples before the condition can hold.
        start = 2 * INTERVAL_SECONDS
        late = start + max(hold, *(seconds(a.hold) for a in ALERTS if a.name in also), 0)
        expected = [expectation(late, {alert.name} | also)]
        if hold > start:
            expected.append(expectation(hold - INTERVAL_SECONDS, set()))
        cases.append(case(alert.name, FIRING[alert.name], expected))
    run(tmp_path, cases)


def test_no_alert_fires_without_a_cause(tmp_path: Path) -> None:
    times = (30, 600, 1050)
    run(
        tmp_path,
        [
            case(name, changes, [expectation(at, set()) for at in times])
            for name, changes in QUIET.items()
        ],
    )


def test_node_that_was_never_scraped_is_down(tmp_path: Path) -> None:
    never = {series: "_" for series in HEALTHY if 'instance="n1"' in series} | DOWN
    run(tmp_path, [case("never up", never, [expectation(600, {"RaftKVNodeDown"})])])


def test_outage_alert_fires_until_the_outage_ends(tmp_path: Path) -> None:
    """The alert keeps firing for hours, even if a deleted pod is no longer a target."""
    interval_seconds = 60  # a common scrape interval, fine enough for hours
    samples = 3 * 3600 // interval_seconds
    inputs: dict[str, str] = {
        'up{job="operator",instance="o"}': "1 stale",
        'raftkv_operator_reconcile_total{job="operator",instance="o"}': "7 stale",
    }
    for name in NODES:
        inputs |= {
            node("up", instance=name): f"0+0x{samples}",
            node("raftkv_term", instance=name): "3 stale",
            node("raftkv_voters", instance=name): "3 stale",
        }
    firing = {"RaftKVInsufficientMembers", "RaftKVNodeDown", "RaftKVOperatorDown"}
    outage = {
        **case("outage", {}, [expectation(at, firing) for at in (1200, 3 * 3600)]),
        "interval": f"{interval_seconds}s",
        "input_series": [{"series": series, "values": text} for series, text in inputs.items()],
    }
    run(tmp_path, [outage], interval_seconds=interval_seconds)


@pytest.mark.parametrize(
    ("cause", "operator", "firing"),
    [
        (
            "no pod finds a machine",
            {"replicas": always(3), "ready": always(0)},
            {"RaftKVInsufficientMembers", "RaftKVClusterUnavailable"},
        ),
        (
            "the operator's machine is gone, too",
            {"replicas": "3 3 stale", "ready": "1 1 stale"},
            {"RaftKVInsufficientMembers", "RaftKVOperatorDown"},
        ),
        ("hibernated", {"replicas": "3 3 " + always(0), "ready": "1 1 " + always(0)}, set()),
        ("deleted", {"replicas": "3 3 stale", "ready": "1 1 stale"}, set()),
    ],
)
def test_cluster_without_any_target_has_no_quorum_unless_that_is_intended(
    tmp_path: Path, cause: str, operator: Mapping[str, str], firing: set[str]
) -> None:
    is_operator_gone = "RaftKVOperatorDown" in firing
    inputs = {
        of_operator(f"raftkv_operator_cluster_{name}"): text for name, text in operator.items()
    } | {
        'up{job="operator",instance="o"}': "1 1 stale" if is_operator_gone else always(1),
        'raftkv_operator_reconcile_total{job="operator",instance="o"}': (
            "7 7 stale" if is_operator_gone else always(7)
        ),
    }
    for name in NODES:
        for metric, value in (("up", 1), ("raftkv_term", 3), ("raftkv_voters", 3)):
            inputs[f'{metric}{{job="ns/demo",instance="{name}"}}'] = f"{value} {value} stale"
    vanished = {
        **case(cause, {}, [expectation(at, firing) for at in (900, 1050)]),
        "input_series": [{"series": series, "values": text} for series, text in inputs.items()],
    }
    run(tmp_path, [vanished])


def operator_series(instance: str, state: str, span: str) -> dict[str, str]:
    """Return an operator's own series. ``span`` is the pattern of their samples."""
    values = {"up": 1, "raftkv_operator_reconcile_total": 7}
    values["raftkv_operator_view_current"] = int(state == "active")
    values["raftkv_operator_standby"] = int(state == "standby")
    labels = f'{{job="operator",instance="{instance}"}}'
    return {name + labels: span.format(value) for name, value in values.items()}


OUTAGE, OPERATOR_DOWN = "RaftKVInsufficientMembers", "RaftKVOperatorDown"
WANTED, DELETED, HIBERNATED = "3x20 stale", "3x8 stale", "3x8 0x11 stale"


@pytest.mark.parametrize(
    ("replicas", "successors", "firing"),
    [
        (WANTED, ["blind"], {OUTAGE, OPERATOR_DOWN}),
        (WANTED, ["blind", "standby"], {OUTAGE, OPERATOR_DOWN}),
        (WANTED, ["standby"], {OUTAGE}),
        (WANTED, ["active", "standby"], set()),  # it was deleted during the restart
        (WANTED, ["active", "blind"], set()),
        (DELETED, ["blind"], {OPERATOR_DOWN}),
        (DELETED, [], {OPERATOR_DOWN}),
        (HIBERNATED, ["blind"], {OPERATOR_DOWN}),
    ],
)
def test_only_a_current_view_shows_that_a_cluster_is_deleted(
    tmp_path, replicas, successors, firing
):
    """The members stop after two minutes, and the operator restarts after five."""
    inputs = operator_series("o", "active", "{}x20 stale")
    inputs[of_operator("raftkv_operator_cluster_replicas")] = replicas
    for state in successors:
        inputs |= operator_series(state, state, "_x21 {}x200")
    expect_without_members(tmp_path, inputs, firing)


def test_deletion_that_was_seen_counts_while_another_namespace_cannot_be_watched(tmp_path):
    inputs = operator_series("o", "blind", "{}x200")
    inputs[of_operator("raftkv_operator_cluster_replicas")] = DELETED
    inputs[of_operator("raftkv_operator_cluster_deleted")] = "_x9 1x10 stale"
    expect_without_members(tmp_path, inputs, {OPERATOR_DOWN})


def test_operator_that_gave_a_cluster_away_does_not_speak_for_it_later(tmp_path):
    replicas = of_operator("raftkv_operator_cluster_replicas")
    inputs = operator_series("o", "active", "{}x20 stale") | {replicas: DELETED}
    successor = inputs | {replicas: WANTED}
    inputs |= {key.replace('job="operator"', 'job="next"'): text for key, text in successor.items()}
    expect_without_members(tmp_path, inputs, {OUTAGE, OPERATOR_DOWN})


def expect_without_members(tmp_path, inputs, firing):
    for name in NODES:
        for metric, value in (("up", 1), ("raftkv_term", 3), ("raftkv_voters", 3)):
            inputs[f'{metric}{{job="ns/demo",instance="{name}"}}'] = f"{value}x8 stale"
    series = [{"series": series, "values": text} for series, text in inputs.items()]
    run(tmp_path, [{**case("restart", {}, [expectation(1050, firing)]), "input_series": series}])


@pytest.mark.parametrize(
    ("state", "firing"), [("active", set()), ("blind", {"RaftKVQuorumFragile", OPERATOR_DOWN})]
)
def test_outdated_report_of_a_change_excuses_nothing(tmp_path, state, firing):
    inputs = operator_series("o", state, "{}x200") | {condition("Progressing"): always(1)}
    for name in NODES:
        for metric, value in (("up", 1), ("raftkv_fault_tolerance", 0), ("raftkv_voters", 3)):
            inputs[f'{metric}{{job="ns/demo",instance="{name}"}}'] = always(value)
    run(tmp_path, [case(state, inputs, [expectation(700, firing)])])


def test_wrong_expectation_fails(tmp_path: Path) -> None:
    """Guard against the tests above passing vacuously."""
    wrong = case("wrong", DOWN, [expectation(600, {"RaftKVNoLeader"})])
    with pytest.raises(AssertionError):
        run(tmp_path, [wrong])
