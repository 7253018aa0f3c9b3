"""What runs for backups, by the product's own image: a CronJob, a Deployment, and a Job to restore.

The CronJob makes backups, and the Deployment keeps every change between two of them. Kubernetes
runs them, so they go on while the operator is down, and `kubectl create job --from` makes a backup
now. Credentials of the store are in its pods alone, never in the nodes or the operator.
"""

from raftkv_operator.model import names
from raftkv_operator.model.api import (
    BackupSpec,
    BootstrapRecord,
    Cluster,
    RestoreSpec,
    StoreAccess,
)
from raftkv_operator.model.objects import JsonObject

# A Job that hangs, as on a volume that is never made, would hold up all that come after it.
_SECONDS_MAX = 4 * 3600
# Until then its log can be read, and its scratch volume is kept.
_KEPT_SECONDS = 3600
_USER = ("runAsUser", "runAsGroup", "fsGroup")
_RESTORE_KEPT_SECONDS = 120
_SCRATCH = "/scratch"
_REPORT = "/dev/termination-log"  # what a container leaves there is in the status of its pod
_CLAIM = "/backups"
#: The keys of the Secret as files, for what is given by path: a CA, a key file of Google.
_SECRET = "/etc/raftkv/backup"  # noqa: S105 - a path
_CLAIM_URL = "pvc://"


def build(cluster: Cluster, backup: BackupSpec, *, assigns_users: bool) -> JsonObject:
    """The CronJob of ``cluster``; ``assigns_users``: the platform chooses who the pods run as."""
    container = _saving_container(cluster, backup, "run", f"--keep={backup.keep}")
    pod = _saving_pod(cluster, backup, container, assigns_users=assigns_users)
    return {
        "apiVersion": "batch/v1",
        "kind": "CronJob",
        "metadata": {"name": names.backup_job(cluster.name)},
        "spec": {
            "schedule": schedule(cluster, backup),
            "timeZone": "Etc/UTC",
            "suspend": cluster.spec.replicas == 0,
            "concurrencyPolicy": "Forbid",
            "jobTemplate": {"spec": _job(names.backup_labels(cluster.name), pod, _KEPT_SECONDS)},
        },
    }


def build_archive(
    cluster: Cluster, backup: BackupSpec, *, replicas: int, assigns_users: bool
) -> JsonObject:
    """The Deployment that keeps every change. For a moment two may run, which does no harm."""
    container = _saving_container(cluster, backup, "follow")
    # It writes its report at least once a minute.
    seen = f'test -n "$(find {_REPORT} -size +0 -mmin -2)"'
    container["readinessProbe"] = {
        "exec": {"command": ["sh", "-c", seen]},
        "periodSeconds": 10,
        "timeoutSeconds": 5,
    }
    labels = names.archive_labels(cluster.name)
    pod = _saving_pod(cluster, backup, container, assigns_users=assigns_users)
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": names.archive(cluster.name)},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }


def _saving_container(
    cluster: Cluster, backup: BackupSpec, command: str, *options: str
) -> JsonObject:
    """What writes to the store of backups: `raftkv backup run` or `follow`."""
    return {
        "name": "backup",
        "command": ["raftkv", "backup", command],
        "args": [
            f"--to={_in_pod(backup.to)}/{cluster.namespace}/{cluster.name}",
            *options,
            f"--scratch={_SCRATCH}",
            f"--report={_REPORT}",
            "--timeout=60s",  # a cluster that is electing a leader is waited for
        ],
        "env": [
            _endpoint(cluster, names.service_url(cluster.name, cluster.namespace)),
            {"name": "TMPDIR", "value": _SCRATCH},
        ],
        "volumeMounts": [{"name": "scratch", "mountPath": _SCRATCH}],
    }


def _saving_pod(
    cluster: Cluster, backup: BackupSpec, container: JsonObject, *, assigns_users: bool
) -> JsonObject:
    """Its pod, with room to restore a backup for a try."""
    pod = _pod(cluster, backup, backup.to, container, assigns_users=assigns_users)
    pod["volumes"] = [_scratch(cluster), *pod.get("volumes", ())]
    return pod


def account(cluster: Cluster, access: StoreAccess) -> str:
    """The ServiceAccount of the pods that use the store, and by which nodes know them."""
    return access.service_account_name or names.service_account(cluster.name)


def build_restore(
    cluster: Cluster, restore: RestoreSpec, record: BootstrapRecord, *, assigns_users: bool
) -> JsonObject:
    """The Job that sends a backup to the first member of a new cluster."""
    founder = record.members[0].pod
    container: JsonObject = {
        "name": "restore",
        "command": ["raftkv", "restore", "run"],
        "args": [
            f"--from={_in_pod(restore.source)}",
            *([] if restore.before is None else [f"--before={restore.before}"]),
            f"--cluster-id={record.cluster_id}",
            f"--report={_REPORT}",
            "--timeout=60s",
        ],
        "env": [_endpoint(cluster, names.admin_url(cluster.name, cluster.namespace, founder))],
    }
    pod = _pod(cluster, restore, restore.source, container, assigns_users=assigns_users)
    labels = names.restore_labels(cluster.name)
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {
            "name": names.restore_job(cluster.name),
            "namespace": cluster.namespace,
            "labels": labels,
            "ownerReferences": [names.owner_reference(cluster.name, cluster.uid)],
        },
        # Soon gone, so that another one is made if it failed.
        "spec": _job(labels, pod, _RESTORE_KEPT_SECONDS),
    }


def _job(labels: dict[str, str], pod: JsonObject, kept_seconds: int) -> JsonObject:
    return {
        "backoffLimit": 2,
        "activeDeadlineSeconds": _SECONDS_MAX,
        "ttlSecondsAfterFinished": kept_seconds,
        "template": {
            "metadata": {"labels": labels},
            "spec": {"restartPolicy": "Never", **pod},
        },
    }


def _pod(
    cluster: Cluster,
    access: StoreAccess,
    url: str,
    container: JsonObject,
    *,
    assigns_users: bool,
) -> JsonObject:
    """A pod with one container that may use the store at ``url``."""
    user = {} if assigns_users else dict.fromkeys(_USER, names.USER_ID)
    template = cluster.spec.pod_template
    mounts: list[JsonObject] = list(container.get("volumeMounts", ()))
    volumes: list[JsonObject] = []
    container = {
        "image": cluster.spec.image,
        **container,
        # What an image that is too old, or a pod that was killed, says instead of a report.
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
    }
    if cluster.spec.image_pull_policy is not None:
        container["imagePullPolicy"] = cluster.spec.image_pull_policy.value
    if access.secret_name is not None:
        container["envFrom"] = [{"secretRef": {"name": access.secret_name}}]
        mounts.append({"name": "secret", "mountPath": _SECRET, "readOnly": True})
        volumes.append({"name": "secret", "secret": {"secretName": access.secret_name}})
    if cluster.speaks_tls:
        mounts.append({"name": "identity", "mountPath": names.IDENTITY_PATH, "readOnly": True})
        volumes.append({"name": "identity", "projected": {"sources": _identity(cluster)}})
    if url.startswith(_CLAIM_URL):
        claim = url.removeprefix(_CLAIM_URL).partition("/")[0]
        mounts.append({"name": "backups", "mountPath": _CLAIM})
        volumes.append({"name": "backups", "persistentVolumeClaim": {"claimName": claim}})
    if mounts:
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
    if volumes:
        pod["volumes"] = volumes
    if cluster.spec.image_pull_secrets:
        pod["imagePullSecrets"] = [{"name": item.name} for item in cluster.spec.image_pull_secrets]
    if template.node_selector:
        pod["nodeSelector"] = dict(template.node_selector)
    if template.tolerations:
        pod["tolerations"] = list(template.tolerations)
    return pod


def schedule(cluster: Cluster, backup: BackupSpec) -> str:
    """When backups are made; by default daily, in a minute that differs between clusters."""
    return backup.schedule or f"{int(cluster.uid.replace('-', '')[:8] or '0', 16) % 60} 3 * * *"


def public_url(backup: BackupSpec, url: str) -> str:
    """The URL of a backup as the spec spells it; a pod has a claim in a directory."""
    if not backup.to.startswith(_CLAIM_URL):
        return url
    claim = backup.to.removeprefix(_CLAIM_URL).partition("/")[0]
    return f"{_CLAIM_URL}{claim}{url.removeprefix(_CLAIM)}"


def _in_pod(url: str) -> str:
    """Where a pod finds what is at ``url``: it has a claim in a directory."""
    url = url.rstrip("/")
    if not url.startswith(_CLAIM_URL):
        return url
    _, slash, folder = url.removeprefix(_CLAIM_URL).partition("/")
    return f"{_CLAIM}{slash}{folder}"


def _scratch(cluster: Cluster) -> JsonObject:
    storage = cluster.spec.storage
    claim: JsonObject = {
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": storage.size}},
    }
    if storage.storage_class_name is not None:
        claim["storageClassName"] = storage.storage_class_name
    return {"name": "scratch", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}}


def _endpoint(cluster: Cluster, url: str) -> JsonObject:
    """Tells the command line where nodes are. They demand TLS where every member speaks it."""
    if cluster.speaks_tls:
        url = url.replace("http:", "https:")
    return {"name": "RAFTKV_ENDPOINTS", "value": url}


def _identity(cluster: Cluster) -> list[JsonObject]:
    """What every application mounts that speaks TLS with the cluster: see docs/security.md."""
    audience = names.audience(cluster.name, cluster.namespace)
    return [
        {"serviceAccountToken": {"audience": audience, "path": "token"}},
        {"configMap": {"name": names.authority_config_map(cluster.name)}},
    ]
