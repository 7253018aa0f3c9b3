"""The manual's commands for Kubernetes are tested, and its monitoring setup labels everything."""

import re
from pathlib import Path

import pytest
import yaml

from raftkv_operator.model.cluster import parse_cluster
from raftkv_operator.resources import pod_monitor
from tests.e2e.operator_install import EXAMPLE
from tests.e2e.runbook import ROOT, blocks_of
from tools import manifests


def monitoring_setup() -> list[str]:
    """Return the chart's values, and the addition to a cluster."""
    page = (ROOT / "docs" / "monitoring.md").read_text()
    return re.findall(r"```yaml\n(.*?)```", page, re.DOTALL)


@pytest.mark.parametrize(
    "page",
    [
        "maintenance.md",
        "troubleshooting.md",
        "production.md",
        "connect.md",
        "undo.md",
        "backup-encryption.md",
    ],
)
def test_a_scenario_runs_every_runbook(page: str) -> None:
    sources = "".join(path.read_text() for path in Path(__file__).parent.glob("scenarios/*.py"))
    used = set(re.findall(r'Runbook\("([^"]+)"', sources))
    assert blocks_of(page)
    assert blocks_of(page).keys() - used == set()


def test_pod_monitor_gets_the_release_label() -> None:
    item = yaml.safe_load(EXAMPLE.read_text())
    item["metadata"] |= {"namespace": "default", "uid": "u"}
    item["spec"] |= yaml.safe_load(monitoring_setup()[1])["spec"]
    cluster = parse_cluster(item)
    assert cluster.spec.monitoring.pod_monitor
    assert pod_monitor.build(cluster)["metadata"]["labels"] == {"release": "prometheus"}


@pytest.mark.e2e  # runs with the tests that have helm
@pytest.mark.skipif(not manifests.has_helm(), reason="helm is not installed")
def test_chart_gives_its_monitor_and_rules_the_release_label(tmp_path: Path) -> None:
    values = tmp_path / "values.yaml"
    values.write_text(monitoring_setup()[0])
    releases = {
        item["kind"]: item["metadata"]["labels"].get("release")
        for item in yaml.safe_load_all(manifests.render_chart("--values", str(values)))
        if item and item["apiVersion"].startswith("monitoring.coreos.com/")
    }
    assert releases == {"ServiceMonitor": "prometheus", "PrometheusRule": "prometheus"}
