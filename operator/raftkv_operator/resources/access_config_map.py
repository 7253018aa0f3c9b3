"""The ConfigMap with the nodes' trusted CAs and access grants. It contains no secrets.

It is mounted as a directory, so changes reach the nodes in about a minute without a restart.
"""

import json

import msgspec

from raftkv_operator.model import names
from raftkv_operator.model.api import Cluster, Grant, GrantRole, TlsMode, TlsStatus
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.model.observed import TokenKeys
from raftkv_operator.resources import backup_job

FILE = "access.json"


def build(
    cluster: Cluster, tls: TlsStatus, tokens: TokenKeys | None, *, is_restoring: bool = False
) -> JsonObject:
    """Build the ConfigMap. Without ``tokens``, ServiceAccounts cannot authenticate."""
    is_required = cluster.uses_tls and cluster.tls_mode is TlsMode.REQUIRED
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
    if cluster.uses_tls and cluster.spec.access is not None:
        access["grants"] = [_grant(cluster.namespace, item) for item in cluster.spec.access]
        if cluster.spec.backup is not None:  # backups read all keys
            account = backup_job.account(cluster, cluster.spec.backup)
            access["grants"].append(
                _grant(cluster.namespace, Grant(service_account=account, role=GrantRole.ADMIN))
            )
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": names.access_config_map(cluster.name)},
        "data": {FILE: json.dumps(access, indent=1, sort_keys=True)},
    }


def tokens_in(config_map: JsonObject | None) -> TokenKeys | None:
    """Read the signing keys from the live ConfigMap, as a fallback if fetching them fails."""
    text = ((config_map or {}).get("data") or {}).get(FILE, "")
    try:
        access = json.loads(text)
        found = {**access["tokens"], "operator": access["operator"]}
        return msgspec.convert(found, TokenKeys)
    except (ValueError, KeyError, TypeError):  # includes msgspec.ValidationError
        return None


def _grant(namespace: str, grant: Grant) -> JsonObject:
    """Convert a grant to the access file's format."""
    principal = {"sha256": grant.token_sha256.lower()}
    if grant.service_account:
        owner, _, account = grant.service_account.rpartition("/")
        principal = {"subject": _subject(owner or namespace, account)}
    prefix = {"prefix": grant.prefix} if grant.prefix else {}
    return {**principal, "role": grant.role.value, **prefix}


def _subject(namespace: str, account: str) -> str:
    return f"system:serviceaccount:{namespace}:{account}"
