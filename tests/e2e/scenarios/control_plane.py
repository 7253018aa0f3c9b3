"""A kube-apiserver pod that stores its data in a RaftKVCluster, from the documented manifests."""

import json
import re
import shutil
import ssl
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPException, HTTPSConnection
from os import environ
from pathlib import Path

import yaml

from tests.e2e.environment import build_image
from tests.e2e.kubectl import E2EError, JsonObject, NotYetError, run_command, wait_until
from tests.e2e.raft_cluster import RaftCluster, restart_count
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.steps import pod_uids, wait_value
from tests.e2e.suite import HOSTED_NAMESPACE, Suite

_PAGE = Path(__file__).parents[3] / "docs" / "kubernetes.md"
_WHERE = ("-n", HOSTED_NAMESPACE)
_POD = "kube-apiserver"
_CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
_REVISIONS = "/apis/apps/v1/namespaces/default/controllerrevisions"  # a ConfigMap holds only 1 MiB
_LARGE = {"text": "a" * int(1.4 * 2**20)}
_STEP_SECONDS = 600.0
_WRITE_INTERVAL_SECONDS = 0.2
_RESTRICTIONS = """
apiVersion: v1
kind: ResourceQuota
metadata: {name: team}
spec:
  hard: {pods: 5, persistentvolumeclaims: 4, requests.cpu: 1, requests.memory: 2560Mi}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny-all}
spec: {podSelector: {}, policyTypes: [Ingress, Egress]}
"""


def hosted_api_server(suite: Suite) -> None:
    """No request to the API server fails while its store is scaled up and restarted."""
    suite.need_operator()
    cluster = suite.cluster("demo", HOSTED_NAMESPACE)
    suite.kubectl("apply", *_WHERE, "-f", "-", stdin=_RESTRICTIONS)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        _create_keys(folder)
        keys = ("ca.crt", "store.crt", "store.key", "sa.key")
        files = (f"--from-file={folder / key}" for key in keys)
        suite.kubectl("create", "secret", "generic", _POD, *files, *_WHERE)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # it signs its own
        context.load_cert_chain(folder / "admin.crt", folder / "admin.key")
        objects = _documented_objects(suite, (folder / "ca.crt").read_text())
    suite.kubectl("apply", *_WHERE, "-f", "-", stdin=yaml.safe_dump_all(objects))
    cluster.wait_condition("Ready", "True", seconds=_STEP_SECONDS)
    ready = ("wait", "--for=condition=Ready", f"pod/{_POD}", f"--timeout={_STEP_SECONDS:g}s")
    suite.kubectl(*ready, *_WHERE, seconds=_STEP_SECONDS + 10)
    restarts = restart_count(cluster.pod(_POD))  # it exits if the store is not up in time

    with _forwarded(suite) as port:
        api = _Api(port, context)
        wait_until("the default namespace exists", api.require_namespace, seconds=60)
        api.request(_REVISIONS, {"metadata": {"name": "large"}, "revision": 1, "data": _LARGE})
        stop = threading.Event()
        with ThreadPoolExecutor() as pool:
            writing = pool.submit(api.write_until, stop)
            try:
                _scale_and_restart(cluster)
            finally:
                stop.set()
        written = writing.result()
        if api.request(f"{_REVISIONS}/large")["data"] != _LARGE:
            raise E2EError("the large object has changed")
        found = len(api.request(f"{_CONFIG_MAPS}?labelSelector=written")["items"])
        if not written or found != written:
            raise E2EError(f"of {written} objects {found} are listed")
    if restart_count(cluster.pod(_POD)) != restarts:
        raise E2EError("the API server was restarted")
    suite.row.notes.append(f"{written} objects written, none failed")
    suite.kubectl("delete", "namespace", HOSTED_NAMESPACE, "--wait=false")


def _scale_and_restart(cluster: RaftCluster) -> None:
    cluster.kubectl("scale", "rkv/demo", "--replicas=4", *_WHERE)
    cluster.wait_condition("Ready", "True", seconds=_STEP_SECONDS)
    before = pod_uids(cluster)
    if len(before) != 4:
        raise E2EError(f"it is ready with {len(before)} pods")
    cluster.kubectl("rollout", "restart", "statefulset/demo", *_WHERE)
    wait_value("old pods", lambda: before & pod_uids(cluster), set(), _STEP_SECONDS)
    cluster.wait_condition("Ready", "True", seconds=_STEP_SECONDS)


def _documented_objects(suite: Suite, ca: str) -> list[JsonObject]:
    """Read the manifests from the page, and fill in the namespace, the images and the CA."""
    text = _PAGE.read_text().replace("NAMESPACE", HOSTED_NAMESPACE)
    blocks = [
        block
        for block in re.findall(r"```yaml\n(.*?)```", text, re.DOTALL)
        if "name: raftkv-members" in block or f"name: {_POD}" in block
    ]
    objects = [item for block in blocks for item in yaml.safe_load_all(block)]
    specs = {item["kind"]: item["spec"] for item in objects}
    specs["RaftKVCluster"]["image"] = suite.image
    specs["RaftKVCluster"]["tls"]["clientCA"] = ca
    (container,) = specs["Pod"]["containers"]
    container["image"] = _local_image(suite) or container["image"]
    return objects


def _local_image(suite: Suite) -> str | None:
    """Package the kube-apiserver on the PATH, if there is one, so that no registry is needed."""
    program = shutil.which("kube-apiserver")
    if program is None:
        return None
    with tempfile.TemporaryDirectory() as name:
        shutil.copy(program, name)
        dockerfile = "FROM python:3.15-slim\nCOPY kube-apiserver /usr/local/bin/\n"
        Path(name, "Dockerfile").write_text(dockerfile)
        return build_image("raftkv-e2e-apiserver:dev", suite.kubectl, Path(name))


def _create_keys(folder: Path) -> None:
    """Create a CA, client certificates for the store and the API server, and a signing key."""
    new = ("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "365")
    signed = ("-CA", "ca.crt", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:FALSE")
    for name, subject, options in (
        ("ca", "/CN=team", ("-addext", "keyUsage=keyCertSign")),
        ("store", "/CN=kube-apiserver", signed),
        ("admin", "/O=system:masters/CN=admin", signed),
    ):
        files = ("-keyout", f"{name}.key", "-out", f"{name}.crt")
        run_command(*new, "-subj", subject, *options, *files, cwd=folder)
    run_command("openssl", "genrsa", "-out", "sa.key", "2048", cwd=folder)


@contextmanager
def _forwarded(suite: Suite) -> Iterator[int]:
    """Forward a local port to the API server's pod."""
    command = ["kubectl", "port-forward", f"pod/{_POD}", ":6443", *_WHERE]
    environment = {**environ, **suite.kubectl.environment}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            found = re.search(r"127\.0\.0\.1:(\d+)", process.stdout.readline())
            if found is None:
                raise E2EError("kubectl port-forward failed")
            yield int(found[1])
        finally:
            process.kill()


class _Api:
    """One connection to the hosted API server. No request is retried."""

    def __init__(self, port: int, context: ssl.SSLContext) -> None:
        self._connection = HTTPSConnection("127.0.0.1", port, timeout=70, context=context)

    def request(self, path: str, item: JsonObject | None = None) -> JsonObject:
        """Read ``path``, or create ``item`` there."""
        method, body = ("GET", None) if item is None else ("POST", json.dumps(item))
        try:
            self._connection.request(method, path, body, {"Content-Type": "application/json"})
            with closing(self._connection.getresponse()) as response:
                text = response.read()
        except (OSError, HTTPException) as error:
            raise E2EError(f"{method} {path}: {error!r}") from None
        if response.status >= 300:
            raise E2EError(f"{method} {path}: {response.status} {text[:500]!r}")
        found: JsonObject = json.loads(text)
        return found

    def require_namespace(self) -> None:
        names = [item["metadata"]["name"] for item in self.request("/api/v1/namespaces")["items"]]
        if "default" not in names:
            raise NotYetError(str(names))

    def write_until(self, stop: threading.Event) -> int:
        """Create objects until ``stop`` is set, and return their number."""
        count = 0
        while not stop.wait(_WRITE_INTERVAL_SECONDS):
            metadata = {"name": f"number-{count}", "labels": {"written": "true"}}
            self.request(_CONFIG_MAPS, {"metadata": metadata})
            count += 1
        return count


LONG_SCENARIOS = (
    Scenario(
        "hosted-api-server", "kube-apiserver through a scale-up and a roll", hosted_api_server
    ),
)
