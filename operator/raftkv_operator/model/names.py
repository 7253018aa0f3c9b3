"""Names, labels, annotations and ports shared between objects. Names are built only here."""

from raftkv_operator.model.objects import JsonObject, ResourceKind

GROUP = "raftkv.io"
# The version that Kubernetes stores, and that the operator watches and names in owner references.
# Kubernetes refuses a CRD that lacks a stored version, so another one would prevent rollbacks.
VERSION = "v1alpha1"
# The version that kubectl chooses. `kubectl events --for` finds only the Events that name it.
PREFERRED_VERSION = "v1"
SERVED_VERSIONS = (VERSION, PREFERRED_VERSION)
CLUSTER_KIND = ResourceKind(f"{GROUP}/{VERSION}", "RaftKVCluster", "raftkvclusters")

FIELD_MANAGER = "raftkv-operator"

LABEL_NAME = "app.kubernetes.io/name"
LABEL_INSTANCE = "app.kubernetes.io/instance"
LABEL_COMPONENT = "app.kubernetes.io/component"
LABEL_MANAGED_BY = "app.kubernetes.io/managed-by"
LABEL_POD_NAME = "statefulset.kubernetes.io/pod-name"  # set by the StatefulSet's controller
LABEL_SERVICE = "kubernetes.io/service-name"  # set on EndpointSlices
MANAGED_BY_SELECTOR = f"{LABEL_MANAGED_BY}={FIELD_MANAGER}"

# On the pod template: identifies the configuration that a pod was started with.
ANNOTATION_TEMPLATE_HASH = f"{GROUP}/template-hash"
# On the pod template: identifies its image pull settings, unless they are the defaults.
ANNOTATION_PULL_HASH = f"{GROUP}/pull-hash"
# Set on the pod template by `kubectl rollout restart`.
ANNOTATION_RESTARTED_AT = "kubectl.kubernetes.io/restartedAt"
# On claims and their template: the size and class that the spec had at creation.
ANNOTATION_STORAGE = f"{GROUP}/storage"
# On claims and their template: the spec's labels and annotations, so that they can be removed.
ANNOTATION_INHERITED = f"{GROUP}/inherited"
# On claims: the last size that the operator requested. It lowers no other request.
ANNOTATION_REQUESTED = f"{GROUP}/requested"
# On claims: the CA, which a cluster that is recreated on these claims keeps using.
ANNOTATION_CA = f"{GROUP}/ca"
# On objects without an owner: these stop Argo CD from pruning them. It prunes objects that have an
# application's instance label but are not in its repository.
ARGO_ANNOTATIONS = {
    "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
    "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
}
# On the access ConfigMap: when the rules for clients last changed.
ANNOTATION_CHANGED_AT = f"{GROUP}/changed-at"
# On node pods: the hash of the access file that the kubelet was last prompted to mount.
ANNOTATION_ACCESS_HASH = f"{GROUP}/access-hash"
# On every owned object: a hash of what was applied, which reveals removed fields.
ANNOTATION_APPLIED_HASH = f"{GROUP}/applied-hash"
# On a RaftKVCluster: its own UID confirms that it may start empty if it finds no backup. A saved
# manifest cannot do that, because the next object has another UID.
ANNOTATION_START_EMPTY = f"{GROUP}/start-empty"

# On an application's ConfigMap: "true" asks for the CA of the cluster that the annotation names.
LABEL_INJECT_CA = f"{GROUP}/inject-ca"
ANNOTATION_CA_FROM = f"{GROUP}/ca-from"

CLIENT_PORT = 7400
PEER_PORT = 7401
METRICS_PORT = 7402
ADMIN_PORT = 7403

BACKUP_COMPONENT = "backup"
RESTORE_COMPONENT = "restore"
ARCHIVE_COMPONENT = "archive"

# Mount points of the TLS files in node pods.
CA_PATH = "/etc/raftkv/authority"
ACCESS_PATH = "/etc/raftkv/access"
CERTIFICATE_PATH = "/etc/raftkv/tls"
# The CLI's default location for a token and a CA bundle.
IDENTITY_PATH = "/var/run/raftkv"

CONTAINER = "raftkv"
CLAIM_TEMPLATE = "data"
USER_ID = 65532


def labels(cluster: str) -> dict[str, str]:
    """Return the labels of every object and node pod of ``cluster``."""
    return {**selector(cluster), LABEL_MANAGED_BY: FIELD_MANAGER}


def backup_labels(cluster: str) -> dict[str, str]:
    """Return the labels of backup pods, which the nodes' selector does not match."""
    return {**labels(cluster), LABEL_COMPONENT: BACKUP_COMPONENT}


def restore_labels(cluster: str) -> dict[str, str]:
    return {**labels(cluster), LABEL_COMPONENT: RESTORE_COMPONENT}


def archive_labels(cluster: str) -> dict[str, str]:
    return {**labels(cluster), LABEL_COMPONENT: ARCHIVE_COMPONENT}


def selector(cluster: str) -> dict[str, str]:
    """Return the selector of the node pods. It must not change: StatefulSets forbid that."""
    return {
        LABEL_NAME: "raftkv",
        LABEL_INSTANCE: cluster,
        LABEL_COMPONENT: "node",
    }


def selector_text(cluster: str) -> str:
    """Format `selector` for ``status.selector`` and ``kubectl get -l``."""
    return ",".join(f"{key}={value}" for key, value in sorted(selector(cluster).items()))


def stateful_set(cluster: str) -> str:
    return cluster


def client_service(cluster: str) -> str:
    return cluster


def peer_service(cluster: str) -> str:
    return f"{cluster}-peers"


def ca_secret(cluster: str, fingerprint: str) -> str:
    """Name a CA's Secret after its fingerprint, because the Secret is immutable."""
    return f"{cluster}-ca-{fingerprint[:8]}"


def ca_config_map(cluster: str) -> str:
    return f"{cluster}-ca"


def access_config_map(cluster: str) -> str:
    return f"{cluster}-access"


def auth_config_map(cluster: str) -> str:
    """Return the ConfigMap with the access file of pods that have no CA."""
    return f"{cluster}-auth"


def service_account(cluster: str) -> str:
    """Return the pods' ServiceAccount. The suffix avoids a collision with `default`."""
    return f"{cluster}-node"


def pod_disruption_budget(cluster: str) -> str:
    return cluster


def network_policy(cluster: str) -> str:
    return cluster


def isolation_policy(cluster: str) -> str:
    """A cluster's name has no dot, so this cannot be the policy of another one."""
    return f"{cluster}.isolation"


def pod_monitor(cluster: str) -> str:
    return cluster


def backup_job(cluster: str) -> str:
    return f"{cluster}-backup"


def archive(cluster: str) -> str:
    return f"{cluster}-archive"


def restore_job(cluster: str) -> str:
    return f"{cluster}-restore"


def pod(cluster: str, ordinal: int) -> str:
    return f"{stateful_set(cluster)}-{ordinal}"


def claim(pod_name: str) -> str:
    return f"{CLAIM_TEMPLATE}-{pod_name}"


def claimant(cluster: str, claim_name: str) -> str | None:
    """Return the pod that a claim belongs to, or None if it is not one of the cluster's."""
    prefix, _, pod_name = claim_name.partition("-")
    is_ours = prefix == CLAIM_TEMPLATE and ordinal_of(cluster, pod_name) is not None
    return pod_name if is_ours else None


def ordinal_of(cluster: str, pod_name: str) -> int | None:
    """Return the ordinal in a pod's name, or None if it is not one of the cluster's pods."""
    stem, _, number = pod_name.rpartition("-")
    if stem != stateful_set(cluster) or not number.isdecimal() or str(int(number)) != number:
        return None
    return int(number)


def peer_url(cluster: str, namespace: str, pod_name: str) -> str:
    """Return a pod's peer address. It is a DNS name because pod IPs change."""
    return f"{pod_name}.{peer_service(cluster)}.{namespace}.svc:{PEER_PORT}"


def client_url(cluster: str, namespace: str, pod_name: str) -> str:
    return f"http://{pod_name}.{peer_service(cluster)}.{namespace}.svc:{CLIENT_PORT}"


def admin_url(cluster: str, namespace: str, pod_name: str) -> str:
    return f"http://{pod_name}.{peer_service(cluster)}.{namespace}.svc:{ADMIN_PORT}"


def service_url(cluster: str, namespace: str) -> str:
    return f"http://{client_service(cluster)}.{namespace}.svc:{CLIENT_PORT}"


def service_hosts(cluster: str, namespace: str, cluster_domain: str) -> tuple[str, ...]:
    """Return all in-cluster DNS names of the client Service."""
    service = client_service(cluster)
    full = f"{service}.{namespace}.svc"
    return service, f"{service}.{namespace}", full, f"{full}.{cluster_domain}"


def peer_domains(cluster: str, namespace: str, cluster_domain: str) -> tuple[str, ...]:
    """Return the suffixes of the pods' DNS names."""
    domain = f"{peer_service(cluster)}.{namespace}.svc"
    return domain, f"{domain}.{cluster_domain}"


def short_peer_domains(cluster: str, namespace: str) -> tuple[str, ...]:
    """Return the suffixes that resolve through a pod's DNS search path."""
    return peer_service(cluster), f"{peer_service(cluster)}.{namespace}"


def audience(cluster: str, namespace: str) -> str:
    """Return the token audience, which makes a token valid for this cluster only."""
    return f"{GROUP}/{namespace}/{cluster}"


def owner_reference(cluster: str, uid: str) -> JsonObject:
    return {
        "apiVersion": CLUSTER_KIND.api_version,
        "kind": CLUSTER_KIND.name,
        "name": cluster,
        "uid": uid,
        "controller": True,
        "blockOwnerDeletion": True,
    }
