"""The ConfigMap that tells running nodes whom they trust and who may do what. No secret is in it.

Mounted as a folder, so that a change of it reaches the nodes within a minute and restarts nothing.
"""

import json

import msgspec

from raftkv_operator.model import names
from raftkv_operator.model.api import Cluster, Grant, Role, TlsMode, TlsStatus
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.model.observed import TokenKeys
from raftkv_operator.resources import backup_job

FILE = "access.json"


def build(
    cluster: Cluster, tls: TlsStatus, tokens: TokenKeys | None, *, is_restoring: bool = False
) -> JsonObject:
    """The ConfigMap of ``cluster``; without ``tokens`` no ServiceAccount can show who it is."""
    is_required = cluster.speaks_tls and cluster.tls_mode is TlsMode.REQUIRED
    access: JsonObject = {
        "tls": {
            "step": tls.step,
            "clients": (TlsMode.REQUIRED if is_required else TlsMode.OPTIONAL).value,
        },
        "authorities": "".join(
            item.certificate for item in tls.authorities if item.retired_at is None
        ),
        "grants": None,
    }
    if tokens is not None:
        access["tokens"] = {
            "issuer": tokens.issuer,
            "audience": names.audience(cluster.name, cluster.namespace),
            "jwks": tokens.jwks,
        }
        access["operator"] = tokens.operator
        if is_restoring and cluster.spec.restore is not None:
            account = backup_job.account(cluster, cluster.spec.restore)
            access["restorer"] = _subject(cluster.namespace, account)
    if cluster.speaks_tls and cluster.spec.access is not None:
        access["grants"] = [_grant(cluster.namespace, item) for item in cluster.spec.access]
        if cluster.spec.backup is not None:  # which reads everything
            account = backup_job.account(cluster, cluster.spec.backup)
            access["grants"].append(
                _grant(cluster.namespace, Grant(service_account=account, role=Role.ADMIN))
            )
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": names.access_config_map(cluster.name)},
        "data": {FILE: json.dumps(access, indent=1, sort_keys=True)},
    }


def tokens_in(config_map: JsonObject | None) -> TokenKeys | None:
    """The keys in a live ConfigMap, for when the API server does not tell them now."""
    text = ((config_map or {}).get("data") or {}).get(FILE, "")
    try:
        access = json.loads(text)
        found = {**access["tokens"], "operator": access["operator"]}
        return msgspec.convert(found, TokenKeys)
    except (ValueError, KeyError, TypeError):  # msgspec's own is a ValueError
        return None


def _grant(namespace: str, grant: Grant) -> JsonObject:
    """One line of the spec as nodes read it."""
    who = {"sha256": grant.token_sha256.lower()}
    if grant.service_account:
        owner, _, account = grant.service_account.rpartition("/")
        who = {"subject": _subject(owner or namespace, account)}
    prefix = {"prefix": grant.prefix} if grant.prefix else {}
    return {**who, "role": grant.role.value, **prefix}


def _subject(namespace: str, account: str) -> str:
    """As the token of a ServiceAccount names it."""
    return f"system:serviceaccount:{namespace}:{account}"
