"""The recipes of docs/backup-encryption.md, as steps on the production cluster."""

import os
import re
import sys
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import pyrage
import yaml
from pyrage.x25519 import Identity

from tests.e2e import minio
from tests.e2e.kubectl import E2EError, NotYetError, wait_until
from tests.e2e.operator_install import NAMESPACE as OPERATOR_NAMESPACE
from tests.e2e.raft_cluster import RaftCluster, restart_count
from tests.e2e.runbook import Runbook, sample_of
from tests.e2e.scenarios.production_cluster import (
    backups_of,
    clone,
    copy_manifest,
    list_backups,
    wait_archived,
)
from tests.e2e.scenarios.steps import pod_uids, require_equal, require_in, wait_value
from tests.e2e.suite import CLUSTERS_NAMESPACE

_PAGE = "backup-encryption.md"
_SECRET = "backup-keys"
_ENCRYPTED_NAME = re.compile(r"-ec[0-9a-f]{8}\.")
# The kubelet takes up to two minutes to retry a mount, or to update a mounted Secret.
_KUBELET_SECONDS = 300.0
# The reader has `raftkv` installed.
_PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"


class Saved(NamedTuple):
    """What exists outside the cluster once encryption is on."""

    manifest: str
    keys: str
    plain_objects: frozenset[str]  # and their manifests


def turn_on(demo: RaftCluster) -> Saved:
    """Follow the recipe, after a first attempt without the Secret."""
    members, manifest, start = pod_uids(demo), _manifest_with_keys(demo), wait_archived(demo)
    _require_stalled_without_secret(demo, manifest)
    recipe = Runbook("Turn on encryption", demo, _PAGE, seconds=_KUBELET_SECONDS)
    with clone() as folder:
        recipe.run_next(cwd=folder, PATH=_PATH)
        keys = (folder / "backup.keys").read_text()
        (folder / "demo.yaml").write_text(manifest)
        recipe.run_last(cwd=folder)
    wait_value("the previous archiver has stopped", lambda: len(demo.archivers()), 1)
    demo.wait_condition("BackedUp", "True", "Verified", seconds=60)
    _require_no_gap(demo, start, wait_archived(demo))
    require_equal("the members' pods", pod_uids(demo), members)
    if _SECRET in str(demo.pods()):
        raise E2EError("a member's pod refers to the Secret of the keys")
    plain = frozenset(name for name in objects_of(demo) if not _ENCRYPTED_NAME.search(name))
    return Saved(manifest, keys, plain)


def _manifest_with_keys(demo: RaftCluster) -> str:
    """Return `demo.yaml` with the additions of docs/connect.md and of this page."""
    *accounts, cluster = yaml.safe_load_all(copy_manifest(demo))
    spec, live = cluster["spec"], demo.object()["spec"]
    spec["access"] = live["access"]
    spec["networkPolicy"]["clientFrom"] = live["networkPolicy"]["clientFrom"]
    for section, fields in yaml.safe_load(sample_of(_PAGE, "yaml"))["spec"].items():
        spec[section] |= fields
    return yaml.safe_dump_all([*accounts, cluster])


def _require_stalled_without_secret(demo: RaftCluster, manifest: str) -> None:
    previous = _archivers(demo)
    demo.kubectl("apply", "-n", demo.namespace, "-f", "-", stdin=manifest)

    def require_cause() -> str:
        message = demo.wait_condition("BackedUp", "False", "Stalled", seconds=120)["message"]
        if f'secret "{_SECRET}" not found' not in message:
            raise NotYetError(message)
        return str(message)

    message = wait_until("BackedUp names the Secret", require_cause, seconds=120)
    require_in("still archived unencrypted", message)
    wait_archived(demo)
    require_equal("the previous archiver", _archivers(demo) & previous, previous)


def _require_no_gap(demo: RaftCluster, start: str, end: str) -> None:
    spans = sorted(
        (datetime.fromisoformat(span["from"]), datetime.fromisoformat(span["to"]))
        for backup in list_backups(demo)
        for span in backup["moments"]
    )
    reached = datetime.fromisoformat(start)
    for first, last in spans:
        if first <= reached:
            reached = max(reached, last)
    if reached < datetime.fromisoformat(end):
        raise E2EError(f"the times that can be restored have a gap after {reached}: {spans}")


def rotate(demo: RaftCluster, old_keys: str) -> str:
    """Follow the recipe, wait until the archiver uses the new key, and return the new file."""
    archivers = _archivers(demo)
    recipe = Runbook("Rotate the key", demo, _PAGE)
    with clone() as folder:
        recipe.run_next(cwd=folder, PATH=_PATH)
        (file,) = folder.glob("*.keys")
        require_equal("the mode of the file", file.stat().st_mode & 0o777, 0o600)
        keys = file.read_text()
        recipe.run_last(cwd=folder, KEYS=file.name)
    new, *others = keys.split()
    if others != old_keys.split():
        raise E2EError("the new file is not one new key followed by the old ones")

    def require_new_key() -> None:
        objects = objects_of(demo)
        name = max(each for each in objects if each.endswith(".changes"))
        try:
            pyrage.decrypt(objects[name], [Identity.from_str(new)])
        except pyrage.DecryptError as error:
            raise NotYetError(f"{name}: {error}") from None

    what = "the archiver uses the new key"
    wait_until(what, require_new_key, seconds=_KUBELET_SECONDS, interval_seconds=10)
    require_equal("the archiver and its restarts", _archivers(demo), archivers)
    return keys


def create_secret(demo: RaftCluster, keys: str) -> None:
    _run_last_with(Runbook("Restore with the keys", demo, _PAGE), keys)


def replace_secret(demo: RaftCluster, keys: str) -> None:
    recipe = Runbook("Rotate the key", demo, _PAGE)
    recipe.skip_next()
    _run_last_with(recipe, keys)


def _run_last_with(recipe: Runbook, keys: str) -> None:
    with clone() as folder:
        (folder / "saved.keys").write_text(keys)
        recipe.run_last(cwd=folder, KEYS="saved.keys")


def require_no_key_shown(demo: RaftCluster, keys: str) -> None:
    """Search the logs, the Events, the status and the workloads with their command lines."""
    kubectl, texts = demo.kubectl, {}
    kinds = "rkv,events,pods,deployments,cronjobs,jobs,configmaps"
    for namespace in (demo.namespace, OPERATOR_NAMESPACE):
        texts[f"the objects in {namespace}"] = kubectl("get", kinds, "-n", namespace, "-o", "json")
        for pod in kubectl.items("pods", "-n", namespace):
            if pod["status"]["phase"] != "Pending":
                texts[pod["metadata"]["name"]] = _log(demo, namespace, pod["metadata"]["name"])
    bodies = [key.removeprefix("AGE-SECRET-KEY-1") for key in keys.split()]
    showing = [place for place, text in texts.items() if any(b in text.upper() for b in bodies)]
    require_equal("the places that show a key", showing, [])


def _log(demo: RaftCluster, namespace: str, pod: str) -> str:
    def read() -> str:
        is_gone = demo.kubectl.find("pod", pod, "-n", namespace) is None  # a Job's pod may expire
        return "" if is_gone else demo.kubectl("logs", pod, "-n", namespace)

    return wait_until(f"the log of {pod} can be read", read, seconds=60)


def objects_of(demo: RaftCluster) -> dict[str, bytes]:
    return minio.download(demo.kubectl, CLUSTERS_NAMESPACE, backups_of(demo))


def _archivers(demo: RaftCluster) -> set[tuple[str, int]]:
    return {(pod["metadata"]["name"], restart_count(pod)) for pod in demo.archivers()}
