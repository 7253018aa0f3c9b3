"""Collect diagnostics after a failure, without raising."""

from collections.abc import Iterable

from tests.e2e.kubectl import CommandError, Kubectl

_LOG_LINES = 40


def collect(kubectl: Kubectl, cluster_namespaces: Iterable[str], operator_namespace: str) -> str:
    """Collect the clusters, their pods and events, and the tail of each log."""
    parts: list[str] = []
    for namespace in cluster_namespaces:
        parts += [
            _show(kubectl, "describe", "rkv", "-n", namespace),
            _show(kubectl, "get", "pods,pvc,statefulsets,services", "-n", namespace, "-o", "wide"),
            _show(kubectl, "get", "events", "-n", namespace, "--sort-by=.lastTimestamp"),
            *_logs(kubectl, namespace),
        ]
    parts += [
        _show(kubectl, "describe", "pods", "-n", operator_namespace),
        *_logs(kubectl, operator_namespace),
    ]
    return "\n".join(parts)


def _logs(kubectl: Kubectl, namespace: str) -> list[str]:
    try:
        names = kubectl("get", "pods", "-n", namespace, "-o", "name").split()
    except CommandError as error:
        return [str(error)]
    tail = f"--tail={_LOG_LINES}"
    shown = [_show(kubectl, "logs", "-n", namespace, name, tail) for name in names]
    shown += [_show(kubectl, "logs", "-n", namespace, name, tail, "--previous") for name in names]
    return shown


def _show(kubectl: Kubectl, *args: str) -> str:
    title = f"--- kubectl {' '.join(args)}"
    try:
        lines = kubectl(*args, seconds=20).splitlines()
    except CommandError as error:
        if "previous terminated container" in error.stderr:
            return ""
        return f"{title}\n{error.stderr.strip()}"
    # Keep the end of long output, which is the most recent part.
    return "\n".join([title, *lines[-3 * _LOG_LINES :]])
