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
# Deletes a field, as null does. `kubectl apply` and merge patches drop nulls before they get here.
DELETE = "$delete"
# The fields of the pod's spec that say where and as whom it runs, and how it resolves names.
_INHERITED = (
    "dnsConfig",
    "dnsPolicy",
    "hostAliases",
    "hostUsers",
    "runtimeClassName",
    "schedulerName",
    "securityContext",
)
_OWN_VOLUMES = (names.CLAIM_TEMPLATE, "authority", "access", "certificate")
_OWN_PATHS = ("/data", "/dev", "/etc/raftkv")


def errors(cluster: Cluster) -> dict[str, str]:
    """Return why each invalid patch is refused, by the kind of the object that it changes."""
    if cluster.spec.override is None:
        return {}
    patches, path = _patches(cluster), "spec.override.podTemplate"
    pod = patches["StatefulSet"]
    found = {
        "StatefulSet": list(_POD_TEMPLATE(pod, path)) or _data_writers(cluster.name, pod, path),
        "Service": _SERVICE(patches["Service"], "spec.override.service"),
        "PodMonitor": _POD_MONITOR(patches["PodMonitor"], "spec.override.podMonitor"),
    }
    return {kind: text for kind, texts in found.items() if (text := "; ".join(texts))}


def patched(cluster: Cluster, kind: str, item: JsonObject) -> JsonObject:
    """Apply the patch for ``kind``. An invalid one is skipped; the planner then holds the item."""
    return _merge(item, _valid_patch(cluster, kind))


def pod_patch(cluster: Cluster) -> JsonObject:
    return _valid_patch(cluster, "StatefulSet")


def sidecar_ports(cluster: Cluster) -> set[tuple[int, str]]:
    """Return the ports that the patch's containers declare, with their protocols."""
    return {
        (port["containerPort"], port.get("protocol") or "TCP")
        for container in _containers(pod_patch(cluster))
        for port in container.get("ports", ())
        if "containerPort" in port
    }


def inherited(cluster: Cluster, template: JsonObject) -> JsonObject:
    """Give the pod template of a backup or a restore what the members need in order to run."""
    patch = pod_patch(cluster)
    spec = {name: value for name, value in patch.get("spec", {}).items() if name in _INHERITED}
    for container in _containers(patch):
        if container["name"] == names.CONTAINER and "securityContext" in container:
            own = template["spec"]["containers"][0]["name"]
            spec["containers"] = [{"name": own, "securityContext": container["securityContext"]}]
    return _merge(template, {"spec": spec})


def _valid_patch(cluster: Cluster, kind: str) -> JsonObject:
    if cluster.spec.override is None or kind in errors(cluster):
        return {}
    return _patches(cluster)[kind]


def _patches(cluster: Cluster) -> dict[str, JsonObject]:
    override = cluster.spec.override
    assert override is not None
    return {
        "StatefulSet": _with_nulls(override.pod_template),
        "Service": _with_nulls(override.service),
        "PodMonitor": _with_nulls(override.pod_monitor),
    }


def _with_nulls(patch: JsonObject) -> JsonObject:
    def convert(value: object) -> object:
        if isinstance(value, list):
            return [convert(item) for item in value]
        return _with_nulls(value) if isinstance(value, dict) else value

    return {name: None if value == DELETE else convert(value) for name, value in patch.items()}


def _containers(patch: JsonObject) -> list[JsonObject]:
    spec = patch.get("spec", {})
    return [*spec.get("containers", ()), *spec.get("initContainers", ())]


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
                *(_merge({}, item) for item in value if item[key] not in own),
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


def _data_writers(cluster: str, patch: JsonObject, path: str) -> Iterator[str]:
    """Check a well-formed patch for writable mounts of a member's claim, under any volume name."""
    mounts = [mount for item in _containers(patch) for mount in item.get("volumeMounts", ())]
    for index, volume in enumerate(patch.get("spec", {}).get("volumes", ())):
        source = volume.get("persistentVolumeClaim")
        if not isinstance(source, dict) or source.get("readOnly"):
            continue
        is_data = names.claimant(cluster, str(source.get("claimName"))) is not None
        if is_data and any(
            m.get("name") == volume["name"] and not m.get("readOnly") for m in mounts
        ):
            yield (
                f"{path}.spec.volumes[{index}] is a member's claim and needs readOnly: true, "
                "because only the node may write its data"
            )


def _variable_source(value: object, path: str) -> Iterator[str]:
    """Check the node's `envFrom`. The operator cannot see the names, so it needs a prefix."""
    yield from _fields("configMapRef secretRef prefix")(value, path)
    prefix = str(value.get("prefix") or "") if isinstance(value, dict) else "any"
    if prefix.startswith("RAFTKV_") or "RAFTKV_".startswith(prefix):
        yield f"{path} needs a prefix that rules out the node's RAFTKV_ variables"


def _service_port(value: object, path: str) -> Iterator[str]:
    yield from _fields(
        "name nodePort appProtocol",
        key="name",
        port=_must(lambda port: isinstance(port, int), "must be a number"),
        protocol=_must(lambda name: name == "TCP", "must be TCP"),
        targetPort=_must(lambda port: port in ("client", names.CLIENT_PORT), "must be client"),
    )(value, path)
    if isinstance(value, dict) and value.get("name") != "client" and "port" not in value:
        yield f"{path} needs a port, or the name client"


def _scrape_endpoint(value: object, path: str) -> Iterator[str]:
    is_node = isinstance(value, dict) and value.get("port") == "metrics"
    yield from _fields(
        f"interval scrapeTimeout metricRelabelings {'' if is_node else 'path'}",
        key="port",
        port=_must(
            lambda name: name not in ("client", "peer", "admin"), "must be metrics or a sidecar's"
        ),
        relabelings=_each(_must(_keeps_target, "cannot change the scrape target")),
    )(value, path)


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
    envFrom=_each(_variable_source),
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
            protocol=_must(lambda name: name in ("TCP", "UDP", "SCTP", None), "is unknown"),
            name=_must(
                lambda name: name not in ("client", "peer", "metrics", "admin"), "is the node's"
            ),
            containerPort=_must(
                lambda port: (
                    isinstance(port, int) and not names.CLIENT_PORT <= port <= names.ADMIN_PORT
                ),
                "must be a number, and none of the node's ports",
            ),
        )
    ),
    volumeMounts=_each(_sidecar_mount),
    securityContext=_CONTAINER_SECURITY,
)
_POD_TEMPLATE = _fields(
    metadata=_METADATA,
    spec=_fields(
        "dnsConfig dnsPolicy hostAliases hostUsers runtimeClassName schedulerName",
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
        "sessionAffinityConfig trafficDistribution internalTrafficPolicy",
        ports=_each(_service_port),
    ),
)
_POD_MONITOR = _fields(
    metadata=_METADATA,
    spec=_fields(
        "jobLabel podTargetLabels labelLimit sampleLimit targetLimit",
        podMetricsEndpoints=_each(_scrape_endpoint),
    ),
)
