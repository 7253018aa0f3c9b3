"""A mutating admission webhook for the pods and StatefulSets of selected namespaces."""

import base64
import tempfile
from pathlib import Path

from tests.e2e.kubectl import (
    HELPER_RESOURCES,
    JsonObject,
    Kubectl,
    NotYetError,
    run_command,
    wait_until,
)
from tests.e2e.pods import admission_pod

CONFIGURATION = "raftkv-e2e"
_NAME = "admission"
_LABELS = {"app.kubernetes.io/name": "raftkv-e2e-admission"}
_CODE = Path(admission_pod.__file__)


class Admission:
    def __init__(self, kubectl: Kubectl, namespace: str, image: str) -> None:
        self._kubectl = kubectl
        self._namespace = namespace
        self._image = image
        self._host = f"{_NAME}.{namespace}.svc"
        self._certificate = b""

    def start(self) -> None:
        """Create the webhook's pod and wait until it responds."""
        with tempfile.TemporaryDirectory() as folder:
            key, certificate = Path(folder, "tls.key"), Path(folder, "tls.crt")
            run_command(
                "openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2",
                "-subj", f"/CN={self._host}", "-addext", f"subjectAltName=DNS:{self._host}",
                "-keyout", str(key), "-out", str(certificate),
            )  # fmt: skip
            self._certificate = certificate.read_bytes()
            files = {"tls.key": key.read_text(), "tls.crt": certificate.read_text()}
        self._kubectl.apply(*_objects(self._namespace, self._image, files))

        def require_running() -> None:
            pod = self._kubectl.get("pod", _NAME, "-n", self._namespace)
            if not all(item["ready"] for item in pod["status"].get("containerStatuses", [])):
                raise NotYetError("it is not ready")
            if pod["status"].get("phase") != "Running":
                raise NotYetError("it does not run")

        wait_until("the webhook runs", require_running, seconds=60)

    def change(self, path: str, namespace: str) -> None:
        """Send the pods and StatefulSets of ``namespace`` through the handler at ``path``."""
        rules = [
            {
                "apiGroups": ["", "apps"],
                "apiVersions": ["v1"],
                "operations": ["CREATE", "UPDATE"],
                "resources": ["pods", "statefulsets"],
            }
        ]
        service = {"namespace": self._namespace, "name": _NAME, "path": path, "port": 443}
        webhook = {
            "name": f"{path.strip('/')}.raftkv-e2e.example",
            "clientConfig": {
                "service": service,
                "caBundle": base64.b64encode(self._certificate).decode(),
            },
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
            "rules": rules,
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
            "failurePolicy": "Fail",
            "timeoutSeconds": 10,
        }
        configuration: JsonObject = {
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": "MutatingWebhookConfiguration",
            "metadata": {"name": f"{CONFIGURATION}-{path.strip('/')}", "labels": _LABELS},
            "webhooks": [webhook],
        }
        self._kubectl.apply(configuration)


def remove(kubectl: Kubectl) -> None:
    """Unregister the webhook, which would block its namespaces once its pod is gone."""
    selector = ",".join(f"{name}={value}" for name, value in _LABELS.items())
    kubectl.delete("mutatingwebhookconfiguration", "-l", selector)


def _objects(namespace: str, image: str, files: dict[str, str]) -> tuple[JsonObject, ...]:
    metadata = {"name": _NAME, "namespace": namespace, "labels": _LABELS}
    code = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": metadata,
        "data": {_CODE.name: _CODE.read_text()},
    }
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": files}
    probe = {"path": "/healthz", "port": admission_pod.PORT, "scheme": "HTTPS"}
    container = {
        "name": "admission",
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["python3", f"/code/{_CODE.name}"],
        "resources": HELPER_RESOURCES,
        "readinessProbe": {"httpGet": probe, "periodSeconds": 1},
        "volumeMounts": [
            {"name": "code", "mountPath": "/code"},
            {"name": "certificate", "mountPath": admission_pod.CERTIFICATE_FOLDER},
        ],
    }
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": metadata,
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "automountServiceAccountToken": False,
            "containers": [container],
            "volumes": [
                {"name": "code", "configMap": {"name": _NAME}},
                {"name": "certificate", "secret": {"secretName": _NAME}},
            ],
        },
    }
    service = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": metadata,
        "spec": {
            "selector": _LABELS,
            "ports": [{"port": 443, "targetPort": admission_pod.PORT}],
        },
    }
    return code, secret, pod, service
