"""The backup CronJob, the archiver Deployment and the restore Job. All run the nodes' image.

Backups continue while the operator is down, and `kubectl create job --from` starts one on demand.
Only these pods receive the storage credentials and the encryption keys; the nodes and the operator
never do.
"""

import hashlib
import re
from copy import copy

import msgspec

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.durations import days_as_hours
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.model.spec import BackupSpec, RestoreSpec, StoreAccess
from raftkv_operator.model.status import BootstrapRecord
from raftkv_operator.resources import client_service, override

# A hung Job would otherwise block all later ones.
_SECONDS_MAX = 4 * 3600
# How long a finished Job, with its log and scratch volume, is kept.
_KEPT_SECONDS = 3600
_USER = ("runAsUser", "runAsGroup", "fsGroup")
# The operator creates its own Jobs again when they expire, so this is also the time until a retry.
_RETRY_SECONDS = 120
_SCRATCH = "/scratch"
_REPORT = "/dev/termination-log"  # Kubernetes copies this file into the pod's status
_CLAIM = "/backups"
#: Mount point of the Secret, for credentials that are files, such as a CA or a Google key.
_SECRET = "/etc/raftkv/backup"  # noqa: S105 - a path
_KEYS_VOLUME = "encryption"
_KEYS_FOLDER = "/etc/raftkv/encryption"
_KEYS_ENTRY = "keys"
#: How long an archiver must be ready before it replaces the previous one.
ARCHIVER_READY_SECONDS = 10
# An archiver that finds the members stopping waits for their last writes. Kubernetes signals pods
# in no particular order, so its own signal is delayed.
_ARCHIVER_STOP_DELAY_SECONDS = 5
_ARCHIVER_GRACE_SECONDS = 60  # as for the members
_CLAIM_URL = "pvc://"
_CLAIM_PATH = re.compile(rf"(?<![\w/.:-]){_CLAIM}(?![\w.-])")
# A new grant can take this long to reach the nodes.
_ACCESS_WAIT = {"name": "RAFTKV_ACCESS_WAIT", "value": "3m"}
_LOST_MACHINE_TAINTS = ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")
# As for the operator. Kubernetes' default would interrupt the archive for five minutes.
_BRIEF_TOLERATION = {"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 30}


def build(cluster: Cluster, backup: BackupSpec, *, assigns_users: bool) -> JsonObject:
    """Build the backup CronJob."""
    keep_for = [] if backup.keep_for is None else [f"--keep-for={backup.keep_for}"]
    container = _backup_container(cluster, backup, "run", f"--keep={backup.keep}", *keep_for)
    pod = _backup_pod(cluster, backup, container, assigns_users=assigns_users)
    return {
        "apiVersion": "batch/v1",
        "kind": "CronJob",
        "metadata": {"name": names.backup_job(cluster.name)},
        "spec": {
            "schedule": schedule(cluster, backup),
            "timeZone": "Etc/UTC",
            "suspend": backup.suspend or cluster.spec.replicas == 0,
            "concurrencyPolicy": "Forbid",
            "jobTemplate": _job(
                cluster, backup, names.backup_labels(cluster.name), pod, _KEPT_SECONDS
            ),
        },
    }


def build_first(cluster: Cluster, cron_job: JsonObject) -> JsonObject:
    """Build the Job that gives a destination its first backup, ahead of the schedule."""
    template = cron_job["spec"]["jobTemplate"]
    name = f"{names.backup_job(cluster.name)}-{(job_hash(template) or '')[:8]}"
    spec = {**template["spec"], "ttlSecondsAfterFinished": _RETRY_SECONDS}
    # As with `kubectl create job --from`, so that it goes when backups are turned off.
    owner = {key: cron_job["metadata"][key] for key in ("name", "uid")}
    owner |= {"apiVersion": "batch/v1", "kind": "CronJob", "controller": True}
    return _owned_job(cluster, name, owner, {**template, "spec": spec})


def _owned_job(cluster: Cluster, name: str, owner: JsonObject, template: JsonObject) -> JsonObject:
    metadata = {
        **template["metadata"],
        "name": name,
        "namespace": cluster.namespace,
        "ownerReferences": [owner],
    }
    return {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": template["spec"]}


def build_archive(
    cluster: Cluster, backup: BackupSpec, *, replicas: int, assigns_users: bool
) -> JsonObject:
    """Build the archiver Deployment. Two pods may overlap briefly, which is harmless."""
    container = _backup_container(cluster, backup, "follow")
    # A healthy archiver rewrites its report at least once a minute, and without an error.
    probe = f'test -n "$(find {_REPORT} -size +0 -mmin -2)" && ! grep -q \\"error\\": {_REPORT}'
    container["readinessProbe"] = {
        "exec": {"command": ["sh", "-c", probe]},
        "periodSeconds": 10,
        "timeoutSeconds": 5,
    }
    delay = {"exec": {"command": ["sleep", str(_ARCHIVER_STOP_DELAY_SECONDS)]}}
    container["lifecycle"] = {"preStop": delay}
    labels = names.archive_labels(cluster.name)
    pod = _backup_pod(cluster, backup, container, assigns_users=assigns_users)
    pod["terminationGracePeriodSeconds"] = _ARCHIVER_GRACE_SECONDS
    # A claim may be unable to follow the pod, which would then only wait on another machine.
    if not backup.to.startswith(_CLAIM_URL):
        pod["tolerations"] = _leaving_lost_machines(pod.get("tolerations", []))
    metadata = _pod_metadata(cluster, backup, labels)
    template = override.inherited(cluster, {"metadata": metadata, "spec": pod})
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": names.archive(cluster.name)},
        "spec": {
            "replicas": replicas,
            "minReadySeconds": ARCHIVER_READY_SECONDS,
            "selector": {"matchLabels": labels},
            "template": template,
        },
    }


def _leaving_lost_machines(tolerations: list[JsonObject]) -> list[JsonObject]:
    """Add a short toleration for each taint of a lost machine that the user has not covered."""
    evicting = (item for item in tolerations if item.get("effect") in (None, "", "NoExecute"))
    keys = [item.get("key") for item in evicting]
    if not all(keys):  # a toleration without a key covers every taint
        return tolerations
    added = ({"key": key, **_BRIEF_TOLERATION} for key in _LOST_MACHINE_TAINTS if key not in keys)
    return [*tolerations, *added]


def _backup_container(
    cluster: Cluster, backup: BackupSpec, command: str, *options: str
) -> JsonObject:
    """Build the container that runs `raftkv backup run` or `raftkv backup follow`."""
    plain = (
        [{"name": "RAFTKV_ALLOW_UNENCRYPTED", "value": "true"}] if backup.allow_unencrypted else []
    )
    return {
        "name": "backup",
        "command": ["raftkv", "backup", command],
        "args": [
            f"--to={_folder(cluster, backup)}",
            *options,
            f"--scratch={_SCRATCH}",
            f"--report={_REPORT}",
            "--timeout=60s",  # long enough to outlast an election
        ],
        "env": [_endpoint(cluster, client_service.urls(cluster)), *plain],
    }


def _backup_pod(
    cluster: Cluster, backup: BackupSpec, container: JsonObject, *, assigns_users: bool
) -> JsonObject:
    """Build a pod with scratch space for the test restore."""
    return _pod(
        cluster,
        backup,
        backup.to,
        container,
        scratch_size=backup.scratch_size or cluster.volume_size,
        assigns_users=assigns_users,
    )


def account(cluster: Cluster, access: StoreAccess) -> str:
    """Return the ServiceAccount of the pods that use the backup storage."""
    return access.service_account_name or names.service_account(cluster.name)


def build_restore(
    cluster: Cluster, restore: RestoreSpec, record: BootstrapRecord, *, assigns_users: bool
) -> JsonObject:
    """Build the Job that sends a backup to the first member of a new cluster."""
    first_member, source = record.members[0].pod, restore.source
    assert source is not None, "`Cluster.restore` always has one"
    container: JsonObject = {
        "name": "restore",
        "command": ["raftkv", "restore", "run"],
        "args": [
            f"--from={_in_pod(source)}",
            *([] if restore.before is None else [f"--before={restore.before}"]),
            *([f"--discard-newer={restore.discard_newer}"] if restore.discard_newer else []),
            *(["--if-present"] if restore.optional or cluster.may_start_empty else []),
            f"--cluster-id={record.cluster_id}",
            f"--report={_REPORT}",
            "--timeout=60s",
        ],
        "env": [_endpoint(cluster, names.admin_url(cluster.name, cluster.namespace, first_member))],
    }
    backup = cluster.spec.backup
    if backup is not None and _shares_storage(backup, restore, source):
        # Lets the restore notice newer backups that it would discard.
        container["env"].append({"name": "RAFTKV_BACKUPS_TO", "value": _folder(cluster, backup)})
    pod = _pod(
        cluster,
        restore,
        source,
        container,
        # A plain backup is streamed, but an encrypted one is first decrypted into a file.
        scratch_size=None if restore.encryption_secret_name is None else cluster.volume_size,
        assigns_users=assigns_users,
    )
    job = _job(cluster, restore, names.restore_labels(cluster.name), pod, _RETRY_SECONDS)
    owner = names.owner_reference(cluster.name, cluster.uid)
    return _owned_job(cluster, names.restore_job(cluster.name), owner, job)


def job_hash(job: JsonObject) -> str | None:
    """Return the hash of the pod template that a Job or Job template was built with."""
    annotations = (job.get("metadata") or {}).get("annotations") or {}
    return annotations.get(names.ANNOTATION_TEMPLATE_HASH)


def _job(
    cluster: Cluster,
    access: StoreAccess,
    labels: dict[str, str],
    pod: JsonObject,
    kept_seconds: int,
) -> JsonObject:
    metadata, spec = _pod_metadata(cluster, access, labels), {"restartPolicy": "Never", **pod}
    template = override.inherited(cluster, {"metadata": metadata, "spec": spec})
    return {
        "metadata": cluster.metadata(labels, {names.ANNOTATION_TEMPLATE_HASH: _digest(template)}),
        "spec": {
            "backoffLimit": 2,
            "activeDeadlineSeconds": _SECONDS_MAX,
            "ttlSecondsAfterFinished": kept_seconds,
            "template": template,
        },
    }


def _pod_metadata(cluster: Cluster, access: StoreAccess, labels: dict[str, str]) -> JsonObject:
    nodes, own = cluster.spec.pod_template, access.pod_template
    return cluster.metadata(
        {**nodes.labels, **own.labels, **labels}, {**nodes.annotations, **own.annotations}
    )


def _pod(
    cluster: Cluster,
    access: StoreAccess,
    url: str,
    container: JsonObject,
    *,
    scratch_size: str | None,
    assigns_users: bool,
) -> JsonObject:
    """Build a single-container pod with access to the backup storage at ``url``."""
    user = {} if assigns_users else dict.fromkeys(_USER, names.USER_ID)
    nodes, own = cluster.spec.pod_template, access.pod_template
    mounts: list[JsonObject] = []
    volumes: list[JsonObject] = []
    container = {
        "image": cluster.spec.image,
        **container,
        # A container that rejects its flags, or is killed, writes no report.
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "resources": access.resources.for_container(),
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
    }
    if cluster.spec.image_pull_policy is not None:
        container["imagePullPolicy"] = cluster.spec.image_pull_policy.value
    if scratch_size is not None:
        container["env"] = [*container["env"], {"name": "TMPDIR", "value": _SCRATCH}]
        mounts.append({"name": "scratch", "mountPath": _SCRATCH})
        volumes.append(_scratch(cluster, scratch_size))
    if access.encryption_secret_name is not None:
        path = f"{_KEYS_FOLDER}/{_KEYS_ENTRY}"
        # The flag makes sure that an image encrypts or fails, since unknown variables are ignored.
        # The variable is for commands that are started with `kubectl exec`.
        container["args"] = [*container["args"], f"--encryption-keys={path}"]
        container["env"] = [*container["env"], {"name": "RAFTKV_ENCRYPTION_KEYS", "value": path}]
        # Without subPath, so that a running archiver sees a new key.
        mounts.append({"name": _KEYS_VOLUME, "mountPath": _KEYS_FOLDER, "readOnly": True})
        volumes.append(_keys_volume(access.encryption_secret_name))
    if access.secret_name is not None:
        container["envFrom"] = [{"secretRef": {"name": access.secret_name}}]
        mounts.append({"name": "secret", "mountPath": _SECRET, "readOnly": True})
        volumes.append({"name": "secret", "secret": {"secretName": access.secret_name}})
    container["env"] = [*container["env"], _ACCESS_WAIT]
    mounts.append({"name": "identity", "mountPath": names.IDENTITY_PATH, "readOnly": True})
    volumes.append({"name": "identity", "projected": {"sources": _identity(cluster)}})
    if url.startswith(_CLAIM_URL):
        claim = _claim_of(url)
        mounts.append({"name": "backups", "mountPath": _CLAIM})
        volumes.append({"name": "backups", "persistentVolumeClaim": {"claimName": claim}})
    container["volumeMounts"] = mounts
    pod: JsonObject = {
        "serviceAccountName": account(cluster, access),
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": {
            "runAsNonRoot": True,
            **user,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "containers": [container],
    }
    optional = {
        "volumes": volumes,
        "imagePullSecrets": [{"name": item.name} for item in cluster.spec.image_pull_secrets],
        "nodeSelector": own.node_selector or nodes.node_selector,
        "tolerations": own.tolerations or nodes.tolerations,
        "affinity": own.affinity,
        "topologySpreadConstraints": own.topology_spread_constraints,
        "priorityClassName": own.priority_class_name,
    }
    return pod | _non_empty(optional)


def _keys_volume(secret: str) -> JsonObject:
    # Naming the entry makes Kubernetes report a Secret that lacks it.
    items = [{"key": _KEYS_ENTRY, "path": _KEYS_ENTRY}]
    source = {"secretName": secret, "items": items, "defaultMode": 0o440}
    return {"name": _KEYS_VOLUME, "secret": source}


def encryption_secret(pod: JsonObject) -> str | None:
    """Return the Secret whose keys a pod encrypts with, or None if it writes plain text."""
    volumes = pod.get("spec", {}).get("volumes", ())
    found: JsonObject = next((item for item in volumes if item["name"] == _KEYS_VOLUME), {})
    name: str | None = found.get("secret", {}).get("secretName")
    return name


def destination(pod: JsonObject) -> str | None:
    """Return the folder that a backup pod or its template writes to, as `Cluster.backup_folder`."""
    spec = pod.get("spec", {})
    arguments = (each for item in spec.get("containers", ()) for each in item.get("args", ()))
    folder: str | None = next((e[len("--to=") :] for e in arguments if e.startswith("--to=")), None)
    volume: JsonObject = next((v for v in spec.get("volumes", ()) if v["name"] == "backups"), {})
    if folder is None or "persistentVolumeClaim" not in volume:
        return folder
    claim = volume["persistentVolumeClaim"]["claimName"]
    return f"{_CLAIM_URL}{claim}{folder.removeprefix(_CLAIM)}"


def _non_empty(values: JsonObject) -> JsonObject:
    return {name: copy(value) for name, value in values.items() if value}


def schedule(cluster: Cluster, backup: BackupSpec) -> str:
    """Return the cron schedule. The default is daily, at a minute derived from the UID."""
    if backup.schedule:
        return days_as_hours(backup.schedule)
    return f"{int(cluster.uid.replace('-', '')[:8] or '0', 16) % 60} 3 * * *"


def public_urls(storage: str, text: str) -> str:
    """Convert the paths in a pod's report back to URLs of the claim that ``storage`` names."""
    if not storage.startswith(_CLAIM_URL):
        return text
    return _CLAIM_PATH.sub(lambda _: _CLAIM_URL + _claim_of(storage), text)


def _claim_of(url: str) -> str:
    return url.removeprefix(_CLAIM_URL).partition("/")[0]


def _folder(cluster: Cluster, backup: BackupSpec) -> str:
    return f"{_in_pod(backup.to)}/{cluster.namespace}/{cluster.name}"


def _shares_storage(backup: BackupSpec, restore: RestoreSpec, source: str) -> bool:
    """Return whether the restore pod can also read the backup destination."""
    if backup.to.partition(":")[0] != source.partition(":")[0]:
        return False
    if backup.to.startswith(_CLAIM_URL):
        return _claim_of(backup.to) == _claim_of(source)
    credentials = {(each.secret_name, each.service_account_name) for each in (backup, restore)}
    return len(credentials) == 1


def _in_pod(url: str) -> str:
    """Convert a pvc:// URL to its path inside the pod. Other URLs are unchanged."""
    url = url.rstrip("/")
    if not url.startswith(_CLAIM_URL):
        return url
    _, slash, folder = url.removeprefix(_CLAIM_URL).partition("/")
    return f"{_CLAIM}{slash}{folder}"


def _scratch(cluster: Cluster, size: str) -> JsonObject:
    storage = cluster.spec.storage
    claim: JsonObject = {
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": size}},
    }
    if storage.storage_class_name is not None:
        claim["storageClassName"] = storage.storage_class_name
    template = _non_empty({"metadata": cluster.metadata({}), "spec": claim})
    return {"name": "scratch", "ephemeral": {"volumeClaimTemplate": template}}


def scratch_class(cron_job: JsonObject) -> str | None:
    """Return the storage class that the CronJob's scratch volumes ask for."""
    volumes = cron_job["spec"]["jobTemplate"]["spec"]["template"]["spec"].get("volumes", ())
    scratch: JsonObject = next((item for item in volumes if item["name"] == "scratch"), {})
    claim = scratch.get("ephemeral", {}).get("volumeClaimTemplate", {}).get("spec", {})
    name: str | None = claim.get("storageClassName")
    return name


def _endpoint(cluster: Cluster, url: str) -> JsonObject:
    """Return the CLI's endpoint variable, using HTTPS once all members accept TLS."""
    if cluster.uses_tls:
        url = url.replace("http:", "https:")
    return {"name": "RAFTKV_ENDPOINTS", "value": url}


def _identity(cluster: Cluster) -> list[JsonObject]:
    """Return the projected token and CA bundle, as described in docs/security.md."""
    audience = names.audience(cluster.name, cluster.namespace)
    token = {"serviceAccountToken": {"audience": audience, "path": "token"}}
    ca = {"configMap": {"name": names.ca_config_map(cluster.name)}}
    return [token, ca] if cluster.uses_tls else [token]


def _digest(value: object) -> str:
    return hashlib.sha256(msgspec.json.encode(value, order="sorted")).hexdigest()[:16]
