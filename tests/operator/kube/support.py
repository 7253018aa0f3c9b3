"""Helpers for the tests of the Kubernetes client."""

from typing import Any

from raftkv_operator.kube.lease import Gate


def is_open(gate: Gate) -> bool:
    """Read the property through a call, or the type checker treats it as constant."""
    return gate.is_open


def config_map(name: str = "a", **labels: str) -> dict[str, Any]:
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name, "namespace": "default", "labels": labels},
        "data": {"key": name},
    }
