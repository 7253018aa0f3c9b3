"""Upgrade from a released version under load, and go back: the members, then the operator."""

import json
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from raftkv.backup.encryption import generate_key
from tests.e2e.environment import build_image
from tests.e2e.kubectl import E2EError
from tests.e2e.operator_install import CRD
from tests.e2e.operator_install import NAMESPACE as OPERATOR_NAMESPACE
from tests.e2e.raft_cluster import RaftCluster, is_ready, restart_count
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
    WRITES_BETWEEN,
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
from tests.releases import (
    FIRST,
    LATEST,
    LATEST_TO_FINALIZE,
    RELEASES,
    WITH_LEVEL_3,
    WITH_RECEIPTS,
    WITH_V1,
    Release,
    extract,
)

_KEYS = 50


def upgrade(suite: Suite, release: Release) -> None:
    """Upgrade the operator, then the nodes, without needless restarts or failed requests."""
    with _installed(suite, release) as released:
        if released is None:
            return
        source, image = released
        cluster = suite.cluster("upgraded")
        cluster.apply(image=image)
        cluster.wait_settled()
        _put_keys(cluster)
        members, pods = member_ids(cluster), pod_uids(cluster)
        suite.operator.upgrade_chart()
        _require_at_work(suite, cluster)
        wait_changed(cluster)
        _require_same_pods(cluster, pods, "the new operator")
        with no_failed_request(suite, cluster, is_term_bound=False):
            cluster.patch_spec(upgrade={"hold": True})
            _set_image(cluster, suite.image)
            cluster.wait_condition("RollbackPossible", "True", "Held", seconds=60)
            if release == LATEST_TO_FINALIZE:
                _set_image(cluster, image)
                _set_image(cluster, suite.image)
                cluster.wait_condition("RollbackPossible", "True", "Held", seconds=60)
            level = cluster.status()["upgrade"]["supportedLevel"]
            cluster.patch_spec(upgrade={"finalizeLevel": level})
            _wait_finalized(cluster, seconds=60)
            suite.client.wait_for_writes(WRITES_BETWEEN)
        if release == FIRST:
            _require_formed_without_tls(suite.cluster("released"), image)
        if release.level < WITH_LEVEL_3.level:
            _return_to_pruning_chart(suite, cluster, source, image)
        else:
            _roll_chart_back(suite, cluster, release)
    require_same_members(cluster, members)
    _require_keys(cluster)
    cluster.discard()
    suite.uninstall_operator()


def same_level(suite: Suite, release: Release) -> None:
    """Upgrade from a release that leaves nothing to finalize, use both API versions, and return."""
    with _installed(suite, release) as released:
        if released is None:
            return
    _, old_image = released
    old_version = "v1" if _serves_v1(release) else "v1alpha1"
    cluster = suite.cluster("upgraded")

    def apply(version: str, image: str, **spec: object) -> None:
        # A server-side apply depends on the managed fields, which a rollback can lose.
        item = cluster.manifest(image=image, **spec) | {"apiVersion": f"raftkv.io/{version}"}
        suite.kubectl("apply", "--server-side", "-f", "-", stdin=json.dumps(item))
        _wait_for_image(cluster, image)

    apply("v1alpha1", old_image)
    _put_keys(cluster)
    members, pods = member_ids(cluster), pod_uids(cluster)
    with no_failed_request(suite, cluster, is_term_bound=False):
        suite.operator.upgrade_chart()
        _require_at_work(suite, cluster)
        wait_changed(cluster)
        _require_same_pods(cluster, pods, "the new operator")
        apply("v1", suite.image, upgrade={"hold": True})
        cluster.wait_condition("RollbackPossible", "True", seconds=60)
        as_v1 = ("raftkvclusters.v1.raftkv.io", cluster.name, "-n", cluster.namespace)
        suite.kubectl("annotate", *as_v1, "example.com/team=storage")
        apply(old_version, old_image, upgrade={"hold": True})
        _roll_chart_back(suite, cluster, release)
        apply(old_version, old_image, upgrade={"hold": False})
    require_same_members(cluster, members)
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
        _roll_chart_back(suite, demo, LATEST)
        require_healthy("old-operator")
    require_same_members(demo, members)
    copy = RaftCluster(suite.kubectl, inside.client, demo.namespace, "copy", old_image)
    restore = {"from": backups_of(demo), "secretName": "backup-store"}
    copy.apply(replicas=1, storage={"size": "1Gi"}, restore=restore)
    copy.wait_settled(seconds=120)
    require_restored(copy, demo, written)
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


def level_kept(suite: Suite) -> None:
    """From 0.3 to 0.4 there is nothing to finalize, and RollbackPossible says that 0.3 works."""
    images = []
    for release in (WITH_LEVEL_3, WITH_RECEIPTS):
        with _installed(suite, release) as released:
            if released is None:
                return
        images.append(released[1])
    suite.operator.upgrade_as_documented()
    cluster = suite.cluster("upgraded")
    cluster.apply(image=images[0])
    wait_changed(cluster)
    cluster.wait_condition("RollbackPossible", "False", "Finalized", seconds=20)
    cluster.put("before", "1")
    members = member_ids(cluster)
    cluster.patch_spec(image=images[1])
    cluster.wait_condition("RollbackPossible", "True", seconds=90)
    if all(pod["spec"]["containers"][0]["image"] == images[1] for pod in cluster.pods()):
        raise E2EError("the rollback was not reported while the members were being upgraded")
    _set_image(cluster, images[1])
    cluster.wait_condition("RollbackPossible", "True", "Finalized", seconds=20)
    _set_image(cluster, images[0])
    cluster.wait_condition("RollbackPossible", "False", "Finalized", seconds=20)
    require_same_members(cluster, members)
    if cluster.get("before") != "1":
        raise E2EError("the data is gone")
    cluster.discard()
    suite.uninstall_operator()


def too_old(suite: Suite) -> None:
    """An image that cannot read the data stops at one pod, and the status says why."""
    with _installed(suite, LATEST_TO_FINALIZE) as released:
        if released is None:
            return
    suite.operator.upgrade_chart()
    cluster = suite.cluster("finalized")
    cluster.apply()
    _wait_finalized(cluster, seconds=90)
    wait_changed(cluster)
    pods = pod_uids(cluster)
    cluster.patch_spec(image=released[1])
    said = cluster.wait_condition("Degraded", "True", "UpdateStalled", seconds=120)["message"]
    if "too old for the data" not in said or len(pods & pod_uids(cluster)) != 2:
        raise E2EError(f"{len(pods & pod_uids(cluster))} pods were spared: {said}")
    cluster.put("served", "by two")
    cluster.patch_spec(image=suite.image)
    wait_changed(cluster)
    cluster.discard()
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
    suite.operator.roll_back_chart(keeps_v1=True)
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
        suite.kubectl.delete("crd", CRD)  # also deletes leftovers of other scenarios
        suite.kubectl.delete("pvc", "--all", "-n", suite.cluster("upgraded").namespace, seconds=120)
        suite.create_namespace(OPERATOR_NAMESPACE)
        suite.operator.install_released(source, image, *options)
        yield source, image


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


def _wait_finalized(cluster: RaftCluster, seconds: float) -> None:
    """A finalized cluster can return to 0.5, which has the same command level, but no further."""
    said = cluster.wait_condition("RollbackPossible", "True", "Finalized", seconds=seconds)
    if "release 0.5 or later" not in said["message"]:
        raise E2EError(f"the wrong release is offered for a rollback: {said['message']}")


def _serves_v1(release: Release) -> bool:
    return RELEASES.index(release) >= RELEASES.index(WITH_V1)


def _roll_chart_back(suite: Suite, cluster: RaftCluster, release: Release) -> None:
    pods = pod_uids(cluster)
    suite.operator.roll_back_chart(keeps_v1=_serves_v1(release))
    _require_at_work(suite, cluster)
    wait_changed(cluster)
    _require_same_pods(cluster, pods, "the old operator")


def _return_to_pruning_chart(suite: Suite, cluster: RaftCluster, source: Path, image: str) -> None:
    """Follow the steps in docs/from-0.x.md for the charts whose CRD prunes newer fields."""
    pods = pod_uids(cluster)
    cluster.patch_spec(paused=True)
    spec = cluster.object()["spec"]
    suite.operator.return_to_released(source, image)
    wait_value("the old operator is at work", lambda: "template" in cluster.status(), False)
    if cluster.object()["spec"] != spec:
        raise E2EError(f"the spec changed to {cluster.object()['spec']}")
    cluster.patch_spec(upgrade=None, paused=False)
    _require_at_work(suite, cluster)
    wait_changed(cluster)
    _require_same_pods(cluster, pods, "the old operator")


def too_old_to_encrypt(suite: Suite) -> None:
    """The previous archiver goes on, and the status says so, until the image is upgraded."""
    with _installed(suite, WITH_V1) as released:  # the last release without encryption
        if released is None:
            return
    suite.operator.upgrade_chart()
    cluster, (_, image) = suite.cluster("upgraded"), released
    start_store(suite)
    backup = {"to": "s3://backups/encrypted", "continuous": True, "secretName": STORE}
    cluster.apply(image=image, replicas=1, backup=backup)
    cluster.wait_condition("BackedUp", "True", "Verified", seconds=180)
    (previous,) = (pod["metadata"]["name"] for pod in cluster.archivers())
    secret = ("secret", "generic", "upgraded-keys", "-n", cluster.namespace)
    suite.kubectl("create", *secret, "--from-file=keys=/dev/stdin", stdin=generate_key())

    def ready() -> list[str]:
        return [pod["metadata"]["name"] for pod in cluster.archivers() if is_ready(pod)]

    def has_failed_twice() -> bool:
        return any(restart_count(pod) >= 2 for pod in cluster.archivers())

    cluster.patch_spec(backup={"encryptionSecretName": "upgraded-keys"})
    wait_value("the new archiver keeps failing", has_failed_twice, True, 120)
    said = cluster.wait_condition("BackedUp", "False", "Stalled", seconds=60)["message"]
    require_in("still archived unencrypted", said)
    require_in("spec.image is too old", said)
    require_equal("the ready archivers", ready(), [previous])

    _set_image(cluster, suite.image)
    wait_value("the previous archiver has stopped", lambda: previous in ready(), False, 180)
    cluster.wait_condition("BackedUp", "True", "Verified", seconds=60)
    cluster.discard()
    suite.kubectl.delete("secret", "upgraded-keys", "-n", cluster.namespace)
    stop_store(suite)
    suite.uninstall_operator()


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


def _upgrade_from(release: Release, name: str) -> Scenario:
    run = same_level if release.level > LATEST_TO_FINALIZE.level else upgrade
    return Scenario(name, f"from {release.version} and back", partial(run, release=release))


SCENARIOS = (_upgrade_from(LATEST, "upgrade"),)
OLDER_RELEASES = tuple(_upgrade_from(each, f"upgrade-{each}") for each in RELEASES[:-1])
LONG_SCENARIOS = (
    Scenario("later-fields", "helm rollback loses no field", later_fields),
    Scenario("operator-only", "a new operator restarts no member", operator_only),
    Scenario("level-kept", "a rollback within one command level is reported", level_kept),
    Scenario("too-old", "an image that cannot read the data stops at one pod", too_old),
    Scenario("too-old-to-encrypt", "the previous archiver goes on", too_old_to_encrypt),
    Scenario("upgrade-production", "the production cluster, and back, under load", production),
)
