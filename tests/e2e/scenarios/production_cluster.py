"""The cluster of manifests/production-cluster.yaml, created from the text of docs/production.md."""

import json
import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy
from datetime import UTC, datetime
from pathlib import Path

from tests.e2e import minio
from tests.e2e.client import Client
from tests.e2e.kubectl import JsonObject, NotYetError, wait_until
from tests.e2e.raft_cluster import RaftCluster, is_ready
from tests.e2e.runbook import ROOT, Runbook, sample_of
from tests.e2e.scenarios.network import install_monitoring_crd
from tests.e2e.scenarios.steps import require_equal, require_in, wait_value
from tests.e2e.suite import CLUSTERS_NAMESPACE, PRODUCTION_NAMESPACE, Suite

_PAGE = "production.md"
_BUCKET = "shop-backups"


def need_production(suite: Suite, namespace: str = PRODUCTION_NAMESPACE) -> RaftCluster:
    """Follow the recipe, unless an earlier scenario has. The suite's clients stay locked out."""
    demo = RaftCluster(suite.kubectl, suite.client, namespace, "demo", suite.image)
    if suite.kubectl.find("namespace", namespace) is None:
        prepare_namespace(suite, demo)
        minio.remove(suite.kubectl, CLUSTERS_NAMESPACE, backups_of(demo))  # of an earlier scenario
        create_cluster(demo, copy_manifest(demo))
    return demo


def as_administrator(suite: Suite, demo: RaftCluster) -> tuple[Suite, RaftCluster]:
    """Return a suite and a handle whose clients run in the cluster's namespace, with a token."""
    client = Client(suite.kubectl, demo.namespace, suite.image)
    client.start()
    return as_account(suite, demo, client, f"{demo.name}-admin")


def as_account(
    suite: Suite, demo: RaftCluster, client: Client, account: str
) -> tuple[Suite, RaftCluster]:
    """Return a suite and a handle in which ``client`` uses TLS and the token of ``account``."""
    kubectl, where = suite.kubectl, ("-n", demo.namespace)
    inside = copy(suite)
    inside.client = client
    audience = f"--audience=raftkv.io/{demo.namespace}/{demo.name}"
    client.log_in(
        ca=kubectl.get("configmap", f"{demo.name}-ca", *where)["data"]["ca.crt"],
        token=kubectl("create", "token", account, audience, *where).strip(),
    )
    handle = RaftCluster(kubectl, client, demo.namespace, demo.name, demo.image, scheme="https")
    return inside, handle


# ---- the recipe's steps ---------------------------------------------------------------------


def prepare_namespace(suite: Suite, demo: RaftCluster, **mistakes: str) -> dict[str, str]:
    """Follow the steps before the cluster. Return the Secret's values without ``mistakes``."""
    kubectl = suite.kubectl
    suite.need_operator()
    suite.create_namespace(CLUSTERS_NAMESPACE)
    for kind in ("PodMonitor", "ServiceMonitor", "PrometheusRule"):
        install_monitoring_crd(suite, kind)
    policy = (
        sample_of(_PAGE, "json").replace("BUCKET", _BUCKET).replace("NAMESPACE", demo.namespace)
    )
    access = minio.start(kubectl, CLUSTERS_NAMESPACE, _BUCKET, policy)
    documented = re.findall(r"(?m)^(\w+)=", sample_of(_PAGE, "ini"))
    require_equal("the variables of the Secret", set(documented), set(access))
    with clone() as folder:
        config = folder / "kubeconfig"  # a copy, because the recipe changes its namespace
        config.write_text(kubectl("config", "view", "--minify", "--flatten"))
        install = Runbook("Install the operator", demo, _PAGE)
        try:
            install.run_last(cwd=folder, KUBECONFIG=str(config), **_variables(demo))
        finally:
            suite.create_namespace(demo.namespace)  # marks it for the clean-up
        lines = (f"{name}={value}\n" for name, value in (access | mistakes).items())
        (folder / "backup-store.env").write_text("".join(lines))
        Runbook("Give access to the bucket", demo, _PAGE).run_last(cwd=folder)
    return access


def copy_manifest(demo: RaftCluster, source: Path = ROOT) -> str:
    """Return the recipe's `demo.yaml`, made from the manifest in ``source``."""
    with clone(source) as folder:
        Runbook("Create the cluster", demo, _PAGE).run_next(cwd=folder, **_variables(demo))
        return (folder / "demo.yaml").read_text()


def create_cluster(demo: RaftCluster, manifest: str) -> None:
    """Apply ``manifest`` as `demo.yaml` on the first day, and check the cluster."""
    create = Runbook("Create the cluster", demo, _PAGE)
    create.skip_next()
    with clone() as folder:
        (folder / "demo.yaml").write_text(manifest)
        message = create.run_next(cwd=folder)
    require_in(f"there is no verified backup in {backups_of(demo)}", message)
    require_in(f"raftkv.io/start-empty={demo.object()['metadata']['uid']}", message)
    demo.wait_condition("Available", "False", seconds=0)
    create.run_last()
    check_cluster(demo)


def recover_cluster(demo: RaftCluster, manifest: str) -> None:
    """Apply ``manifest`` as after a disaster, and check the cluster."""
    with clone() as folder:
        (folder / "demo.yaml").write_text(manifest)
        Runbook("Recover from a disaster", demo, _PAGE).run_last(cwd=folder)
    check_cluster(demo)


def run_drill(demo: RaftCluster) -> str:
    return Runbook("Run a drill", demo, _PAGE).run_last(**_variables(demo))


def check_cluster(demo: RaftCluster) -> None:
    check = Runbook("Check it", demo, _PAGE)
    require_in("hello", check.run_next())
    require_in(backups_of(demo), check.run_last())


def _variables(demo: RaftCluster) -> dict[str, str]:
    repository, _, tag = demo.image.rpartition(":")
    return {"REPOSITORY": repository, "TAG": tag, "BUCKET": _BUCKET}


@contextmanager
def clone(source: Path = ROOT) -> Iterator[Path]:
    """Provide a stand-in for the reader's clone, in which the commands may create files."""
    with tempfile.TemporaryDirectory() as folder:
        for name in ("charts", "manifests"):
            Path(folder, name).symlink_to(source / name)
        yield Path(folder)


# ---- its backups ----------------------------------------------------------------------------


def backups_of(demo: RaftCluster) -> str:
    return f"s3://{_BUCKET}/raftkv/{demo.namespace}/{demo.name}"


def list_backups(demo: RaftCluster) -> list[JsonObject]:
    return list(json.loads(in_archiver(demo, "backups", backups_of(demo), "-o", "json")))


def in_archiver(demo: RaftCluster, *args: str) -> str:
    target = (f"deployment/{demo.name}-archive", "-n", demo.namespace)
    return demo.kubectl("exec", *target, "--", "raftkv", *args)


def wait_archived(demo: RaftCluster) -> str:
    """Return a restorable time after all writes so far. The archiver has this machine's clock."""
    now = datetime.now(UTC)

    def require_later() -> str:
        ends = [span["to"] for backup in list_backups(demo) for span in backup["moments"]]
        # A change is dated up to a second after its write.
        if not ends or (datetime.fromisoformat(max(ends)) - now).total_seconds() < 1:
            raise NotYetError(f"it ends at {ends}")
        return str(max(ends))

    return wait_until("the archive is current", require_later, seconds=120, interval_seconds=5)


def wait_healthy(demo: RaftCluster) -> None:
    """Wait until nothing is wrong, and one archiver has all writes so far."""
    demo.wait_condition("Degraded", "False", seconds=60)
    wait_for_archiver(demo)
    wait_archived(demo)
    demo.wait_condition("BackedUp", "True", "Verified", seconds=60)


def wait_for_archiver(demo: RaftCluster) -> None:
    wait_value("one archiver is ready", lambda: [*map(is_ready, demo.archivers())], [True], 120)
