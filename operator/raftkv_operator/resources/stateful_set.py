"""The StatefulSet, its pod template and the template's hash.

It uses OnDelete and Parallel because the operator controls all restarts. Invariants:

- ``replicas`` is always set, because the API server defaults it to 1.
- Claim templates are copied from the live object, because changing them fails the apply.
- The retention policy is Retain, because Delete would remove the claims on hibernation.
"""

import copy
import hashlib
import json
from contextlib import suppress
from typing import Any

import msgspec

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.model.spec import REQUESTS_DEFAULT, PodTemplateSpec, ResourcesSpec, TlsMode
from raftkv_operator.resources import access_config_map, node_settings, override

TERMINATION_GRACE_SECONDS = 60  # covers the 8 s drain and requests in flight
_ACCESS_FILE = f"{names.ACCESS_PATH}/{access_config_map.FILE}"
# A node looks for this file next to its access file.
_CLIENT_CA_FILE = "access.client-ca.crt"


def build(
    cluster: Cluster,
    *,
    replicas: int,
    live: JsonObject | None = None,
    assigns_users: bool = False,
    cluster_domain: str = "cluster.local",
) -> JsonObject:
    """Build the StatefulSet, keeping the claim templates of ``live``."""
    claim_templates = [_claim_template(cluster)]
    if live is not None:
        claim_templates = [_without_status(item) for item in live["spec"]["volumeClaimTemplates"]]
    return {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {"name": names.stateful_set(cluster.name)},
        "spec": {
            "replicas": replicas,
            "serviceName": names.peer_service(cluster.name),
            "podManagementPolicy": "Parallel",
            "updateStrategy": {"type": "OnDelete"},
            "persistentVolumeClaimRetentionPolicy": {
                "whenScaled": "Retain",
                "whenDeleted": "Retain",
            },
            "revisionHistoryLimit": 2,
            "selector": {"matchLabels": names.selector(cluster.name)},
            "template": pod_template(
                cluster,
                has_user=not assigns_users or _was_formed_with_user(cluster, live),
                cluster_domain=cluster_domain,
            ),
            "volumeClaimTemplates": claim_templates,
        },
    }


def template_hash(cluster: Cluster) -> str:
    """Hash the settings that require a pod restart.

    The hash covers the spec's non-default values and not the built template, so that upgrading the
    operator restarts no pods.
    """
    spec = cluster.spec
    restart_relevant: dict[str, Any] = {
        "image": spec.image,
        "resources": chosen_resources(spec.resources),
        "config": _non_defaults(spec.raft),
        "podTemplate": _non_defaults(spec.pod_template),
        "restartAt": spec.restart_at,
        # Omitted when empty, to keep the hashes of existing clusters unchanged.
        **({"limits": choices} if (choices := node_settings.choices(cluster)) else {}),
        **(
            {}
            if cluster.tls is None
            else {"tls": [cluster.tls.secret, certificate_secret(cluster)]}
        ),
    }
    if inherited := _non_defaults(spec.inherited_metadata):
        restart_relevant["inheritedMetadata"] = inherited
    if _has_certificate_for_services(cluster):
        restart_relevant["secretForServices"] = True
    if spec.override is not None and spec.override.pod_template:
        restart_relevant["override"] = spec.override.pod_template
    if cluster.tls is not None and spec.tls.client_ca_from is not None:
        restart_relevant["clientCAFrom"] = _non_defaults(spec.tls.client_ca_from)
    return _digest(restart_relevant)


def chosen_resources(resources: ResourcesSpec) -> dict[str, Any]:
    """Return what differs from the defaults, which older CRDs have stored in their resources."""
    chosen = msgspec.to_builtins(resources)
    defaults = {"requests": REQUESTS_DEFAULT, "limits": {}}
    return {name: values for name, values in chosen.items() if values != defaults[name]}


def pull_hash(cluster: Cluster) -> str | None:
    """Hash the image pull settings, which restart no running pod. Return None for the defaults."""
    policy, secrets = cluster.spec.image_pull_policy, cluster.spec.image_pull_secrets
    return _digest([policy, [item.name for item in secrets]]) if policy or secrets else None


def inherited_record(cluster: Cluster) -> str:
    """Return the value of `names.ANNOTATION_INHERITED`: the keys, and a hash of the values."""
    inherited = cluster.claim_metadata
    return json.dumps(
        {
            "labels": sorted(inherited.labels),
            "annotations": sorted(inherited.annotations),
            "hash": _digest(msgspec.to_builtins(inherited)),
        }
    )


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]


def live_template_hash(live: JsonObject) -> str | None:
    annotations = live["spec"]["template"].get("metadata", {}).get("annotations") or {}
    value = annotations.get(names.ANNOTATION_TEMPLATE_HASH)
    return None if value is None else str(value)


def _was_formed_with_user(cluster: Cluster, live: JsonObject | None) -> bool:
    """Return whether existing pods run with our fixed user ID, which then owns the volumes."""
    if live is None or cluster.status.bootstrap is None:
        return False
    return "runAsUser" in live["spec"]["template"]["spec"].get("securityContext", {})


def pod_template(
    cluster: Cluster, *, has_user: bool = True, cluster_domain: str = "cluster.local"
) -> JsonObject:
    """Build the pod template, which meets the `restricted` Pod Security Standard.

    It has no emptyDir, which would block `kubectl drain` and the cluster autoscaler. If
    ``has_user`` is false, the platform assigns the user and group IDs.
    """
    user = cluster.spec.pod_template
    annotations = {
        **user.annotations,
        # For Prometheus servers that discover targets by annotation.
        "prometheus.io/scrape": "true",
        "prometheus.io/port": str(names.METRICS_PORT),
        names.ANNOTATION_TEMPLATE_HASH: template_hash(cluster),
    }
    if (pull := pull_hash(cluster)) is not None:
        annotations[names.ANNOTATION_PULL_HASH] = pull
    spec: JsonObject = {
        "serviceAccountName": names.service_account(cluster.name),
        "automountServiceAccountToken": False,
        # A cluster named raftkv would otherwise inject RAFTKV_PORT.
        "enableServiceLinks": False,
        "terminationGracePeriodSeconds": TERMINATION_GRACE_SECONDS,
        "securityContext": {
            "runAsNonRoot": True,
            **(
                dict.fromkeys(("runAsUser", "runAsGroup", "fsGroup"), names.USER_ID)
                if has_user
                else {}
            ),
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "containers": [_container(cluster, cluster_domain)],
        **_placement(cluster, user),
    }
    if cluster.tls is not None:
        spec["volumes"] = [*_tls_volumes(cluster), _access_volume(cluster)]
    elif cluster.is_plain:
        spec["volumes"] = [_access_volume(cluster)]
    if cluster.spec.image_pull_secrets:
        spec["imagePullSecrets"] = [{"name": item.name} for item in cluster.spec.image_pull_secrets]
    metadata = cluster.metadata({**user.labels, **names.labels(cluster.name)}, annotations)
    return override.patched(cluster, "StatefulSet", {"metadata": metadata, "spec": spec})


def certificate_secret(cluster: Cluster) -> str:
    """Return the user's certificate Secret, once all members accept TLS.

    It is part of the template hash, so mounting it at another step would restart pods. While TLS is
    being disabled, the Secret stays mounted until the last step.
    """
    is_known = cluster.uses_tls or cluster.tls_mode is TlsMode.DISABLED
    return cluster.spec.tls.secret_name if is_known else ""


def _has_certificate_for_services(cluster: Cluster) -> bool:
    return bool(
        cluster.tls and cluster.spec.tls.secret_for_services and certificate_secret(cluster)
    )


def _tls_volumes(cluster: Cluster) -> list[JsonObject]:
    """Return the TLS volumes. They are mounted whole, since subPath mounts never update."""
    assert cluster.tls is not None
    secrets = {"authority": cluster.tls.secret, "certificate": certificate_secret(cluster)}
    return [
        # Readable only by the pod's fsGroup.
        {"name": name, "secret": {"secretName": secret, "defaultMode": 0o440}}
        for name, secret in secrets.items()
        if secret
    ]


def _access_volume(cluster: Cluster) -> JsonObject:
    access = {"configMap": {"name": access_config_map.name(cluster)}}
    source = cluster.spec.tls.client_ca_from
    if source is None or cluster.tls is None:
        return {"name": "access", **access}
    # Only this key is mounted: the Secret of a CA usually holds its private key too.
    items = [{"key": source.key or "ca.crt", "path": _CLIENT_CA_FILE}]
    kind = "secret" if source.secret_name else "configMap"
    client_ca = {kind: {"name": source.secret_name or source.config_map_name, "items": items}}
    return {"name": "access", "projected": {"sources": [access, client_ca]}}


def _tls_settings(cluster: Cluster, cluster_domain: str) -> tuple[dict[str, str], dict[str, str]]:
    """Return the TLS environment variables and mounts."""
    if cluster.tls is None:
        return {}, {}
    # A node serves its own certificate for these names, and the user's for all others.
    domains = names.peer_domains(cluster.name, cluster.namespace, cluster_domain)
    if cluster.issuing_ca is not None and cluster.issuing_ca.short_names:
        domains += names.short_peer_domains(cluster.name, cluster.namespace)
    hosts = [f"$(RAFTKV_ID).{domain}" for domain in domains]
    if not _has_certificate_for_services(cluster):
        hosts = [*names.service_hosts(cluster.name, cluster.namespace, cluster_domain), *hosts]
    settings = {
        "RAFTKV_AUTHORITY": names.CA_PATH,
        "RAFTKV_ACCESS_FILE": _ACCESS_FILE,
        "RAFTKV_TLS_NAMES": ",".join(hosts),
        # For running `raftkv` inside the pod. For localhost, the node serves its own certificate.
        "RAFTKV_ENDPOINTS": f"https://localhost:{names.CLIENT_PORT}",
        "RAFTKV_IDENTITY": names.CA_PATH,
    }
    folders = {"authority": names.CA_PATH, "access": names.ACCESS_PATH}
    if certificate_secret(cluster):
        settings["RAFTKV_TLS_CERT"] = f"{names.CERTIFICATE_PATH}/tls.crt"
        settings["RAFTKV_TLS_KEY"] = f"{names.CERTIFICATE_PATH}/tls.key"
        folders["certificate"] = names.CERTIFICATE_PATH
    return settings, folders


def _container(cluster: Cluster, cluster_domain: str) -> JsonObject:
    tls_settings, folders = _tls_settings(cluster, cluster_domain)
    if cluster.is_plain:
        tls_settings = {"RAFTKV_ACCESS_FILE": _ACCESS_FILE, "RAFTKV_ALLOW_PLAIN_PEERS": "true"}
        folders = {"access": names.ACCESS_PATH}
    container: JsonObject = {
        "name": names.CONTAINER,
        "image": cluster.spec.image,
        "command": ["raftkv", "node"],
        "env": _environment(cluster, tls_settings),
        "ports": [
            {"name": "client", "containerPort": names.CLIENT_PORT, "protocol": "TCP"},
            {"name": "peer", "containerPort": names.PEER_PORT, "protocol": "TCP"},
            {"name": "metrics", "containerPort": names.METRICS_PORT, "protocol": "TCP"},
            {"name": "admin", "containerPort": names.ADMIN_PORT, "protocol": "TCP"},
        ],
        # Liveness does not depend on the cluster. Replaying a large log may take minutes.
        "startupProbe": _probe("/livez", period_seconds=1, failure_threshold=600),
        "livenessProbe": _probe("/livez", period_seconds=10, failure_threshold=3),
        "readinessProbe": _probe("/readyz", period_seconds=1, failure_threshold=3),
        # A node that crashes writes no termination message.
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
        "volumeMounts": [
            {"name": names.CLAIM_TEMPLATE, "mountPath": "/data"},
            *(
                {"name": name, "mountPath": path, "readOnly": True}
                for name, path in folders.items()
            ),
        ],
    }
    if cluster.spec.image_pull_policy is not None:  # otherwise Kubernetes decides by tag
        container["imagePullPolicy"] = cluster.spec.image_pull_policy.value
    container["resources"] = cluster.spec.resources.for_container()
    return container


def _environment(cluster: Cluster, tls_settings: dict[str, str]) -> list[JsonObject]:
    """Return the flags of `raftkv node` as environment variables."""
    # Kubernetes expands $(RAFTKV_ID) to the pod name.
    advertised_peer = names.peer_url(cluster.name, cluster.namespace, "$(RAFTKV_ID)")
    advertised_client = names.client_url(cluster.name, cluster.namespace, "$(RAFTKV_ID)")
    fixed = {
        "RAFTKV_ADDR": f"0.0.0.0:{names.CLIENT_PORT}",
        "RAFTKV_PEER_ADDR": f"0.0.0.0:{names.PEER_PORT}",
        "RAFTKV_METRICS_ADDR": f"0.0.0.0:{names.METRICS_PORT}",
        "RAFTKV_ADMIN_ADDR": f"0.0.0.0:{names.ADMIN_PORT}",
        "RAFTKV_DATA": "/data",
        # /dev/shm belongs to the pod, so a marker file there survives a container restart.
        "TMPDIR": "/dev/shm",  # noqa: S108
        "RAFTKV_ADVERTISE_PEER": advertised_peer,
        "RAFTKV_ADVERTISE_CLIENT": advertised_client,
        **tls_settings,
        **node_settings.settings(cluster),
        **node_settings.choices(cluster),
    }
    return [
        {
            "name": "RAFTKV_ID",
            "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.name"}},
        },
        *({"name": name, "value": value} for name, value in fixed.items()),
    ]


def _probe(path: str, *, period_seconds: int, failure_threshold: int) -> JsonObject:
    return {
        "httpGet": {"path": path, "port": "metrics", "scheme": "HTTP"},
        "periodSeconds": period_seconds,
        "timeoutSeconds": 2,
        "failureThreshold": failure_threshold,
    }


def _placement(cluster: Cluster, user: PodTemplateSpec) -> JsonObject:
    """Return the scheduling fields. By default, pods prefer separate machines and zones."""
    selector = {"matchLabels": names.selector(cluster.name)}
    affinity = _sparing_jobs(user.affinity)
    term = {"labelSelector": selector, "topologyKey": "kubernetes.io/hostname"}
    with suppress(TypeError):  # as in `_sparing_jobs`
        affinity["podAntiAffinity"] = {
            "preferredDuringSchedulingIgnoredDuringExecution": [
                {"weight": 100, "podAffinityTerm": term}
            ],
            **(affinity.get("podAntiAffinity") or {}),
        }
    placement: JsonObject = {
        "affinity": affinity,
        "topologySpreadConstraints": user.topology_spread_constraints
        or [
            {
                "maxSkew": 1,
                "topologyKey": "topology.kubernetes.io/zone",
                "whenUnsatisfiable": "ScheduleAnyway",
                "labelSelector": selector,
            }
        ],
    }
    if cluster.extra_member is not None:
        placement = _ignoring(cluster.extra_member, placement)
    if user.node_selector:
        placement["nodeSelector"] = dict(user.node_selector)
    if user.tolerations:
        placement["tolerations"] = list(user.tolerations)
    if user.priority_class_name:
        placement["priorityClassName"] = user.priority_class_name
    return placement


def _ignoring(pod: str, placement: JsonObject) -> JsonObject:
    """Spread the members as if ``pod`` did not exist, so that they are spread once it is gone."""
    placement = copy.deepcopy(placement)
    exemption = {"key": names.LABEL_POD_NAME, "operator": "NotIn", "values": [pod]}
    with suppress(KeyError, TypeError, AttributeError):  # as in `_sparing_jobs`
        avoided = placement["affinity"].get("podAntiAffinity", {})
        preferred = avoided.get("preferredDuringSchedulingIgnoredDuringExecution", ())
        terms = [item["podAffinityTerm"] for item in preferred]
        for term in (*terms, *placement["topologySpreadConstraints"]):
            if (selector := term.get("labelSelector")) is not None:
                expressions = [*selector.get("matchExpressions", ()), exemption]
                term["labelSelector"] = {**selector, "matchExpressions": expressions}
    return placement


def _sparing_jobs(affinity: JsonObject) -> JsonObject:
    """Exempt backup, archive and restore pods from the members' required anti-affinity.

    They share most of the members' labels, so they would be kept off every member's machine.
    """
    affinity = copy.deepcopy(affinity)
    jobs = [names.BACKUP_COMPONENT, names.ARCHIVE_COMPONENT, names.RESTORE_COMPONENT]
    exemption = {"key": names.LABEL_COMPONENT, "operator": "NotIn", "values": jobs}
    # The API server rejects an affinity of the wrong shape, with a better message.
    with suppress(KeyError, TypeError, AttributeError):
        for term in affinity["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]:
            selector = term.get("labelSelector")
            if selector is not None and names.LABEL_COMPONENT not in json.dumps(selector):
                selector["matchExpressions"] = [*selector.get("matchExpressions", ()), exemption]
    return affinity


def _claim_template(cluster: Cluster) -> JsonObject:
    """Build the claim template. Claims have no owner, so data outlives the cluster by default."""
    storage, user = cluster.spec.storage, cluster.claim_metadata
    spec: JsonObject = {
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": cluster.volume_size}},
    }
    created_for = cluster.volume_size
    if storage.storage_class_name is not None:
        spec["storageClassName"] = storage.storage_class_name
        created_for = f"{cluster.volume_size} {storage.storage_class_name}"
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {
            "name": names.CLAIM_TEMPLATE,
            "labels": {**user.labels, **names.labels(cluster.name)},
            "annotations": {
                **user.annotations,
                **names.ARGO_ANNOTATIONS,
                names.ANNOTATION_STORAGE: created_for,
                names.ANNOTATION_INHERITED: inherited_record(cluster),
            },
        },
        "spec": spec,
    }


def _without_status(item: JsonObject) -> JsonObject:
    return {name: value for name, value in item.items() if name != "status"}


def _non_defaults(value: msgspec.Struct) -> dict[str, Any]:
    """Return the fields of ``value`` that differ from their defaults."""
    defaults = msgspec.to_builtins(type(value)())
    current = msgspec.to_builtins(value)
    return {name: item for name, item in current.items() if item != defaults[name]}
