"""A MinIO server in a pod. Unlike the mock in `store/`, it checks signatures and policies."""

import base64
import io
import shutil
import tarfile
import tempfile
from hashlib import sha256
from pathlib import Path

from tests.e2e.environment import build_image
from tests.e2e.kubectl import (
    HELPER_RESOURCES,
    E2EError,
    JsonObject,
    Kubectl,
    restricted_pod,
    timeout_flag,
)

_PROGRAMS = Path(__file__).parents[2] / "build" / "minio" / "bin"
_NAME = "raftkv-e2e-minio"
_IMAGE = f"{_NAME}:dev"
_PORT = 9000
CONTAINER = "minio"
_DOCKERFILE = f"""
FROM python:3.15-slim
COPY minio mc /usr/local/bin/
ENV HOME=/tmp MINIO_BROWSER=off MINIO_UPDATE=off MC_UPDATE=off \\
    MINIO_ROOT_USER=root MINIO_ROOT_PASSWORD=rootroot \\
    MC_HOST_own=http://root:rootroot@127.0.0.1:{_PORT}
CMD ["minio", "server", "/tmp/data", "--address", ":{_PORT}"]
"""


def start(kubectl: Kubectl, namespace: str, bucket: str, policy: str) -> dict[str, str]:
    """Start a server unless one runs. Return the AWS variables of a user who gets ``policy``."""
    if kubectl.find("pod", _NAME, "-n", namespace) is None:
        _create(kubectl, namespace, bucket)
    name = sha256(policy.encode()).hexdigest()[:16]
    script = f"""
        cat > /tmp/policy.json
        mc admin policy create own {name} /tmp/policy.json
        mc admin user info own test | grep {name} || mc admin policy attach own {name} --user test
    """
    kubectl("exec", "-i", _NAME, "-n", namespace, "--", "sh", "-ec", script, stdin=policy)
    return {
        "AWS_ENDPOINT_URL": f"http://{_NAME}.{namespace}.svc:{_PORT}",
        "AWS_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "testtest",
    }


def pod_in(kubectl: Kubectl, namespace: str) -> JsonObject:
    return kubectl.get("pod", _NAME, "-n", namespace)


def remove(kubectl: Kubectl, namespace: str, url: str) -> None:
    """Delete all objects below an s3:// URL, if there are any."""
    script = 'test -z "$(mc ls "$0")" || mc rm --recursive --force "$0"'
    folder = f"own/{url.removeprefix('s3://')}/"
    kubectl("exec", _NAME, "-n", namespace, "--", "sh", "-ec", script, folder)


def download(kubectl: Kubectl, namespace: str, url: str) -> dict[str, bytes]:
    """Return all objects below an s3:// URL, by their relative names."""
    script = f"""
        cd "$(mktemp -d)"
        mc mirror own/{url.removeprefix("s3://")} . >&2
        tar -c . | base64
        rm -r "$PWD"
    """
    encoded = kubectl("exec", _NAME, "-n", namespace, "--", "sh", "-ec", script)
    with tarfile.open(fileobj=io.BytesIO(base64.b64decode(encoded))) as archive:
        files = ((each.name, archive.extractfile(each)) for each in archive)
        return {name.removeprefix("./"): file.read() for name, file in files if file is not None}


def _create(kubectl: Kubectl, namespace: str, bucket: str) -> None:
    _build(kubectl)
    labels = {"app.kubernetes.io/name": _NAME}
    metadata = {"name": _NAME, "namespace": namespace, "labels": labels}
    probe = {"httpGet": {"path": "/minio/health/cluster", "port": _PORT}, "timeoutSeconds": 5}
    mounts = [{"name": "tmp", "mountPath": "/tmp"}]
    pod = restricted_pod(
        CONTAINER, _IMAGE, resources=HELPER_RESOURCES, readinessProbe=probe, volumeMounts=mounts
    )
    pod["volumes"] = [{"name": "tmp", "emptyDir": {}}]
    service = {"selector": labels, "ports": [{"port": _PORT}]}
    kubectl.apply(
        {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod},
        {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": service},
    )
    target = (f"pod/{_NAME}", "-n", namespace)
    kubectl("wait", *target, "--for=condition=Ready", timeout_flag(120), seconds=130)
    script = f"mc mb --ignore-existing own/{bucket}; mc admin user add own test testtest"
    kubectl("exec", *target, "--", "sh", "-ec", script)


def _build(kubectl: Kubectl) -> None:
    if not _PROGRAMS.is_dir():
        raise E2EError("MinIO is not installed: run `make minio` on Linux")
    with tempfile.TemporaryDirectory() as folder:
        for program in ("minio", "mc"):
            shutil.copy2(_PROGRAMS / program, folder)
        Path(folder, "Dockerfile").write_text(_DOCKERFILE)
        if build_image(_IMAGE, kubectl, Path(folder)) is None:
            raise E2EError("E2E_BUILD is not set, so the image of MinIO cannot be built")
