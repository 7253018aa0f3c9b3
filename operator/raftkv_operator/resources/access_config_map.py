"""The ConfigMap with the nodes' trusted CAs and access grants. It contains no secrets.

It is mounted as a directory, so changes reach the nodes without a restart. Pods without a CA mount
a separate ConfigMap, because they could not load a file that enables TLS. It lets the operator and
its Jobs authenticate after users are enabled through etcd's API.
"""

import hashlib
import json

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject, annotations_of
from raftkv_operator.model.observed import Anonymous, TokenKeys
from raftkv_operator.model.spec import Grant, TlsMode
from raftkv_operator.model.status import TlsStatus
from raftkv_operator.resources import backup_job

FILE = "access.json"


def build(
    cluster: Cluster,
    tls: TlsStatus | None,
    tokens: TokenKeys | None,
    *,
    anonymous: Anonymous = Anonymous.LOCAL,
    is_restoring: bool = False,
    live: JsonObject | None = None,
    now: str = "",
    awaits_client_ca: bool = False,
) -> JsonObject:
    """Build the ConfigMap. Without ``tokens``, ServiceAccounts cannot authenticate.

    ``anonymous`` is the callers that need no credentials, unless the spec has grants.

    With ``awaits_client_ca``, some pods do not mount `tls.clientCAFrom` yet, so a `tls.clientCA`
    that it replaces stays in the file.
    """
    spec = cluster.spec
    is_required = cluster.uses_tls and cluster.tls_mode is TlsMode.REQUIRED
    cas = () if tls is None else tls.authorities
    access: JsonObject = {
        "tls": {
            "step": 0 if tls is None else tls.step,
            "clients": (TlsMode.REQUIRED if is_required else TlsMode.OPTIONAL).value,
        },
        "authorities": "".join(item.certificate for item in cas if item.retired_at is None),
        "grants": [] if anonymous is Anonymous.NONE else None,
    }
    if anonymous is Anonymous.ALL:
        access["allow_anonymous"] = True
    kept = _parse(live or {}).get("client_authorities") if awaits_client_ca else None
    if cluster.uses_tls and (bundle := client_ca(cluster) or kept):
        access["client_authorities"] = bundle
    if tokens is not None:
        access["tokens"] = {
            "issuer": tokens.issuer,
            "audience": names.audience(cluster.name, cluster.namespace),
            "jwks": tokens.jwks,
        }
        access["operator"] = tokens.operator
        if is_restoring and cluster.restore is not None:
            account = backup_job.account(cluster, cluster.restore)
            access["restorer"] = _subject(cluster.namespace, account)
        if spec.backup is not None:
            account = backup_job.account(cluster, spec.backup)
            access["backups"] = _subject(cluster.namespace, account)
    if cluster.uses_tls and spec.access is not None:
        access["grants"] = [_grant(cluster.namespace, item) for item in spec.access]
    metadata: JsonObject = {"name": name(cluster)}
    if live is not None:
        is_same = _client_rules(_parse(live)) == _client_rules(access)
        changed_at = annotations_of(live).get(names.ANNOTATION_CHANGED_AT) if is_same else now
        if changed_at:
            metadata["annotations"] = {names.ANNOTATION_CHANGED_AT: changed_at}
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": metadata,
        "data": {FILE: json.dumps(access, indent=1, sort_keys=True)},
    }


def name(cluster: Cluster) -> str:
    """Return the ConfigMap that the current pod template mounts."""
    if cluster.tls is None:
        return names.auth_config_map(cluster.name)
    return names.access_config_map(cluster.name)


def client_ca(cluster: Cluster) -> str | None:
    """Return the certificates in `tls.clientCA`, or None if it is unset or invalid.

    An invalid bundle must not reach the nodes, which would then refuse to start.
    """
    try:
        certificates = x509.load_pem_x509_certificates(cluster.spec.tls.client_ca.encode())
    except ValueError:
        return None
    return b"".join(item.public_bytes(Encoding.PEM) for item in certificates).decode()


def digest(config_map: JsonObject) -> str:
    """Hash the access file in the same way as the nodes do for their status."""
    return hashlib.sha256(_text(config_map).encode()).hexdigest()


def tokens_in(config_map: JsonObject | None) -> TokenKeys | None:
    """Read the signing keys from the live ConfigMap, as a fallback if fetching them fails."""
    access = _parse(config_map or {})
    try:
        return msgspec.convert({**access["tokens"], "operator": access["operator"]}, TokenKeys)
    except msgspec.ValidationError, KeyError, TypeError:
        return None


def anonymous_in(config_map: JsonObject | None) -> Anonymous:
    """Return which callers the live file lets nodes serve without credentials."""
    access = _parse(config_map or {})
    if access.get("grants") is not None:
        return Anonymous.NONE
    return Anonymous.ALL if access.get("allow_anonymous") else Anonymous.LOCAL


def _text(config_map: JsonObject) -> str:
    return str((config_map.get("data") or {}).get(FILE, ""))


def _parse(config_map: JsonObject) -> JsonObject:
    """Return the access file's contents, or nothing if it was edited into invalid JSON."""
    try:
        return msgspec.json.decode(_text(config_map), type=JsonObject)
    except msgspec.DecodeError:
        return {}


def _client_rules(access: JsonObject) -> tuple[object, ...]:
    tls = access.get("tls")
    clients = tls.get("clients") if isinstance(tls, dict) else None
    return clients, access.get("grants"), access.get("allow_anonymous")


def _grant(namespace: str, grant: Grant) -> JsonObject:
    """Convert a grant to the access file's format."""
    principal = {"sha256": grant.token_sha256.lower()}
    if grant.service_account:
        owner, _, account = grant.service_account.rpartition("/")
        principal = {"subject": _subject(owner or namespace, account)}
    elif grant.common_name:
        principal = {"subject": f"cn:{grant.common_name}"}
    prefix = {"prefix": grant.prefix} if grant.prefix else {}
    return {**principal, "role": grant.role.value, **prefix}


def _subject(namespace: str, account: str) -> str:
    return f"system:serviceaccount:{namespace}:{account}"
