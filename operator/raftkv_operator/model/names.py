"""Names, labels, annotations and ports: every string that two objects must agree on.

Called by everyone who builds or reads objects. A name is composed nowhere else.
"""

from raftkv_operator.model.objects import JsonObject, Kind

GROUP = "raftkv.io"
VERSION = "v1alpha1"
CLUSTER_KIND = Kind(f"{GROUP}/{VERSION}", "RaftKVCluster", "raftkvclusters")

FIELD_MANAGER = "raftkv-operator"

LABEL_NAME = "app.kubernetes.io/name"
LABEL_INSTANCE = "app.kubernetes.io/instance"
LABEL_COMPONENT = "app.kubernetes.io/component"
LABEL_MANAGED_BY = "app.kubernetes.io/managed-by"
LABEL_SERVICE = "kubernetes.io/service-name"  # of an EndpointSlice
MANAGED_BY_SELECTOR = f"{LABEL_MANAGED_BY}={FIELD_MANAGER}"

# On the pod template: what a running pod was started with.
ANNOTATION_TEMPLATE_HASH = f"{GROUP}/template-hash"
# On the pod template, by `kubectl rollout restart`, and on the pods made from it.
ANNOTATION_RESTARTED_AT = "kubectl.kubernetes.io/restartedAt"
# On the template of claims and on the claims: the size and class in the spec then.
ANNOTATION_STORAGE = f"{GROUP}/storage"
# For Argo CD, on the claims: it takes whatever has the instance label of an application for a part
# of it, and deletes what is not in its repository.
ARGO_ANNOTATIONS = {
    "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
    "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
}
# On every owned object: what was last applied, so that a field that left it is noticed.
ANNOTATION_APPLIED_HASH = f"{GROUP}/applied-hash"

CLIENT_PORT = 7400
PEER_PORT = 7401
METRICS_PORT = 7402
ADMIN_PORT = 7403

BACKUP_COMPONENT = "backup"
RESTORE_COMPONENT = "restore"
ARCHIVE_COMPONENT = "archive"

# Where nodes find what the operator gives them for TLS.
AUTHORITY_PATH = "/etc/raftkv/authority"
ACCESS_PATH = "/etc/raftkv/access"
CERTIFICATE_PATH = "/etc/raftkv/tls"
# Where the command line looks for a token and for whom to trust.
IDENTITY_PATH = "/var/run/raftkv"

CONTAINER = "raftkv"
CLAIM_TEMPLATE = "data"
USER_ID = 65532


def labels(cluster: str) -> dict[str, str]:
    """The labels of every object and pod of ``cluster``."""
    return {**selector(cluster), LABEL_MANAGED_BY: FIELD_MANAGER}


def backup_labels(cluster: str) -> dict[str, str]:
    """The labels of the pods that make backups: no Service, policy or budget selects them."""
    return {**labels(cluster), LABEL_COMPONENT: BACKUP_COMPONENT}


def restore_labels(cluster: str) -> dict[str, str]:
    """The labels of the pod that restores a backup."""
    return {**labels(cluster), LABEL_COMPONENT: RESTORE_COMPONENT}


def archive_labels(cluster: str) -> dict[str, str]:
    """The labels of the pod that keeps every change, and what selects it."""
    return {**labels(cluster), LABEL_COMPONENT: ARCHIVE_COMPONENT}


def selector(cluster: str) -> dict[str, str]:
    """What selects the pods of ``cluster``. A StatefulSet's selector can never change."""
    return {
        LABEL_NAME: "raftkv",
        LABEL_INSTANCE: cluster,
        LABEL_COMPONENT: "node",
    }


def selector_text(cluster: str) -> str:
    """The same in the form of ``status.selector`` and of ``kubectl get -l``."""
    return ",".join(f"{key}={value}" for key, value in sorted(selector(cluster).items()))


def stateful_set(cluster: str) -> str:
    """The StatefulSet, and with it the stem of the pods' names."""
    return cluster


def client_service(cluster: str) -> str:
    """The Service that clients use."""
    return cluster


def peer_service(cluster: str) -> str:
    """The headless Service that gives each pod its DNS name."""
    return f"{cluster}-peers"


def config_map(cluster: str) -> str:
    """The ConfigMap with the nodes' settings."""
    return f"{cluster}-config"


def authority_secret(cluster: str, fingerprint: str) -> str:
    """The Secret with an authority. Named after its content: it is made once and never changed."""
    return f"{cluster}-ca-{fingerprint[:8]}"


def authority_config_map(cluster: str) -> str:
    """The ConfigMap with the certificates that clients trust."""
    return f"{cluster}-ca"


def access_config_map(cluster: str) -> str:
    """The ConfigMap that tells the nodes whom they trust, and who may do what."""
    return f"{cluster}-access"


def service_account(cluster: str) -> str:
    """The pods' ServiceAccount. Not the bare name: every namespace has a `default`."""
    return f"{cluster}-node"


def pod_disruption_budget(cluster: str) -> str:
    """The PodDisruptionBudget."""
    return cluster


def network_policy(cluster: str) -> str:
    """The NetworkPolicy."""
    return cluster


def pod_monitor(cluster: str) -> str:
    """The PodMonitor."""
    return cluster


def backup_job(cluster: str) -> str:
    """The CronJob that makes backups."""
    return f"{cluster}-backup"


def archive(cluster: str) -> str:
    """The Deployment that keeps every change between two backups."""
    return f"{cluster}-archive"


def restore_job(cluster: str) -> str:
    """The Job that sends a backup to the first member."""
    return f"{cluster}-restore"


def pod(cluster: str, ordinal: int) -> str:
    """The pod with this ordinal."""
    return f"{stateful_set(cluster)}-{ordinal}"


def claim(pod_name: str) -> str:
    """The volume claim of a pod."""
    return f"{CLAIM_TEMPLATE}-{pod_name}"


def claimant(cluster: str, claim_name: str) -> str | None:
    """The pod whose claim this is; None when it is none of this cluster's."""
    prefix, _, pod_name = claim_name.partition("-")
    is_ours = prefix == CLAIM_TEMPLATE and ordinal_of(cluster, pod_name) is not None
    return pod_name if is_ours else None


def ordinal_of(cluster: str, pod_name: str) -> int | None:
    """The ordinal in a pod's name; None when the name is not one of this cluster's pods."""
    stem, _, number = pod_name.rpartition("-")
    if stem != stateful_set(cluster) or not number.isdecimal() or str(int(number)) != number:
        return None
    return int(number)


def peer_url(cluster: str, namespace: str, pod_name: str) -> str:
    """Where the other members reach a pod: a DNS name, never an IP."""
    return f"{pod_name}.{peer_service(cluster)}.{namespace}.svc:{PEER_PORT}"


def client_url(cluster: str, namespace: str, pod_name: str) -> str:
    """Where clients inside Kubernetes reach one pod."""
    return f"http://{pod_name}.{peer_service(cluster)}.{namespace}.svc:{CLIENT_PORT}"


def admin_url(cluster: str, namespace: str, pod_name: str) -> str:
    """Where one node takes what only the operator may ask of it."""
    return f"http://{pod_name}.{peer_service(cluster)}.{namespace}.svc:{ADMIN_PORT}"


def service_url(cluster: str, namespace: str) -> str:
    """Where clients inside Kubernetes reach the cluster."""
    return f"http://{client_service(cluster)}.{namespace}.svc:{CLIENT_PORT}"


def service_hosts(cluster: str, namespace: str, cluster_domain: str) -> tuple[str, ...]:
    """The client Service in all forms in which clients inside Kubernetes may write it."""
    service = client_service(cluster)
    full = f"{service}.{namespace}.svc"
    return service, f"{service}.{namespace}", full, f"{full}.{cluster_domain}"


def peer_domains(cluster: str, namespace: str, cluster_domain: str) -> tuple[str, ...]:
    """What the pods' own names end with."""
    domain = f"{peer_service(cluster)}.{namespace}.svc"
    return domain, f"{domain}.{cluster_domain}"


def audience(cluster: str, namespace: str) -> str:
    """For whom a token for this cluster is: it is worth nothing at another one."""
    return f"{GROUP}/{namespace}/{cluster}"


def owner_reference(cluster: str, uid: str) -> JsonObject:
    """What makes Kubernetes delete an object together with its cluster."""
    return {
        "apiVersion": CLUSTER_KIND.api_version,
        "kind": CLUSTER_KIND.name,
        "name": cluster,
        "uid": uid,
        "controller": True,
        "blockOwnerDeletion": True,
    }
