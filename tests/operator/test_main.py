"""The command line and the crash points."""

import os
import signal
import subprocess
import sys
from typing import Any, get_args

import pytest
from aiohttp.test_utils import TestClient, TestServer
from click.testing import CliRunner

from raftkv_operator.controller.failpoints import Failpoints, crash_points
from raftkv_operator.controller.metrics import Metrics, build_app
from raftkv_operator.main import main
from raftkv_operator.model.status import ClusterStatus, PlacementStatus, ReplacementRecord
from raftkv_operator.planner.actions import (
    Action,
    AddLearner,
    Apply,
    Bootstrap,
    Call,
    CleanUp,
    ControlUpgrade,
    CreateCa,
    Delete,
    DeleteClaim,
    DiscardPod,
    GrowClaim,
    OrphanStatefulSet,
    OwnClaim,
    PostEvent,
    PromoteLearner,
    RecordBootstrap,
    RecordClassChange,
    RecordHibernation,
    RecordReplacement,
    RecordSpreading,
    RecordTls,
    Recover,
    RefreshPod,
    RemoveMember,
    ReplaceMember,
    ReplacePod,
    SetDrain,
    StartBackup,
    StartRestore,
    StopPod,
    TransferLeader,
    WriteStatus,
    action_points,
    describe,
)
from tests.operator.examples import encrypted, record

TLS = encrypted().tls
assert TLS is not None
CALL = Call(ip="10.0.0.1", cluster_id="c", config_index=1)
EXAMPLES: tuple[Action, ...] = (
    RecordHibernation(record().members),
    RecordClassChange(None, "the end of the change"),
    RecordSpreading(PlacementStatus()),
    RecordReplacement((ReplacementRecord(pod="demo-0", member_id="a", at="2026-11-21T10:00:00Z"),)),
    CreateCa(secret="demo-ca-0a1b2c3d", certificate="PEM", key="PEM"),
    RecordTls(TLS, "every member is ready for it"),
    AddLearner(call=CALL, pod="demo-3", member_id="a"),
    PromoteLearner(call=CALL, pod="demo-3", member_id="a"),
    ReplaceMember(call=CALL, pod="demo-0", member_id="a", by="b"),
    RemoveMember(call=CALL, pod="demo-3", member_id="a"),
    TransferLeader(ip="10.0.0.1", cluster_id="c", pod="demo-1", member_id="b"),
    SetDrain(ip="10.0.0.1", cluster_id="c", pod="demo-1", member_id="b", is_draining=True),
    SetDrain(ip="10.0.0.1", cluster_id="c", pod="demo-1", member_id="b", is_draining=False),
    ControlUpgrade(ip="10.0.0.1", cluster_id="c", request="hold"),
    StopPod(name="demo-0", uid="uid"),
    RefreshPod(name="demo-0", uid="uid", access_hash="0a"),
    CleanUp(kind="Job", name="now", uid="uid", why="the spec has changed"),
    DiscardPod(name="demo-0", uid="uid"),
    DeleteClaim(name="data-demo-3", uid="uid", why="its member was scaled away"),
    GrowClaim(name="data-demo-0", uid="uid", size="2Gi"),
    OwnClaim(name="data-demo-0", uid="uid", owners=()),
    OrphanStatefulSet(name="demo", uid="uid"),
    Apply({"kind": "StatefulSet", "metadata": {"name": "demo"}}, None),
    Delete("NetworkPolicy", "demo", "uid"),
    ReplacePod("demo-0", "uid"),
    RecordBootstrap(record()),
    RecordBootstrap(record(adopted=True)),
    StartBackup({"metadata": {"name": "demo-backup-1"}}),
    StartRestore({"metadata": {"name": "demo-restore"}}),
    Bootstrap(record(), "demo-0", "10.0.0.1"),
    Recover(record(), "demo-0", "10.0.0.1"),
    PostEvent("n", "Normal", "Serving", "text"),
    WriteStatus(ClusterStatus()),
)


def test_every_action_has_a_crash_point_and_a_description() -> None:
    assert {type(example) for example in EXAMPLES} == set(get_args(Action))
    for example in EXAMPLES:
        assert example.point in action_points()
        assert describe(example)
    assert len(crash_points()) == 2 * len(set(action_points()))


def test_unknown_crash_point_is_refused() -> None:
    with pytest.raises(ValueError, match="no crash point 'before:typo'"):
        Failpoints("before:typo")


def test_unarmed_points_do_nothing() -> None:
    for point in crash_points():
        Failpoints().reach(point)
    Failpoints("before:bootstrap").reach("after:bootstrap")


def test_armed_point_kills_the_process() -> None:
    code = (
        "from raftkv_operator.controller.failpoints import Failpoints\n"
        "Failpoints('before:bootstrap').reach('before:bootstrap')\n"
        "print('survived')"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, check=False)
    assert (result.returncode, result.stdout) == (-signal.SIGKILL, b"")


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        (["--metrics-addr", "8080x"], "must be HOST:PORT"),
        (["--crash-at", "nowhere"], "no crash point 'nowhere'"),
        (["--resync-seconds", "0"], "0.0 is not in the range"),
        (["--no-such-flag"], "No such option"),
    ],
)
def test_invalid_option_is_a_usage_error(options: list[str], sentence: str) -> None:
    before = signal.getsignal(signal.SIGTERM)
    result = CliRunner().invoke(main, options)
    signal.signal(signal.SIGTERM, before)
    assert result.exit_code == 2
    assert sentence in result.output
    assert "Traceback" not in result.output


def run_operator(**environment: str) -> subprocess.CompletedProcess[str]:
    keep = {"PATH": os.environ["PATH"], "HOME": "/nonexistent"}
    return subprocess.run(
        [sys.executable, "-m", "raftkv_operator"],
        env={**keep, **environment},
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )


@pytest.mark.long
def test_missing_kubeconfig_is_reported_without_a_traceback() -> None:
    result = run_operator(KUBECONFIG="/nonexistent/config")
    assert result.returncode == 1
    assert "Error: no access to Kubernetes is configured" in result.stderr
    assert "Traceback" not in result.stderr


async def test_metrics_and_liveness_are_served() -> None:
    app: Any = build_app(Metrics())
    async with TestClient(TestServer(app)) as client:
        assert (await client.get("/livez")).status == 200
        text = await (await client.get("/metrics")).text()
    for name in (
        "raftkv_operator_reconcile_total",
        "raftkv_operator_reconcile_seconds_count",
        "raftkv_operator_reconcile_errors_total",
        "raftkv_operator_cluster_ready",
        "raftkv_operator_cluster_members",
        "raftkv_operator_cluster_fault_tolerance",
    ):
        assert name in text
