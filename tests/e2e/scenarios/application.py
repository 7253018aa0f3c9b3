"""An application in another namespace outlives a new CA, a new backup key and a disaster."""

import json
import re
from pathlib import Path

from tests.e2e.kubectl import E2EError, JsonObject, NotYetError, wait_until
from tests.e2e.pods import ledger
from tests.e2e.raft_cluster import RaftCluster, restart_count
from tests.e2e.runbook import admin_token
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios import backup_keys
from tests.e2e.scenarios.backups import back_up_now
from tests.e2e.scenarios.production_cluster import (
    check_cluster,
    need_production,
    prepare_namespace,
    wait_archived,
)
from tests.e2e.scenarios.recipes import application_connected, application_follows_rotation
from tests.e2e.scenarios.steps import CHANGE_SECONDS, require_equal, require_in
from tests.e2e.suite import APPLICATION_NAMESPACE, Suite

_POD = ("ledger", "-n", APPLICATION_NAMESPACE)
_WRITTEN = (ledger.KEY_PREFIX.encode(), ledger.VALUE_PREFIX.encode())
# Kubernetes updates the mounted CA within about a minute, and the client rereads it within another.
_RESUME_SECONDS = 300.0

# What the administrator has put aside, by namespace, for the scenario that follows.
_saved: dict[str, backup_keys.Saved] = {}


def backups_encrypted(suite: Suite) -> None:
    """The application keeps writing afterwards, also through the scenario that rotates the CA."""
    demo = need_production(suite)
    application_connected(suite)
    _start_ledger(suite)
    back_up_now(demo, "still-plain")
    saved = _saved[demo.namespace] = backup_keys.turn_on(demo)
    _require_bucket_hides_writes(demo, saved)
    backup_keys.require_no_key_shown(demo, saved.keys)


def namespace_restored(suite: Suite) -> None:
    demo = need_production(suite)
    if demo.namespace not in _saved:
        backups_encrypted(suite)
    if "rotateAt" not in demo.object()["spec"]["tls"]:
        application_follows_rotation(suite)
    saved, application = _saved.pop(demo.namespace), suite.kubectl.get("pod", *_POD)
    keys = backup_keys.rotate(demo, saved.keys)
    failures = re.findall("failed: .*", _output(suite))
    backup_keys.require_no_key_shown(demo, keys)

    archived = _wait_writing(suite)
    wait_archived(demo)
    old_id = demo.cluster_id()
    suite.kubectl.delete("namespace", demo.namespace, seconds=180)
    before_loss = _acknowledged(suite)

    prepare_namespace(suite, demo)
    _require_outdated_keys_refused(demo, saved)
    backup_keys.replace_secret(demo, keys)
    demo.wait_condition("Ready", "True", seconds=300)
    backup_keys.require_no_key_shown(demo, keys)  # while the restore's pod still exists
    require_equal("the restored cluster", demo.status()["restore"]["sourceClusterID"], old_id)
    check_cluster(demo)

    latest = _wait_writing(suite, _RESUME_SECONDS)
    resumed = suite.kubectl.get("pod", *_POD)
    require_equal("the application's pod", _identity(resumed), _identity(application))
    missing = set(range(1, latest + 1)) - _stored(demo)
    unarchived = set(range(archived + 1, before_loss + 1))
    require_equal("the missing writes", sorted(missing - unarchived), [])
    wait_archived(demo)
    searched = _require_bucket_hides_writes(demo, saved)
    require_equal("the failed writes during both rotations", failures, [])
    suite.row.notes.append(
        f"{latest} writes, {len(missing)} lost before archiving; {searched} objects searched"
    )


def _require_outdated_keys_refused(demo: RaftCluster, saved: backup_keys.Saved) -> None:
    """These keys decrypt the backup, but not its last changes."""
    backup_keys.create_secret(demo, saved.keys)
    demo.kubectl("apply", "-n", demo.namespace, "-f", "-", stdin=saved.manifest)
    failure = demo.wait_condition("Degraded", "True", "RestoreFailed", seconds=CHANGE_SECONDS)
    require_in(".changes is encrypted", failure["message"])
    demo.wait_condition("Available", "False", seconds=0)
    backup_keys.require_no_key_shown(demo, saved.keys)


def _require_bucket_hides_writes(demo: RaftCluster, saved: backup_keys.Saved) -> int:
    """Search the objects since encryption was turned on, and return their number."""
    objects = backup_keys.objects_of(demo)
    earlier = {name: objects.pop(name) for name in saved.plain_objects}
    controls = {Path(name).suffix for name, data in earlier.items() if _shows(data) == _WRITTEN}
    require_equal("the plain objects that show writes", controls, {".backup", ".changes"})
    searched = {Path(name).suffix for name in objects}
    require_equal("the kinds of later objects", searched, {".backup", ".changes", ".json"})
    showing = [name for name, data in objects.items() if _shows(data)]
    require_equal("the later objects that show writes", showing, [])
    return len(objects)


def _shows(data: bytes) -> tuple[bytes, ...]:
    return tuple(each for each in _WRITTEN if each in data)


# ---- the application ------------------------------------------------------------------------


def _start_ledger(suite: Suite) -> None:
    """Run `pods/ledger.py` in a pod with the settings of docs/connect.md's Deployment."""
    deployment = suite.kubectl.get("deployment", "checkout", "-n", APPLICATION_NAMESPACE)
    pod = deployment["spec"]["template"]
    pod["metadata"] |= {"name": _POD[0], "namespace": APPLICATION_NAMESPACE}
    pod["spec"] |= {"restartPolicy": "Never", "terminationGracePeriodSeconds": 0}
    pod["spec"]["containers"][0]["command"] = ["python", "-c", Path(ledger.__file__).read_text()]
    suite.kubectl.apply({"apiVersion": "v1", "kind": "Pod", **pod})
    wait_until("the application runs", lambda: _output(suite), seconds=120)
    _wait_writing(suite)


def _output(suite: Suite) -> str:
    return suite.kubectl("logs", *_POD)


def _acknowledged(suite: Suite) -> int:
    """Return the number of the last acknowledged write."""
    return max(map(int, re.findall(r"(?m)^\d+$", _output(suite))), default=0)


def _wait_writing(suite: Suite, seconds: float = 60) -> int:
    """Wait for another acknowledged write, and return its number."""
    first = _acknowledged(suite)

    def require_later() -> int:
        if suite.kubectl.get("pod", *_POD)["status"]["phase"] == "Failed":
            raise E2EError(f"the application has exited: {_output(suite)[-2000:]}")
        if (latest := _acknowledged(suite)) == first:
            raise NotYetError(_output(suite)[-500:])
        return latest

    return wait_until("the application writes", require_later, seconds=seconds, interval_seconds=2)


def _identity(pod: JsonObject) -> tuple[str, int]:
    return pod["metadata"]["uid"], restart_count(pod)


def _stored(demo: RaftCluster) -> set[int]:
    """Return the numbers of the entries that the cluster holds with the right value."""
    token = admin_token(demo)
    member = (f"{demo.name}-0", "-n", demo.namespace)
    export = ("raftkv", "export", ledger.KEY_PREFIX, "--token-file", "/dev/stdin")
    dump = demo.kubectl("exec", "-i", *member, "--", *export, stdin=token)
    _header, *lines, _trailer = dump.splitlines()
    entries = {
        each["key"].removeprefix(ledger.KEY_PREFIX): each["value"]
        for each in map(json.loads, lines)
    }
    return {int(key) for key, value in entries.items() if value == ledger.VALUE_PREFIX + key}


BEFORE_NEW_CA = (
    Scenario("encrypt-backups", "it starts without a gap, once it has keys", backups_encrypted),
)
AFTER_NEW_CA = (
    Scenario("application-restored", "it outlives a new key and a disaster", namespace_restored),
)
