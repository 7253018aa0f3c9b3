"""Upgrade from a released version under load, and go back: the members, then the operator."""

import json
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from raftkv import __version__
from raftkv.levels import FLOOR_LEVEL
from tests.e2e.environment import build_image
from tests.e2e.kubectl import E2EError
from tests.e2e.operator_install import CRD
from tests.e2e.operator_install import NAMESPACE as OPERATOR_NAMESPACE
from tests.e2e.raft_cluster import RaftCluster, is_ready
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.backups import (
    STORE,
    back_up_now,
    require_restored,
    start_store,
    stop_store,
)
from tests.e2e.scenarios.production_cluster import (
    as_administrator,
    backups_of,
    copy_manifest,
    create_cluster,
    prepare_namespace,
    wait_healthy,
)
from tests.e2e.scenarios.steps import (
    member_ids,
    no_failed_request,
    pod_uids,
    require_equal,
    require_in,
    require_same_members,
    wait_changed,
    wait_value,
)
from tests.e2e.suite import CLUSTERS_NAMESPACE, PRODUCTION_NAMESPACE, Suite
from tests.releases import LAST_UNSUPPORTED, LATEST, LIVE_RELEASES, Release, extract

_KEYS = 50
# The operator offers no rollback while the members report the oldest supported version.
_ROLLBACK_TO = None if __version__ == LIVE_RELEASES[0].version else FLOOR_LEVEL.first_release


def upgrade(suite: Suite, release: Release) -> None:
    """Upgrade the operator and open members under load, and return, with both API versions."""
    with _installed(suite, release) as released:
        if released is None:
            return
    _, old_image = released
    cluster = suite.cluster("upgraded")

    def change(version: str, image: str, **spec: object) -> None:
        # A server-side apply depends on the managed fields, which a rollback can lose.
        item = cluster.manifest(image=image, **spec)
        item["apiVersion"] = f"raftkv.io/{version}"
        suite.kubectl("apply", "--server-side", "-f", "-", stdin=json.dumps(item))
        _wait_for_image(cluster, image)

    change("v1alpha1", old_image)
    _put_keys(cluster)
    members, pods = member_ids(cluster), pod_uids(cluster)
    with no_failed_request(suite, cluster, is_term_bound=False):
        suite.operator.upgrade_chart()
        _require_at_work(suite, cluster)
        wait_changed(cluster)
        _require_same_pods(cluster, pods, "the new operator")
        change("v1", suite.image, upgrade={"hold": True})
        wait_value("the rollback that is offered", partial(_rollback_to, cluster), _ROLLBACK_TO)
        as_v1 = ("raftkvclusters.v1.raftkv.io", cluster.name, "-n", cluster.namespace)
        suite.kubectl("annotate", *as_v1, "example.com/team=storage")
        change("v1", old_image, upgrade={"hold": True})
        _roll_chart_back(suite, cluster, old_image)
        change("v1", old_image, upgrade={"hold": False})
    require_same_members(cluster, members)
    _require_keys(cluster)
    cluster.discard()
    suite.uninstall_operator()


def skipped(suite: Suite) -> None:
    """The operator meets an unsupported release, which goes on serving its clients."""
    with _installed(suite, LAST_UNSUPPORTED) as released:
        if released is None:
            return
    cluster = suite.cluster("upgraded")
    cluster.apply(is_open=False, image=released[1])
    wait_changed(cluster)
    _put_keys(cluster)
    pods = pod_uids(cluster)
    with no_failed_request(suite, cluster):
        suite.operator.upgrade_chart()
        cluster.patch_spec(image=suite.image)
        refusal = cluster.wait_condition("Ready", "False", "UnsupportedRelease", seconds=60)
        require_in("First upgrade to 2.0.0", refusal["message"])
        _require_at_work(suite, cluster)
    _require_same_pods(cluster, pods, "an operator that refuses the cluster")
    _require_keys(cluster)
    cluster.discard()
    suite.uninstall_operator()


def production(suite: Suite) -> None:
    """The latest release's production manifest, with TLS, tokens and backups, goes there and back.

    Afterwards, that release restores what the archivers and backups of both have written.
    """
    demo = RaftCluster(suite.kubectl, suite.client, PRODUCTION_NAMESPACE, "demo", suite.image)
    prepare_namespace(suite, demo)
    with _installed(suite, LATEST) as released:
        if released is None:
            return
        source, old_image = released
        demo = RaftCluster(suite.kubectl, suite.client, demo.namespace, demo.name, old_image)
        create_cluster(demo, copy_manifest(demo, source))
    inside, demo = as_administrator(suite, demo)
    members, written = member_ids(demo), {}

    def require_healthy(step: str) -> None:
        written[step] = "kept"
        demo.put(step, "kept")
        wait_healthy(demo)

    with no_failed_request(inside, demo, is_term_bound=False):
        pods = pod_uids(demo)
        suite.operator.upgrade_as_documented()
        _require_at_work(suite, demo)
        require_healthy("new-operator")
        _require_same_pods(demo, pods, "the new operator")
        _set_image(demo, suite.image)
        back_up_now(demo)
        require_healthy("new-members")
        _set_image(demo, old_image)
        require_healthy("old-members")
        _roll_chart_back(suite, demo, old_image)
        require_healthy("old-operator")
    require_same_members(demo, members)
    restored = RaftCluster(suite.kubectl, inside.client, demo.namespace, "copy", old_image)
    restore = {"from": backups_of(demo), "secretName": "backup-store"}
    restored.apply(replicas=1, storage={"size": "1Gi"}, restore=restore)
    restored.wait_settled(seconds=120)
    require_restored(restored, demo, written)
    suite.kubectl.delete("namespace", demo.namespace, seconds=180)  # its requests are large
    suite.uninstall_operator()


def operator_only(suite: Suite) -> None:
    """Neither a new image nor a new chart restarts a member, with or without `watchNamespaces`.

    The archiver may restart once.
    """
    for options in ((), ("--set", f"watchNamespaces={{{CLUSTERS_NAMESPACE}}}")):
        with _installed(suite, LATEST, *options) as released:
            if released is None:
                return
            source, image = released
            cluster = suite.cluster("upgraded")
            start_store(suite)
            backup = {"to": "s3://backups/upgraded", "continuous": True, "secretName": STORE}
            cluster.apply(image=image, backup=backup)
            wait_changed(cluster)
            pods, revision = pod_uids(cluster), _archiver_revision(cluster)
            for step in (
                partial(suite.operator.upgrade_image, source),
                suite.operator.upgrade_chart,
            ):
                step()
                _require_at_work(suite, cluster)
                cluster.wait_condition("Ready", "True", seconds=60)
                _require_same_pods(cluster, pods, "the new operator")
                if (restarts := _archiver_revision(cluster) - revision) > 1:
                    raise E2EError(f"the new operator restarted the archiver {restarts} times")
        cluster.discard()
    stop_store(suite)
    suite.uninstall_operator()


def later_fields(suite: Suite) -> None:
    """`helm rollback` from a chart with one more field keeps that field, and restarts no pod."""
    suite.need_operator()
    cluster = suite.cluster("ahead")
    cluster.apply(replicas=1)
    cluster.wait_condition("Ready", "True", seconds=90)
    pods = pod_uids(cluster)
    suite.operator.upgrade_to_later_chart("shards")

    def set_field() -> object:  # the new policy takes a moment
        cluster.patch_spec(shards=2)
        return cluster.object()["spec"].get("shards")

    wait_value("the field is set", set_field, 2)
    suite.operator.roll_back_chart()
    cluster.patch_spec(restartAt="2026-11-21T10:00:00Z")
    cluster.wait_condition("Ready", "False", "UnknownFields", seconds=30)
    if cluster.object()["spec"].get("shards") != 2:
        raise E2EError("the rollback pruned a field")
    _require_same_pods(cluster, pods, "an operator that does not know a field")
    cluster.discard()


@contextmanager
def _installed(suite: Suite, release: Release, *options: str) -> Iterator[tuple[Path, str] | None]:
    """Replace the operator with a released one. Yield its source and image, or None to skip."""
    with tempfile.TemporaryDirectory() as folder:
        try:
            source = extract(release, Path(folder))
        except pytest.skip.Exception:
            suite.row.notes.append("skipped: this clone lacks the released commit")
            yield None
            return
        image = build_image(f"{suite.image}-{release.commit}", suite.kubectl, source)
        if image is None:
            suite.row.notes.append("skipped: without E2E_BUILD there is no released image")
            yield None
            return
        suite.uninstall_operator()
        _delete_crd(suite)
        suite.create_namespace(OPERATOR_NAMESPACE)
        suite.operator.install_released(source, image, *options)
        yield source, image


def _delete_crd(suite: Suite) -> None:
    """Delete what other scenarios left first: without the CRD, Kubernetes would not collect it."""
    where = ("-n", CLUSTERS_NAMESPACE)
    if suite.kubectl.find("crd", CRD) is not None:
        suite.kubectl.delete("raftkvclusters", "--all", *where)
    suite.kubectl.delete("pvc", "--all", *where, seconds=120)  # waits for the pods
    suite.kubectl.delete("crd", CRD)


def _archiver_revision(cluster: RaftCluster) -> int:
    """Wait until the archiver works. Return the number that each change of its pod raises."""
    target = (f"deployment/{cluster.name}-archive", "-n", cluster.namespace)
    wait_value("one archiver is ready", lambda: [*map(is_ready, cluster.archivers())], [True], 180)
    cluster.wait_condition("BackedUp", "True", "Verified", seconds=60)
    annotations = cluster.kubectl.get(*target)["metadata"]["annotations"]
    return int(annotations["deployment.kubernetes.io/revision"])


def _put_keys(cluster: RaftCluster) -> None:
    for number in range(_KEYS):
        cluster.put(f"before/{number}", str(number))


def _require_keys(cluster: RaftCluster) -> None:
    lost = [n for n in range(_KEYS) if cluster.get(f"before/{n}") != str(n)]
    if lost:
        raise E2EError(f"{len(lost)} of {_KEYS} keys are gone")


def _set_image(cluster: RaftCluster, image: str) -> None:
    cluster.patch_spec(image=image)
    _wait_for_image(cluster, image)


def _wait_for_image(cluster: RaftCluster, image: str) -> None:
    wait_changed(cluster)
    if {pod["spec"]["containers"][0]["image"] for pod in cluster.pods()} != {image}:
        raise E2EError(f"not all pods have the image {image}")


def _rollback_to(cluster: RaftCluster) -> str | None:
    release: str | None = cluster.status()["upgrade"].get("rollbackTo")
    return release


def _roll_chart_back(suite: Suite, cluster: RaftCluster, image: str) -> None:
    pods = pod_uids(cluster)
    suite.operator.roll_back_chart()
    running = suite.operator.wait_running()["spec"]["containers"][0]["image"]
    require_equal("the operator's image", running, image)
    _require_at_work(suite, cluster)
    wait_changed(cluster)
    _require_same_pods(cluster, pods, "the old operator")


def _require_at_work(suite: Suite, cluster: RaftCluster) -> None:
    """Assert that the running operator recreates a deleted object."""
    budget = ("poddisruptionbudget", cluster.name, "-n", cluster.namespace)
    suite.kubectl("delete", *budget)
    wait_value("the budget is back", lambda: suite.kubectl.find(*budget) is not None, True)


def _require_same_pods(cluster: RaftCluster, before: set[str], who: str) -> None:
    if pod_uids(cluster) != before:
        raise E2EError(f"{who} restarted pods")


def _upgrade_from(release: Release, name: str) -> Scenario:
    return Scenario(name, f"from {release.version} and back", partial(upgrade, release=release))


SCENARIOS = (_upgrade_from(LATEST, "upgrade"),)
LONG_SCENARIOS = (
    Scenario("later-fields", "helm rollback loses no field", later_fields),
    Scenario("operator-only", "a new operator restarts no member", operator_only),
    Scenario("upgrade-skipped", "an unsupported release is only repaired", skipped),
    Scenario("upgrade-production", "the production cluster, and back, under load", production),
    *(_upgrade_from(each, f"upgrade-{each}") for each in LIVE_RELEASES[:-1]),
)
