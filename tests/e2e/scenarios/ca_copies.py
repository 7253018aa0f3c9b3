"""The copies of a cluster's CA that applications ask for, as in docs/connect.md."""

import json
import tempfile
from pathlib import Path

from tests.e2e.kubectl import HELPER_RESOURCES, JsonObject, restricted_pod, run_command
from tests.e2e.raft_cluster import RaftCluster
from tests.e2e.runbook import Runbook
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.steps import require_equal, require_in, wait_value
from tests.e2e.suite import CLIENT_NAMESPACE, Suite

_PAGE = "connect.md"
_WHERE = ("-n", CLIENT_NAMESPACE)
_POD = "ca-reader"
_RELEASE = "ca-by-helm"


def ca_copied(suite: Suite) -> None:
    suite.need_operator()
    cluster, kubectl = suite.cluster("trusted"), suite.kubectl
    name = f"{cluster.name}-ca"
    server_side = _request(cluster, "ca-server-side")
    malformed = _request(cluster, "ca-malformed")
    malformed["metadata"]["annotations"]["raftkv.io/ca-from"] = cluster.name
    immutable = {**_request(cluster, "ca-immutable"), "immutable": True}

    def apply_all() -> None:
        Runbook("Copy the CA", cluster, _PAGE).run_last(APP_NAMESPACE=CLIENT_NAMESPACE)
        kubectl("apply", "--server-side", "-f", "-", stdin=json.dumps(server_side))
        _install_with_helm(suite, _request(cluster, _RELEASE))

    def copies() -> set[str]:
        return {_ca_in(suite, each) for each in (name, "ca-server-side", _RELEASE)}

    def events_of_the_copy() -> str:
        runbook = Runbook("If the copy is empty or outdated", cluster, _PAGE)
        return runbook.run_last(APP_NAMESPACE=CLIENT_NAMESPACE)

    apply_all()
    kubectl.apply(malformed, immutable, _reader(suite, name))
    wait_value("the copy waits", lambda: "WaitingForCa" in events_of_the_copy(), True)
    _wait_event(suite, "configmap/ca-malformed", "InvalidCaSource")
    _wait_event(suite, f"pod/{_POD}", "non-existent config key")

    cluster.apply(replicas=1, tls={"mode": "Required"})
    wait_value("all copies have a CA", lambda: all(copies()), True)
    ca = kubectl.get("configmap", name, "-n", cluster.namespace)["data"]["ca.crt"]
    require_in("field is immutable", _wait_event(suite, "configmap/ca-immutable", "CaNotUpdated"))
    wait_value("the pod has read the CA", lambda: kubectl("logs", _POD, *_WHERE), ca, seconds=150)

    # The operator would hide a removed key by writing it again.
    suite.uninstall_operator()
    apply_all()
    require_equal("the copies", copies(), {ca})

    kubectl.delete("configmap", name, *_WHERE)
    Runbook("Copy the CA by hand", cluster, _PAGE).run_last(APP_NAMESPACE=CLIENT_NAMESPACE)
    require_equal("the copy by hand", _ca_in(suite, name).strip(), ca.strip())

    run_command("helm", "uninstall", _RELEASE, *_WHERE, environment=kubectl.environment)
    kubectl.delete("configmap", name, "ca-server-side", "ca-malformed", "ca-immutable", *_WHERE)
    kubectl.delete("pod", _POD, *_WHERE)
    cluster.discard()


def _request(cluster: RaftCluster, name: str) -> JsonObject:
    metadata = {
        "name": name,
        "namespace": CLIENT_NAMESPACE,
        "labels": {"raftkv.io/inject-ca": "true"},
        "annotations": {"raftkv.io/ca-from": f"{cluster.namespace}/{cluster.name}"},
    }
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}


def _reader(suite: Suite, config_map: str) -> JsonObject:
    """Build a pod that prints the CA once, and fails if there is none."""
    spec = restricted_pod(
        _POD,
        suite.image,
        command=["cat", "/trust/ca.crt"],
        resources=HELPER_RESOURCES,
        volumeMounts=[{"name": "trust", "mountPath": "/trust"}],
    )
    source = {"configMap": {"name": config_map, "items": [{"key": "ca.crt", "path": "ca.crt"}]}}
    volume = {"name": "trust", "projected": {"sources": [source]}}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": _POD, "namespace": CLIENT_NAMESPACE},
        "spec": {**spec, "restartPolicy": "Never", "volumes": [volume]},
    }


def _install_with_helm(suite: Suite, item: JsonObject) -> None:
    """Install or upgrade a chart that holds only ``item``."""
    with tempfile.TemporaryDirectory() as folder:
        chart = Path(folder)
        (chart / "Chart.yaml").write_text(f"apiVersion: v2\nname: {_RELEASE}\nversion: 1.0.0\n")
        (chart / "templates").mkdir()
        (chart / "templates" / "ca.yaml").write_text(json.dumps(item))
        command = ("helm", "upgrade", "--install", _RELEASE, folder, *_WHERE)
        run_command(*command, environment=suite.kubectl.environment)


def _ca_in(suite: Suite, name: str) -> str:
    return str(suite.kubectl.get("configmap", name, *_WHERE).get("data", {}).get("ca.crt", ""))


def _wait_event(suite: Suite, subject: str, words: str) -> str:
    """Return the reasons and messages of an object's Events, once they include ``words``."""

    def read() -> str:
        output = "-o=jsonpath={.items[*].reason} {.items[*].message}"
        return suite.kubectl("events", f"--for={subject}", *_WHERE, output)

    wait_value(f"{subject} has an Event with {words!r}", lambda: words in read(), True)
    return read()


LONG_SCENARIOS = (Scenario("ca-copies", "a ConfigMap that asks for the CA gets it", ca_copied),)
