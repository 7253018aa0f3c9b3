"""A cluster is closed by default, and an open one stays behind its NetworkPolicy to the end."""

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.e2e.kubectl import restricted_pod
from tests.e2e.pods import stranger
from tests.e2e.raft_cluster import CLIENT_PORT, METRICS_PORT, RaftCluster, is_ready
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.steps import require_equal, require_in, wait_value
from tests.e2e.suite import CLIENT_NAMESPACE, Suite
from tests.support import strangers

_LISTENERS = (
    ("client", CLIENT_PORT, ()),
    ("client", CLIENT_PORT, ("--tls",)),
    ("admin", 7403, ("--tls",)),
    ("metrics", METRICS_PORT, ()),
)
# Prints how many connections succeeded. It stops well before the member's drain ends, so
# that it never talks to a later owner of the address.
_KEEP_CONNECTING = """
import socket, sys, time
ends_at, count = time.monotonic() + 6, 0
while time.monotonic() < ends_at:
    try:
        socket.create_connection((sys.argv[1], 7400), 0.2).close()
        count += 1
        time.sleep(0.1)
    except OSError:
        pass
print(count)
"""


def closed(suite: Suite) -> None:
    """Even without a NetworkPolicy, a stranger gets nothing. A grant and a volume let a pod in."""
    suite.need_operator()
    cluster = suite.cluster("closed")
    cluster.apply(is_open=False, replicas=1, networkPolicy={"enabled": False})
    cluster.wait_condition("Ready", "True", seconds=120)
    member = ("exec", "closed-0", "-n", cluster.namespace, "--", "raftkv")
    suite.kubectl(*member, "put", "app/key", "secret")
    source, ip = Path(stranger.__file__).read_text(), cluster.pod("closed-0")["status"]["podIP"]
    for name, port, options in _LISTENERS:
        walk = (source, ip, str(port), *options)
        responses = json.loads(_run_elsewhere(suite, *walk, stdin=json.dumps(strangers.CALLS)))
        require_equal(
            f"what port {port} answers", strangers.answered(responses), strangers.public(name)
        )

    cluster.patch_spec(tls={"mode": "Required"}, access=[{"serviceAccount": "*", "role": "read"}])
    application = _start_application(cluster)
    cluster.wait_condition("Ready", "True", seconds=120)
    cluster.wait_condition("Open", "False", "CredentialsRequired", seconds=0)
    require_in("secret", suite.kubectl("exec", *application, "--", "raftkv", "get", "app/key"))
    program = "from raftkv.client import SyncClient; print(SyncClient().get('app/key').value)"
    require_in("secret", suite.kubectl("exec", *application, "--", "python3", "-c", program))
    suite.kubectl.delete("pod", *application)
    cluster.discard()


def deleted_while_open(suite: Suite) -> None:
    """The members of a deleted cluster admit no pod that its NetworkPolicy kept out."""
    suite.need_operator()
    cluster = suite.cluster("window")
    isolation = ("networkpolicy", "window.isolation", "-n", cluster.namespace)
    for cascade in ("background", "foreground"):
        cluster.apply(replicas=1, networkPolicy={"clientFrom": [{"podSelector": {}}]})
        cluster.wait_condition("Ready", "True", seconds=120)
        ip = cluster.pod("window-0")["status"]["podIP"]
        with ThreadPoolExecutor() as pool:
            attempts = pool.submit(_run_elsewhere, suite, _KEEP_CONNECTING, ip)
            where = ("-n", cluster.namespace, "--wait=false")
            suite.kubectl("delete", "rkv", cluster.name, f"--cascade={cascade}", *where)
            require_equal(f"the connections ({cascade})", int(attempts.result()), 0)
        wait_value("the last policy is deleted", lambda: suite.kubectl.find(*isolation), None, 90)
    suite.kubectl("delete", "pvc,secret", "-l", cluster.selector, *where)


def _run_elsewhere(suite: Suite, *arguments: str, stdin: str = "") -> str:
    """Run a Python program in a pod of another namespace."""
    pod = ("daemonset/client", "-n", CLIENT_NAMESPACE)
    return suite.kubectl("exec", "-i", *pod, "--", "python3", "-c", *arguments, stdin=stdin)


def _start_application(cluster: RaftCluster) -> tuple[str, ...]:
    """Start a pod that has the cluster's volume and no variable."""
    mount = {"name": "raftkv", "mountPath": "/var/run/raftkv"}
    spec = restricted_pod("app", cluster.image, command=["sleep", "3600"], volumeMounts=[mount])
    token = {"audience": f"raftkv.io/{cluster.namespace}/{cluster.name}", "path": "token"}
    sources = [{"serviceAccountToken": token}, {"configMap": {"name": f"{cluster.name}-ca"}}]
    spec["volumes"] = [{"name": "raftkv", "projected": {"sources": sources}}]
    metadata = {"name": "closed-application", "namespace": cluster.namespace}
    cluster.kubectl.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    wait_value("the application runs", lambda: is_ready(cluster.pod(metadata["name"])), True, 120)
    return metadata["name"], "-n", cluster.namespace


LIGHT_SCENARIOS = (
    Scenario("closed", "a stranger gets nothing; a grant and a volume are enough", closed),
    Scenario("deleted-while-open", "the policy outlasts the members", deleted_while_open),
)
