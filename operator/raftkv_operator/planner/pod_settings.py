"""The fields of the spec that the pod template depends on, as `status.template` records them."""

import hashlib
from contextlib import suppress

import msgspec
from msgspec import structs

from raftkv_operator.model.cluster import Cluster, to_json
from raftkv_operator.model.spec import Override, Spec
from raftkv_operator.resources.stateful_set import certificate_secret, chosen_resources


def working_cluster(cluster: Cluster) -> Cluster:
    """Return the cluster with the recorded pod settings, or as it is if there are none."""
    if cluster.status.template is not None:
        with suppress(msgspec.DecodeError):  # written by a later version
            recorded = msgspec.json.decode(cluster.status.template.working, type=Spec)
            return structs.replace(cluster, spec=_with_pod_settings(cluster.spec, recorded))
    return cluster


def encode(cluster: Cluster) -> str:
    """Encode the pod settings as a spec, such as ``{"audit":"Writes","image":"raftkv:2"}``."""
    spec = _with_pod_settings(Spec(image=""), cluster.spec)
    if not certificate_secret(cluster):  # while TLS is being enabled, no pod has tried it yet
        spec = structs.replace(spec, tls=structs.replace(spec.tls, secret_name=""))
    chosen = _differences(to_json(spec), to_json(Spec(image="")))
    if not chosen_resources(spec.resources):
        chosen.pop("resources", None)
    return msgspec.json.encode(chosen, order="sorted").decode()


def _differences(values: dict[str, object], defaults: dict[str, object]) -> dict[str, object]:
    found = {name: value for name, value in values.items() if value != defaults[name]}
    for name in found.keys() & {"storage", "tls"}:  # their empty strings would not be valid
        inner, default = found[name], defaults[name]
        assert isinstance(inner, dict)
        assert isinstance(default, dict)
        found[name] = _differences(inner, default)
    return found


def digest(cluster: Cluster) -> str:
    return hashlib.sha256(encode(cluster).encode()).hexdigest()[:16]


def _with_pod_settings(spec: Spec, source: Spec) -> Spec:
    """Return ``spec`` with every field of ``source`` that the pod template depends on."""
    patch = {} if source.override is None else source.override.pod_template
    patches = structs.replace(spec.override or Override(), pod_template=patch)
    return structs.replace(
        spec,
        image=source.image,
        image_pull_policy=source.image_pull_policy,
        image_pull_secrets=source.image_pull_secrets,
        resources=source.resources,
        raft=source.raft,
        settings=source.settings,
        audit=source.audit,
        restart_at=source.restart_at,
        inherited_metadata=source.inherited_metadata,
        pod_template=source.pod_template,
        override=None if patches == Override() else patches,
        storage=structs.replace(
            spec.storage,
            quota=source.storage.quota,
            history_retention=source.storage.history_retention,
        ),
        tls=structs.replace(
            spec.tls,
            secret_name=source.tls.secret_name,
            secret_for_services=source.tls.secret_for_services,
            client_ca_from=source.tls.client_ca_from,
        ),
    )
