"""TLS for members and clients, and token authentication."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import yaml

from tests.e2e.kubectl import (
    CommandError,
    E2EError,
    JsonObject,
    Kubectl,
    NotYetError,
    hold,
    wait_until,
)
from tests.e2e.operator_install import NAMESPACE as OPERATOR_NAMESPACE
from tests.e2e.raft_cluster import METRICS_PORT, RaftCluster
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.steps import (
    a_follower,
    machines_of,
    no_failed_request,
    pod_uids,
    wait_changed,
)
from tests.e2e.suite import CLUSTERS_NAMESPACE, Suite

_PAGE = Path(__file__).parents[3] / "docs" / "security.md"
_VOLUMES = re.compile(r"```yaml\n(volumes:.*?)```", re.DOTALL)
_OPERATOR = f"system:serviceaccount:{OPERATOR_NAMESPACE}:raftkv-operator"
# Twice the time that kubelets need to propagate a ConfigMap change.
_STEP_SECONDS = 240.0
# Clients get ten minutes to load a new CA before the pods restart.
_CLIENTS_SECONDS = 540.0

# Sends plain text to the peer port until it is disconnected.
_SEND_PLAIN_TEXT = """
import socket, sys
with socket.create_connection((sys.argv[1], 7401), 10) as peer:
    peer.sendall(b"hello, I am a member\\r\\n")
    try:
        while peer.recv(1000):
            pass
    except ConnectionError:
        pass
"""
# An application that exits on the first failed request.
_WRITE_ALWAYS = """
import os, time
from raftkv.client import SyncClient
with SyncClient([os.environ["RAFTKV_ENDPOINTS"]]) as client:
    while True:
        client.increment("orders/count")
        time.sleep(0.1)
"""


def tokens(suite: Suite) -> None:
    """Clients must use TLS and a token, and only a token for this cluster works."""
    suite.need_operator()
    cluster = suite.cluster("guarded")
    grants = [{"serviceAccount": "checkout", "role": "write", "prefix": "orders/"}]
    cluster.apply(tls={"mode": "Required"}, access=grants)
    for account in ("checkout", "stranger"):
        suite.kubectl.apply(_account(account), _application(cluster, account))
    cluster.wait_condition("Encrypted", "True", "Required", seconds=60)
    cluster.wait_condition("Ready", "True", seconds=60)
    wait_until("who speaks plain HTTP is told", lambda: _require_told(cluster), seconds=10)
    for account in ("checkout", "stranger"):
        _wait_running(suite.kubectl, account)
    run = _Raftkv(suite.kubectl, "checkout")
    run("put", "orders/1", "shipped")
    if run("get", "orders/1").strip() != "shipped":
        raise E2EError("what the application wrote cannot be read")
    if _read_as_a_person(suite.kubectl, cluster, "orders/1").strip() != "shipped":
        raise E2EError("a person cannot read what the application wrote")
    run.must_fail("does not allow", "get", "customers/1")
    trust = ("--cacert", "/var/run/raftkv/ca.crt")
    for token in ("/tokens/other", "/tokens/default"):
        run.must_fail("audience", "get", "orders/1", "--token-file", token, *trust)
    _Raftkv(suite.kubectl, "stranger").must_fail("no grant", "get", "orders/1")
    _speak_plainly_to_a_member(suite, cluster)
    _require_counted_and_logged(suite, cluster)
    for verb in ("get", "list", "watch", "patch", "update", "delete"):
        _require_denied(suite.kubectl, verb)
    cluster.patch_spec(access=[])
    cluster.wait_condition("Ready", "True", seconds=120)
    run.require_failure("no grant", "get", "orders/1")  # Ready means that every member enforces it
    cluster.discard()


def _read_as_a_person(kubectl: Kubectl, cluster: RaftCluster, key: str) -> str:
    """Use a static token from inside a node's pod."""
    where = ("-n", cluster.namespace)
    audience = f"--audience=raftkv.io/{cluster.namespace}/{cluster.name}"
    token = kubectl("create", "token", "checkout", audience, *where).strip()
    command = ("raftkv", "get", key, "--token", token)
    return kubectl("exec", f"{cluster.name}-0", *where, "--", *command)


def _require_told(cluster: RaftCluster) -> None:
    plain = cluster.client.request("GET", f"{cluster.endpoint}/v1/kv/orders/1")
    if (plain.status, "https" in plain.body) != (400, True):
        raise NotYetError(f"it got {plain.status} {plain.body}")


def _speak_plainly_to_a_member(suite: Suite, cluster: RaftCluster) -> None:
    """Connect from another member's pod, the only source that the network policy allows."""
    one, other = (pod["metadata"]["name"] for pod in cluster.pods()[:2])
    where = ("-n", cluster.namespace, "--")
    host = f"{one}.{cluster.name}-peers"
    suite.kubectl("exec", other, *where, "python", "-c", _SEND_PLAIN_TEXT, host)
    refused = r'^raftkv_peer_connections_refused_total\{reason="tls"\} [1-9]'
    if not re.search(refused, _metrics(cluster, one), re.MULTILINE):
        raise E2EError(f"{one} did not count who spoke plain text to its peer port")


def _require_counted_and_logged(suite: Suite, cluster: RaftCluster) -> None:
    """The audit log records rejections for missing permissions and for foreign tokens."""
    pods = [pod["metadata"]["name"] for pod in cluster.pods()]
    counts = "".join(_metrics(cluster, pod) for pod in pods)
    lines = "".join(suite.kubectl("logs", pod, "-n", cluster.namespace) for pod in pods)
    reported = [json.loads(line) for line in lines.splitlines() if '"raftkv.audit"' in line]
    refused = {(line["who"].partition(" ")[0], line["status"], line["key"]) for line in reported}
    expected = {
        (f"{cluster.namespace}/checkout", 403, "customers/1"),
        (f"{cluster.namespace}/stranger", 403, "orders/1"),
        ("token", 401, "orders/1"),
    }
    if not expected <= refused or not all(f'code="{code}"' in counts for code in (401, 403)):
        raise E2EError(f"of {expected} only {refused} were logged, or they were not counted")


def _metrics(cluster: RaftCluster, pod: str) -> str:
    return cluster.client.request("GET", f"{cluster.pod_url(pod, METRICS_PORT)}/metrics").body


def encrypted_under_load(suite: Suite) -> None:
    """Enable and disable TLS under load.

    Each direction starts with one member down, which the operator must wait for and name.
    """
    suite.need_operator()
    cluster = suite.cluster("encrypted")
    cluster.apply(tls={"mode": "Disabled"})
    cluster.wait_settled()
    before = pod_uids(cluster)
    with no_failed_request(suite, cluster, is_term_bound=False):
        with _a_member_away(suite, cluster) as away:
            cluster.patch_spec(tls={"mode": "Optional"})
            _wait_held_by(cluster, away)
        cluster.wait_condition("Encrypted", "True", "Optional", seconds=3 * _STEP_SECONDS)
        wait_changed(cluster)
    if before & pod_uids(cluster):
        raise E2EError("a pod has no authority")
    with no_failed_request(suite, cluster, is_term_bound=False):
        with _a_member_away(suite, cluster) as away:
            cluster.patch_spec(tls={"mode": "Disabled"})
            _wait_held_by(cluster, away)
        cluster.wait_condition("Encrypted", "False", "PlainText", seconds=3 * _STEP_SECONDS)
        wait_changed(cluster)
    cluster.discard()


def another_authority(suite: Suite) -> None:
    """CA rotation disturbs neither plain-text clients nor clients that verify certificates.

    It takes long enough for a token to expire.
    """
    suite.need_operator()
    cluster = suite.cluster("renewed")
    cluster.apply()
    cluster.wait_settled()
    audience = f"--audience=raftkv.io/{cluster.namespace}/{cluster.name}"
    suite.kubectl.apply(_account("writer"), _application(cluster, "writer", _WRITE_ALWAYS))
    _wait_running(suite.kubectl, "writer")
    where = ("-n", cluster.namespace)
    token = suite.kubectl("create", "token", "writer", audience, "--duration=10m", *where).strip()
    before, (old,) = pod_uids(cluster), cluster.status()["tls"]["authorities"]
    cluster.patch_spec(tls={"mode": "Optional", "rotateAt": "2026-11-21T10:00:00Z"})
    wait_until("clients learn of it", lambda: _require_planned_restart(cluster), seconds=120)
    hold(_CLIENTS_SECONDS)  # a load this long would be too large to check
    with no_failed_request(suite, cluster, is_term_bound=False):
        wait_changed(cluster, seconds=2 * _STEP_SECONDS)
    tls = cluster.status()["tls"]
    if before & pod_uids(cluster) or tls["secret"] == old["secret"]:
        raise E2EError(f"a pod has no certificate of another authority: {tls}")
    written = cluster.get("orders/count")
    wait_until("the application writes", lambda: _require_changed(cluster, written), seconds=20)
    _wait_running(suite.kubectl, "writer")  # it would have ended with the first failure
    cluster.patch_spec(access=[{"serviceAccount": "writer", "role": "write"}])

    def require_expired() -> None:
        headers = {"Authorization": f"Bearer {token}"}
        response = suite.client.request("GET", f"{cluster.endpoint}/v1/kv/a", headers=headers)
        if response.status != 401 or "expired" not in response.body:
            raise NotYetError(f"{response.status} {response.body}")

    wait_until("the old token is refused", require_expired, seconds=_STEP_SECONDS)
    suite.row.notes.append(f"{written} writes of an application by TLS")
    suite.kubectl("delete", "pod", "writer", *where, "--wait=false")
    cluster.discard()


def _require_planned_restart(cluster: RaftCluster) -> None:
    status = cluster.status()
    if "restart all pods" not in status.get("plan", ()):
        raise NotYetError(str(status.get("blockedBy")))


def _require_changed(cluster: RaftCluster, before: str | None) -> None:
    if cluster.get("orders/count") == before:
        raise NotYetError(f"it is {before} still")


@contextmanager
def _a_member_away(suite: Suite, cluster: RaftCluster) -> Iterator[str]:
    """Delete a follower's pod and keep it from being rescheduled."""
    pod = a_follower(cluster)
    machine = machines_of(cluster)[pod]
    suite.kubectl("cordon", machine)
    try:
        suite.kubectl.delete("pod", pod, "-n", cluster.namespace, seconds=90)
        yield pod
    finally:
        suite.kubectl("uncordon", machine)


def _wait_held_by(cluster: RaftCluster, pod: str) -> None:
    def require_named() -> None:
        status = cluster.status()
        blocked = str(status.get("blockedBy"))
        if pod not in blocked:
            raise NotYetError(blocked)

    wait_until(f"the change waits for {pod} and says so", require_named, seconds=60)


class _Raftkv:
    """Run the CLI in an application pod, where it finds its credentials automatically."""

    def __init__(self, kubectl: Kubectl, pod: str) -> None:
        self._kubectl = kubectl
        self._pod = pod

    def __call__(self, *args: str) -> str:
        where = ("-n", CLUSTERS_NAMESPACE, "--")
        return self._kubectl("exec", self._pod, *where, "raftkv", *args)

    def must_fail(self, word: str, *args: str) -> None:
        """Assert that the command fails with a message containing ``word``."""
        try:
            self.require_failure(word, *args)
        except NotYetError as error:
            raise E2EError(str(error)) from None

    def require_failure(self, word: str, *args: str) -> None:
        try:
            output = self(*args)
        except CommandError as error:
            if word in error.stderr:
                return
            output = error.stderr
        raise NotYetError(f"raftkv {' '.join(args)} in {self._pod} said: {output}")


def _account(name: str) -> JsonObject:
    metadata = {"name": name, "namespace": CLUSTERS_NAMESPACE}
    return {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata}


def _application(
    cluster: RaftCluster, account: str, program: str = "import time; time.sleep(3600)"
) -> JsonObject:
    """Build a pod with the documented volume, plus tokens for other audiences."""
    documented = _VOLUMES.search(_PAGE.read_text())
    if documented is None:
        raise E2EError("docs/security.md has no volume for applications")
    text = documented[1].replace("shop/demo", f"{cluster.namespace}/{cluster.name}")
    volumes = yaml.safe_load(text.replace("demo-ca", f"{cluster.name}-ca"))["volumes"]
    others = [
        {"serviceAccountToken": {"path": "other", "audience": "raftkv.io/raftkv-e2e/other"}},
        {"serviceAccountToken": {"path": "default"}},
    ]
    volumes.append({"name": "tokens", "projected": {"sources": others}})
    container = {
        "name": "app",
        "image": cluster.image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["python", "-c", program],
        "env": [
            {
                "name": "RAFTKV_ENDPOINTS",
                "value": cluster.endpoint.replace("http:", "https:"),
            }
        ],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "volumeMounts": [
            {"name": "raftkv", "mountPath": "/var/run/raftkv"},
            {"name": "tokens", "mountPath": "/tokens"},
        ],
    }
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": account, "namespace": cluster.namespace},
        "spec": {
            "serviceAccountName": account,
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 0,
            "securityContext": {
                "runAsNonRoot": True,
                "runAsUser": 65532,
                "fsGroup": 65532,
                "seccompProfile": {"type": "RuntimeDefault"},
            },
            "containers": [container],
            "volumes": volumes,
        },
    }


def _wait_running(kubectl: Kubectl, pod: str) -> None:
    def require_running() -> None:
        phase = kubectl.get("pod", pod, "-n", CLUSTERS_NAMESPACE)["status"].get("phase")
        if phase != "Running":
            raise NotYetError(f"{pod} is {phase}")

    wait_until(f"{pod} runs", require_running, seconds=60)


def _require_denied(kubectl: Kubectl, verb: str) -> None:
    """Assert that the operator can create Secrets but not read them."""
    question = ("auth", "can-i", verb, "secrets", "-n", CLUSTERS_NAMESPACE, "--as", _OPERATOR)
    try:
        output = kubectl(*question)
    except CommandError:  # kubectl exits with an error for "no"
        return
    raise E2EError(f"may the operator {verb} secrets? {output}")


LIGHT_SCENARIOS = (Scenario("tokens", "only the right token of the right cluster works", tokens),)
LONG_SCENARIOS = (
    Scenario("encrypted-under-load", "TLS comes and goes under load", encrypted_under_load),
    Scenario("another-authority", "an authority is replaced under load", another_authority),
)
