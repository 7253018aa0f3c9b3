"""The manual's recipes. Like a reader, most of them continue with the production cluster."""

from pathlib import Path

from tests.e2e.kubectl import CommandError, E2EError, wait_until
from tests.e2e.operator_install import NAMESPACE as OPERATOR_NAMESPACE
from tests.e2e.raft_cluster import RaftCluster, restart_count
from tests.e2e.runbook import Runbook, admin_token
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.backups import back_up_now
from tests.e2e.scenarios.production_cluster import (
    backups_of,
    clone,
    in_archiver,
    list_backups,
    need_production,
    wait_archived,
)
from tests.e2e.scenarios.steps import (
    machines_of,
    member_ids,
    pod_uids,
    require_equal,
    require_in,
    wait_value,
)
from tests.e2e.suite import APPLICATION_NAMESPACE, Suite

_SECRET = "correct-horse-battery-staple"
_ORDERS = {"app/orders/1": "paid", "app/orders/2": "shipped"}
_ROTATION_SECONDS = 1200.0
# Only a client of etcd's API can raise an alarm.
_RAISE_ALARM = """
import ssl, urllib.request as http
body = b'{"action": "ACTIVATE", "alarm": "NOSPACE", "memberID": "7"}'
url = "https://localhost:7403/v3/maintenance/alarm"
trust = ssl.create_default_context(cafile="/etc/raftkv/authority/ca.crt")
http.urlopen(http.Request(url, body, {"Authorization": input()}), context=trust)
"""


class _Raftkv:
    """Runs `raftkv` with a token in the first member's pod."""

    def __init__(self, cluster: RaftCluster, token: str) -> None:
        self.cluster = cluster
        self.token = token

    def __call__(self, *args: str) -> str:
        return self.exec("raftkv", *args, "--token-file", "/dev/stdin").strip()

    def exec(self, *command: str) -> str:
        """Run any command, with the token as its input."""
        target = (f"{self.cluster.name}-0", "-n", self.cluster.namespace)
        return self.cluster.kubectl("exec", "-i", *target, "--", *command, stdin=self.token)

    def must_fail(self, word: str, *args: str) -> None:
        try:
            output = self(*args)
        except CommandError as error:
            require_in(word, error.stderr)
        else:
            raise E2EError(f"raftkv {' '.join(args)} succeeded: {output}")


# ---- docs/production.md ---------------------------------------------------------------------


def production(suite: Suite) -> None:
    """The bucket's user has only the documented permissions."""
    demo = need_production(suite)
    machines = [suite.kubectl.get("node", name) for name in machines_of(demo).values()]
    zones = {each["metadata"]["labels"]["topology.kubernetes.io/zone"] for each in machines}
    require_equal("the number of zones", len(zones), 3)
    _Raftkv(demo, "not-a-token").must_fail("token", "get", "greeting")
    outside = suite.client.request("GET", f"{demo.endpoint}/livez", timeout_seconds=3)
    require_equal("the response to another namespace", outside.status, 0)
    with clone() as folder:
        Runbook("Turn on alerts", demo, "production.md").run_last(cwd=folder)
    for kind, namespace in (
        ("podmonitors", demo.namespace),
        ("servicemonitors", OPERATOR_NAMESPACE),
        ("prometheusrules", OPERATOR_NAMESPACE),
    ):
        found = suite.kubectl.items(kind, "-n", namespace, "-l", "release=prometheus")
        require_equal(f"the number of {kind}", len(found), 1)
    back_up_now(demo)
    # The retention deletes nothing for 14 days, so this run has to show that deleting is allowed.
    in_archiver(demo, "backup", "run", "--to", backups_of(demo), "--keep", "1")
    require_equal("the number of backups", len(list_backups(demo)), 1)


# ---- docs/undo.md ---------------------------------------------------------------------------


def undone_from_history(suite: Suite) -> None:
    demo, page = need_production(suite), "undo.md"
    raftkv = _with_orders(demo)
    undelete = Runbook("Undelete keys", demo, page)
    raftkv("del", "app/orders/1")
    undelete.run_next(TOKEN=raftkv.token)
    _require_orders(raftkv)
    raftkv("del", "--prefix", "app/orders/")
    undelete.run_last(TOKEN=raftkv.token)
    _require_orders(raftkv)

    revision = _damage_orders(raftkv)
    export = Runbook("Export keys from the history", demo, page)
    require_in(revision, export.run_next(TOKEN=raftkv.token))
    with clone() as folder:
        export.run_last(cwd=folder, TOKEN=raftkv.token, REVISION=revision)
        _copy_back(raftkv, folder)


def undone_from_backups(suite: Suite) -> None:
    demo = need_production(suite)
    raftkv = _with_orders(demo)
    before = wait_archived(demo)
    _damage_orders(raftkv)
    wait_archived(demo)  # so that a restore of the newest state would fail the test
    restore = Runbook("Restore a copy beside the cluster", demo, "undo.md")
    restore.run_next(FOLDER=restore.run_next_for("FOLDER"), BEFORE=before)
    with clone() as folder:
        restore.run_next(cwd=folder)
        restore.run_last()
        _copy_back(raftkv, folder)
    names = suite.kubectl("get", "pods,pvc,secrets", "-n", demo.namespace, "-o", "name").split()
    require_equal("what is left of the copy", [name for name in names if "demo-before" in name], [])
    demo.wait_condition("Ready", "True", seconds=20)


def _with_orders(demo: RaftCluster) -> _Raftkv:
    raftkv = _Raftkv(demo, admin_token(demo))
    for key, value in _ORDERS.items():
        raftkv("put", key, value)
    return raftkv


def _damage_orders(raftkv: _Raftkv) -> str:
    """Overwrite one key and delete the other. Return the revision of the first write."""
    revision = raftkv("put", "app/orders/1", "wrong")
    raftkv("del", "app/orders/2")
    return revision


def _copy_back(raftkv: _Raftkv, folder: Path) -> None:
    raftkv("put", "app/orders/later", "kept")
    copy = Runbook("Copy the keys back", raftkv.cluster, "undo.md")
    preview = copy.run_next(cwd=folder, TOKEN=raftkv.token)
    require_in("~ app/orders/1", preview)
    require_in("+ app/orders/2", preview)
    require_equal("the value after the preview", raftkv("get", "app/orders/1"), "wrong")
    copy.run_last(cwd=folder, TOKEN=raftkv.token)
    _require_orders(raftkv)
    require_equal("the later key", raftkv("del", "app/orders/later", "--prev"), "kept")


def _require_orders(raftkv: _Raftkv) -> None:
    require_equal("the orders", {key: raftkv("get", key) for key in _ORDERS}, _ORDERS)


# ---- docs/maintenance.md --------------------------------------------------------------------


def maintained_with_access(suite: Suite) -> None:
    demo = need_production(suite)
    token = admin_token(demo)
    _clear_alarm(_Raftkv(demo, token))
    _purge_secret(_Raftkv(demo, token))
    wait_archived(demo)  # the compaction has not stopped the archiver
    older = list_backups(demo)
    Runbook("Purge it from the backups", demo, "maintenance.md").run_last()
    require_equal("which backups are old", [each in older for each in list_backups(demo)], [False])


def maintained_without_access(suite: Suite) -> None:
    suite.need_operator()
    cluster = suite.cluster("maintained")
    cluster.apply(
        storage={"size": "1Gi"}, resources={"requests": {"memory": "256Mi", "cpu": "100m"}}
    )
    cluster.wait_settled()
    raftkv = _Raftkv(cluster, admin_token(cluster, has_access=False))
    _clear_alarm(raftkv)
    _purge_secret(raftkv)
    cluster.discard()


def _clear_alarm(raftkv: _Raftkv) -> None:
    raftkv.exec("python", "-c", _RAISE_ALARM)
    raftkv.must_fail("alarm", "put", "alarmed", "1")
    require_in(
        "NOSPACE",
        Runbook("Clear an alarm", raftkv.cluster, "maintenance.md").run_last(TOKEN=raftkv.token),
    )
    raftkv("put", "alarmed", "2")


def _purge_secret(raftkv: _Raftkv) -> None:
    """The secret leaves the history, and every file of every member."""
    cluster = raftkv.cluster
    # It gets pages of its own, which a delete does not overwrite.
    revision = raftkv("put", "db/password", _SECRET * 200)
    raftkv("put", "db/password", "another")
    read = ("get", "db/password", "--revision", revision)
    require_in(_SECRET, raftkv(*read))
    search = ("-n", cluster.namespace, "--", "sh", "-c", f"grep -rl {_SECRET} /data || test $? = 1")

    def holders() -> set[str]:
        return {pod for pod in member_ids(cluster) if cluster.kubectl("exec", pod, *search)}

    wait_value("every member has the secret", holders, set(member_ids(cluster)))
    Runbook("Purge a secret", cluster, "maintenance.md").run_last(TOKEN=raftkv.token)
    raftkv.must_fail("compacted", *read)
    wait_value("no member has the secret", holders, set())


# ---- docs/connect.md ------------------------------------------------------------------------


def application_connected(suite: Suite) -> None:
    demo = need_production(suite)
    members = pod_uids(demo)
    _need_application(suite, demo)
    require_equal("the members' pods", pod_uids(demo), members)
    require_in("does not allow", _in_application(suite, "! raftkv get greeting 2>&1"))


def application_follows_rotation(suite: Suite) -> None:
    """The application exits on its first failed request, so it must not restart."""
    demo, page = need_production(suite), "connect.md"
    _need_application(suite, demo)

    def restarts() -> list[int]:
        return list(map(restart_count, suite.kubectl.items("pods", "-n", APPLICATION_NAMESPACE)))

    members, issuer, before = pod_uids(demo), demo.status()["tls"]["secret"], restarts()
    rotate = Runbook("Rotate the CA", demo, page, seconds=_ROTATION_SECONDS)
    rotate.run_next()
    rotate.run_last()
    if members & pod_uids(demo) or demo.status()["tls"]["secret"] == issuer:
        raise E2EError("the wait ended before all members had a certificate of the new CA")
    _wait_counting(suite)
    require_equal("the application's restarts", restarts(), before)


def _need_application(suite: Suite, demo: RaftCluster) -> None:
    """Follow the recipe in a namespace that denies all traffic, unless an earlier scenario has."""
    page, namespace = "connect.md", APPLICATION_NAMESPACE
    if suite.kubectl.find("namespace", namespace) is not None:
        return
    suite.create_namespace(namespace)
    deny_all = {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "deny-all", "namespace": namespace},
        "spec": {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]},
    }
    suite.kubectl.apply(deny_all)
    Runbook("Let the application in", demo, page).run_last(APP_NAMESPACE=namespace)
    Runbook("Copy the CA", demo, page).run_last(APP_NAMESPACE=namespace)
    Runbook("Allow egress", demo, page).run_last(APP_NAMESPACE=namespace)
    Runbook("Deploy the application", demo, page).run_last(APP_NAMESPACE=namespace)
    check = Runbook("Check the connection", demo, page)
    require_in("shipped", check.run_last(APP_NAMESPACE=namespace))
    _wait_counting(suite)


def _wait_counting(suite: Suite) -> None:
    def count() -> str:
        return _in_application(suite, "raftkv get app/orders/count")

    first = wait_until("the application has written", count, seconds=60)
    wait_value("the application keeps writing", lambda: count() != first, True)


def _in_application(suite: Suite, script: str) -> str:
    target = ("deployment/checkout", "-n", APPLICATION_NAMESPACE)
    return suite.kubectl("exec", *target, "--", "sh", "-c", script)


LONG_SCENARIOS = (
    Scenario("production", "the production manifest serves and backs up to MinIO", production),
    Scenario("undo-from-history", "deleted and overwritten keys return", undone_from_history),
    Scenario("undo-from-backups", "keys return from a restored copy", undone_from_backups),
    Scenario("purge-and-disarm", "a secret and an alarm are removed", maintained_with_access),
    Scenario("purge-and-disarm-open", "the same without spec.access", maintained_without_access),
    Scenario("application", "it connects from another namespace", application_connected),
    Scenario("application-new-ca", "it works through a CA rotation", application_follows_rotation),
)
