"""Upgrade from a released version under load, then roll the operator back."""

import tarfile
import tempfile
from functools import partial
from pathlib import Path

from tests.e2e.environment import build_image
from tests.e2e.kubectl import CommandError, E2EError, run_command
from tests.e2e.operator_install import CRD
from tests.e2e.operator_install import NAMESPACE as OPERATOR_NAMESPACE
from tests.e2e.raft_cluster import RaftCluster
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.steps import (
    WRITES_BETWEEN,
    member_ids,
    no_failed_request,
    pod_uids,
    require_same_members,
    wait_changed,
    wait_value,
)
from tests.e2e.suite import Suite

_ROOT = Path(__file__).parents[3]
_RELEASED = "e7c7c8668910a182192893ceba352f5f556b02f5"
_RELEASED_WITH_TLS = "5fe8548"
_KEYS = 50


def upgrade(suite: Suite, release: str = _RELEASED) -> None:
    """Upgrade the operator, then the nodes, without needless restarts or failed requests."""
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder)
        if not _extract_released(source, release):
            suite.row.notes.append("skipped: this is no clone with the released commit")
            return
        image = build_image(f"{suite.image}-{release[:7]}", suite.kubectl, source)
        if image is None:
            suite.row.notes.append("skipped: without E2E_BUILD there is no released image")
            return
        suite.uninstall_operator()
        suite.kubectl.delete("crd", CRD)  # also deletes leftovers of other scenarios
        suite.create_namespace(OPERATOR_NAMESPACE)
        suite.operator.install_released(source, image)
    cluster = suite.cluster("upgraded")
    cluster.apply(image=image)
    cluster.wait_settled()
    for number in range(_KEYS):
        cluster.put(f"before/{number}", str(number))
    members, pods = member_ids(cluster), pod_uids(cluster)
    with no_failed_request(suite, cluster, is_term_bound=False):
        suite.operator.upgrade_chart()
        # the released operator has no Ready condition
        cluster.wait_condition("Ready", "True", seconds=60)
        wait_changed(cluster)
        _require_same_pods(cluster, pods, "the new operator")
        cluster.patch_spec(image=suite.image)
        wait_changed(cluster)
        if pods & pod_uids(cluster):
            raise E2EError("not all pods have the new image")
        if release == _RELEASED:
            _require_formed_without_tls(suite.cluster("released"), image)
        suite.client.wait_for_writes(WRITES_BETWEEN)
        pods = pod_uids(cluster)
        suite.operator.roll_back_chart()
        _require_at_work(suite, cluster)
        wait_changed(cluster)
        _require_same_pods(cluster, pods, "the operator of before")
        suite.client.wait_for_writes(WRITES_BETWEEN)
    require_same_members(cluster, members)
    lost = [n for n in range(_KEYS) if cluster.get(f"before/{n}") != str(n)]
    if lost:
        raise E2EError(f"{len(lost)} of {_KEYS} keys are gone")
    cluster.delete()
    suite.uninstall_operator()


def _extract_released(folder: Path, release: str) -> bool:
    """Check out the released source. Return False if git does not have it."""
    archive = folder / "released.tar"
    try:
        run_command("git", "archive", f"--output={archive}", release, cwd=_ROOT)
    except CommandError:
        return False
    with tarfile.open(archive) as files:
        files.extractall(folder, filter="data")
    archive.unlink()
    return True


def _require_formed_without_tls(cluster: RaftCluster, image: str) -> None:
    """A new cluster on an image without TLS uses plain text unless the spec requests TLS."""
    cluster.apply(image=image, replicas=1)
    cluster.wait_condition("Ready", "True", seconds=60)
    cluster.wait_condition("Encrypted", "False", "PlainText", seconds=20)
    cluster.discard()


def _require_at_work(suite: Suite, cluster: RaftCluster) -> None:
    """Assert that the running operator recreates a deleted object."""
    budget = ("poddisruptionbudget", cluster.name, "-n", cluster.namespace)
    suite.kubectl("delete", *budget)
    wait_value("the budget is back", lambda: suite.kubectl.find(*budget) is not None, True)


def _require_same_pods(cluster: RaftCluster, before: set[str], who: str) -> None:
    if pod_uids(cluster) != before:
        raise E2EError(f"{who} restarted pods")


SCENARIOS = (Scenario("upgrade", "the released version under load, and back", upgrade),)


LONG_SCENARIOS = (
    Scenario(
        "upgrade-with-tls",
        "the same from the release with TLS",
        partial(upgrade, release=_RELEASED_WITH_TLS),
    ),
)
