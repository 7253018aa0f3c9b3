"""The pods of backup and restore Jobs, as the operator observes them."""

from typing import Any

from raftkv_operator.model.objects import JsonObject


def backup_pod(name: str, at: str, *, code: int = 0, **ended: Any) -> JsonObject:
    """Return a finished backup pod with a termination message."""
    terminated = {"exitCode": code, "finishedAt": at, **ended}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": name,
            "namespace": "default",
            "labels": {
                "app.kubernetes.io/name": "raftkv",
                "app.kubernetes.io/instance": "demo",
                "app.kubernetes.io/component": "backup",
                "app.kubernetes.io/managed-by": "raftkv-operator",
            },
            "ownerReferences": [{"kind": "Job", "uid": f"job-{name}", "controller": True}],
        },
        "status": {
            "conditions": [{"type": "Ready", "status": "False"}],
            "containerStatuses": [{"state": {"terminated": terminated}}],
        },
    }
