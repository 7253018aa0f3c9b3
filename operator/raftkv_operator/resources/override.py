"""Validate and merge `spec.override`, the user's patches to the generated objects.

A patch may set only the fields listed here. The operator creates these objects with its own
permissions, so the lists omit whatever reaches beyond the namespace (host access, `externalIPs`, a
PodMonitor's selectors), as well as what consensus depends on (identity, addresses, the data
volume).
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject

# Yields the errors in a value, given the value and its path.
_Check = Callable[[Any, str], Iterator[str]]

# Lists that are merged item by item, and the field that identifies an item. A patch replaces any
# other list.
_MERGE_KEYS = {
    "containers": "name",
    "env": "name",
    "podMetricsEndpoints": "port",
    "ports": "name",
    "volumeMounts": "mountPath",
    "volumes": "name",
}
_OWN_VOLUMES = (names.CLAIM_TEMPLATE, "authority", "access", "certificate")
_OWN_PATHS = ("/data", "/dev", "/etc/raftkv")


def errors(cluster: Cluster) -> dict[str, str]:
    """Return why each invalid patch is refused, by the kind of the object that it changes."""
    override = cluster.spec.override
    if override is None:
        return {}
    patches = {
        "StatefulSet": _POD_TEMPLATE(override.pod_template, "spec.override.podTemplate"),
        "Service": _SERVICE(override.service, "spec.override.service"),
        "PodMonitor": _POD_MONITOR(override.pod_monitor, "spec.override.podMonitor"),
    }
    return {kind: text for kind, found in patches.items() if (text := "; ".join(found))}


def patched(cluster: Cluster, kind: str, item: JsonObject) -> JsonObject:
    """Apply the patch for ``kind``. An invalid one is skipped; the planner then holds the item."""
    override = cluster.spec.override
    if override is None or kind in errors(cluster):
        return item
    patches = {
        "StatefulSet": override.pod_template,
        "Service": override.service,
        "PodMonitor": override.pod_monitor,
    }
    return _merge(item, patches[kind])


def _merge(base: JsonObject, patch: JsonObject) -> JsonObject:
    merged = dict(base)
    for name, value in patch.items():
        present = base.get(name)
        if value is None:
            merged.pop(name, None)
        elif isinstance(value, dict):
            merged[name] = _merge(present if isinstance(present, dict) else {}, value)
        elif name in _MERGE_KEYS and isinstance(value, list) and isinstance(present, list):
            key = _MERGE_KEYS[name]
            patches, own = {item[key]: item for item in value}, {item[key] for item in present}
            merged[name] = [
                *(_merge(item, patches.get(item[key], {})) for item in present),
                *(item for item in value if item[key] not in own),
            ]
        else:
            merged[name] = value
    return merged


# ---- checks ---------------------------------------------------------------------------------


def _anything(_value: object, _path: str) -> Iterator[str]:
    yield from ()


def _must(is_valid: Callable[[Any], object], requirement: str) -> _Check:
    def check(value: object, path: str) -> Iterator[str]:
        if not is_valid(value):
            yield f"{path} {requirement}"

    return check


def _fields(free: str = "", /, *, key: str | None = None, **checked: _Check) -> _Check:
    """Allow an object with the ``free`` and the ``checked`` fields. ``key`` is required."""
    allowed: Mapping[str, _Check] = dict.fromkeys(free.split(), _anything) | checked

    def check(value: object, path: str) -> Iterator[str]:
        if not isinstance(value, dict):
            yield f"{path} must be an object"
        elif key is not None and not isinstance(value.get(key), str):
            yield f"{path} needs a {key}"
        else:
            for name, content in value.items():
                if name in allowed:
                    yield from allowed[name](content, f"{path}.{name}")
                else:
                    yield f"{path}.{name} cannot be set (allowed: {', '.join(sorted(allowed))})"

    return check


def _each(item_check: _Check) -> _Check:
    def check(value: object, path: str) -> Iterator[str]:
        if not isinstance(value, list):
            yield f"{path} must be a list"
            return
        for index, item in enumerate(value):
            yield from item_check(item, f"{path}[{index}]")

    return check


def _user_keys(value: object, path: str) -> Iterator[str]:
    """Check labels or annotations. Selectors and the operator depend on its own."""
    if not isinstance(value, dict):
        yield f"{path} must be an object"
        return
    reserved = (*names.labels(""), names.ANNOTATION_RESTARTED_AT)
    for name in value:
        if name in reserved or name.startswith(f"{names.GROUP}/"):
            yield f"{path}: {name} is set by the operator"


def _is_free_path(path: object) -> bool:
    """Return whether a mount at ``path`` neither hides nor enters one of the node's own."""
    parts = [part for part in str(path).split("/") if part not in ("", ".")]
    owned = (own.strip("/").split("/") for own in _OWN_PATHS)
    return ".." not in parts and all(parts[: len(own)] != own[: len(parts)] for own in owned)


def _sidecar_mount(value: object, path: str) -> Iterator[str]:
    yield from _fields(f"name mountPath {_MOUNT_OPTIONS}", key="name")(value, path)
    if isinstance(value, dict) and value.get("name") == "authority":
        yield f"{path} cannot mount the key of the cluster's CA"
    elif isinstance(value, dict) and value.get("name") == "data" and not value.get("readOnly"):
        yield f"{path} needs readOnly: true, because only the node may write its data"


def _container(value: object, path: str) -> Iterator[str]:
    is_node = isinstance(value, dict) and value.get("name") == names.CONTAINER
    yield from (_NODE if is_node else _SIDECAR)(value, path)


def _keeps_target(rule: object) -> bool:
    """Return whether a relabeling leaves alone the labels that say what Prometheus scrapes."""
    if not isinstance(rule, dict):
        return False
    target = str(rule.get("targetLabel", ""))
    is_mapping = str(rule.get("action")).lower() == "labelmap"
    return not is_mapping and not target.startswith("__") and "$" not in target


_METADATA = _fields(labels=_user_keys, annotations=_user_keys)
_MOUNT_OPTIONS = "readOnly recursiveReadOnly subPath subPathExpr"
_NOT_OWN_VOLUME = _must(lambda name: name not in _OWN_VOLUMES, "is one of the operator's volumes")
_FALSE = _must(lambda value: value is False, "must be false")
_PROFILE = _fields(
    "localhostProfile", type=_must(lambda value: value != "Unconfined", "cannot be Unconfined")
)
_SECURITY: dict[str, Any] = {
    "runAsUser": _must(lambda value: value != 0, "cannot be root"),
    "runAsNonRoot": _must(lambda value: value is True, "must be true"),
    "seLinuxOptions": _fields("level"),
    "seccompProfile": _PROFILE,
    "appArmorProfile": _PROFILE,
}
_CONTAINER_SECURITY = _fields(
    "runAsGroup readOnlyRootFilesystem",
    privileged=_FALSE,
    allowPrivilegeEscalation=_FALSE,
    capabilities=_fields("drop"),
    **_SECURITY,
)
_PROBE_TIMES = _fields("failureThreshold initialDelaySeconds periodSeconds timeoutSeconds")
_NODE = _fields(
    "name",
    env=_each(
        _fields(
            "value valueFrom",
            key="name",
            name=_must(
                lambda name: not name.startswith("RAFTKV_") and name != "TMPDIR",
                "is a setting of the node: use the fields of the spec",
            ),
        )
    ),
    volumeMounts=_each(
        _fields(
            _MOUNT_OPTIONS,
            key="mountPath",
            name=_NOT_OWN_VOLUME,
            mountPath=_must(_is_free_path, f"cannot overlap {', '.join(_OWN_PATHS)}"),
        )
    ),
    securityContext=_CONTAINER_SECURITY,
    startupProbe=_PROBE_TIMES,
    livenessProbe=_PROBE_TIMES,
)
_SIDECAR = _fields(
    "name image imagePullPolicy command args workingDir env envFrom resources restartPolicy "
    "lifecycle startupProbe livenessProbe readinessProbe terminationMessagePolicy",
    key="name",
    ports=_each(
        _fields(
            "protocol",
            name=_must(
                lambda name: name not in ("client", "peer", "metrics", "admin"), "is the node's"
            ),
            containerPort=_must(
                lambda port: port not in range(names.CLIENT_PORT, names.ADMIN_PORT + 1),
                "is the node's",
            ),
        )
    ),
    volumeMounts=_each(_sidecar_mount),
    securityContext=_CONTAINER_SECURITY,
)
_POD_TEMPLATE = _fields(
    metadata=_METADATA,
    spec=_fields(
        "dnsConfig hostAliases hostUsers runtimeClassName schedulerName",
        containers=_each(_container),
        initContainers=_each(_SIDECAR),
        volumes=_each(
            _fields(
                "configMap csi downwardAPI emptyDir ephemeral image persistentVolumeClaim "
                "projected secret",
                key="name",
                name=_NOT_OWN_VOLUME,
            )
        ),
        securityContext=_fields(
            "runAsGroup fsGroup fsGroupChangePolicy supplementalGroups", **_SECURITY
        ),
    ),
)
_SERVICE = _fields(
    metadata=_METADATA,
    spec=_fields(
        "allocateLoadBalancerNodePorts externalTrafficPolicy ipFamilies ipFamilyPolicy "
        "loadBalancerClass loadBalancerIP loadBalancerSourceRanges sessionAffinity "
        "sessionAffinityConfig trafficDistribution",
        ports=_each(
            _fields(
                "nodePort appProtocol",
                key="name",
                name=_must(lambda name: name == "client", "must be client"),
            )
        ),
    ),
)
_POD_MONITOR = _fields(
    metadata=_METADATA,
    spec=_fields(
        "jobLabel podTargetLabels labelLimit sampleLimit targetLimit",
        podMetricsEndpoints=_each(
            _fields(
                "interval scrapeTimeout metricRelabelings",
                key="port",
                port=_must(lambda name: name == "metrics", "must be metrics"),
                relabelings=_each(_must(_keeps_target, "cannot change the scrape target")),
            )
        ),
    ),
)
