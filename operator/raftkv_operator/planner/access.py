"""Track whether the nodes enforce the current access file.

The file carries `spec.access`, `allowAnonymous` and `tls.mode`. A kubelet updates it only when it
syncs the pod, which can take over a minute, so the cluster is not Ready until every node has it.
"""

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject, annotations_of, seconds_of
from raftkv_operator.model.observed import Anonymous, NodeStatus, Observed, PodView
from raftkv_operator.model.reasons import Reason
from raftkv_operator.planner.actions import RefreshPod
from raftkv_operator.planner.step import Fault
from raftkv_operator.resources import access_config_map

# Assumed for a node that does not respond: the kubelet's sync period plus its cache.
_PROPAGATION_SECONDS = 120.0


def not_enforced(cluster: Cluster, observed: Observed) -> str | None:
    """Describe the pods that still use an earlier access file, if there are any."""
    pods = _stale_pods(cluster, observed)
    if not pods:
        return None
    text = f"waiting for {', '.join(pod.name for pod in pods)} to load the current access rules"
    error = next(filter(None, (_rejection(pod.node) for pod in pods if pod.node)), None)
    return text if error is None else f"{text}: {error}"


def _rejection(node: NodeStatus) -> str | None:
    """Return why the node cannot use its access file."""
    return next((item.message for item in node.problems if item.code == "AccessFileRejected"), None)


def refreshes(cluster: Cluster, observed: Observed) -> list[RefreshPod]:
    """Annotate each stale pod once, which makes its kubelet update the file immediately."""
    live = _config_map(cluster, observed)
    digest = "" if live is None else access_config_map.digest(live)
    return [
        RefreshPod(name=pod.name, uid=pod.uid, access_hash=digest)
        for pod in _stale_pods(cluster, observed)
        if pod.access_hash != digest
    ]


def access_problems(cluster: Cluster, observed: Observed) -> list[Fault]:
    problems = []
    if observed.tokens_refused and any(item.service_account for item in cluster.spec.access or ()):
        text = f"ServiceAccounts in spec.access cannot authenticate: {observed.tokens_refused}"
        problems.append(Fault(Reason.TOKENS_UNAVAILABLE, text))
    elif observed.tokens_refused and not (
        cluster.spec.is_open or any(pod.node for pod in observed.pods)
    ):
        text = (
            f"members refuse the operator without its token: {observed.tokens_refused}. If you "
            "cannot correct that, set spec.allowAnonymous and networkPolicy.clientFrom instead of "
            "spec.access"
        )
        problems.append(Fault(Reason.TOKENS_UNAVAILABLE, text))
    if cluster.spec.tls.client_ca and access_config_map.client_ca(cluster) is None:
        text = "spec.tls.clientCA is not a valid PEM certificate; client certificates are ignored"
        problems.append(Fault(Reason.INVALID_SPEC, text))
    rejecting = [pod for pod in observed.pods if pod.rejection is not None]
    if rejecting:
        text = (
            f"{', '.join(pod.name for pod in rejecting)} rejected the operator's credentials: "
            f"{observed.tokens_refused or rejecting[0].rejection}. If this persists and etcd users "
            "are enabled, run `etcdctl auth disable` until the operator has access again"
        )
        problems.append(Fault(Reason.NODE_REFUSED, text))
    return problems


def _config_map(cluster: Cluster, observed: Observed) -> JsonObject | None:
    return observed.get("ConfigMap", access_config_map.name(cluster))


def _stale_pods(cluster: Cluster, observed: Observed) -> list[PodView]:
    live = _config_map(cluster, observed)
    if live is None:
        return []
    digest = access_config_map.digest(live)
    changed_at = annotations_of(live).get(names.ANNOTATION_CHANGED_AT)
    age = float("inf") if changed_at is None else observed.now_seconds - seconds_of(changed_at)

    def is_stale(pod: PodView) -> bool:
        if pod.node is None:  # the node may serve clients even if the operator cannot reach it
            return pod.is_ready and age < _PROPAGATION_SECONDS
        if (pod.node.tls is None) != (cluster.tls is None):
            return False  # the pod gets the file when it restarts
        if pod.node.tls is None:  # it reports no hash, but this is all that the file changes
            states = {pod.node.anonymous, access_config_map.anonymous_in(live)}
            return states == {Anonymous.LOCAL, Anonymous.ALL}
        return pod.node.tls.access_sha256 != digest

    return [pod for pod in observed.pods if not pod.is_deleting and is_stale(pod)]
