"""Dashboards and rules match their source, use existing metrics, and have runbooks."""

import json
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from observability.__main__ import outdated
from observability.alerts import ALERTS, CLUSTER_ALERTS, OPERATOR_ALERTS
from observability.dashboards import dashboards
from raftkv.server.metrics import Metrics
from raftkv_operator.controller.metrics import Metrics as OperatorMetrics
from tools import manifests

PAGE = (Path(__file__).parents[2] / "docs" / "alerts.md").read_text()
DASHBOARDS = {name: json.loads(text) for name, text in dashboards().items()}
_METRIC = re.compile(r"\b(?:raftkv|process)_[a-z_]+")
# Generic process metrics.
_SUFFIXES = ("_bucket", "_count", "_sum")


def test_generated_chart_files_are_current() -> None:
    """If this fails, run `make dashboards`."""
    assert outdated() == []


def known_metrics() -> set[str]:
    metrics = Metrics()
    metrics.show_frames_dropped({})
    families = [*metrics.registry.collect(), *OperatorMetrics().registry.collect()]
    return {
        f"{family.name}_total" if family.type == "counter" else family.name for family in families
    }


def queries(dashboard: dict[str, Any]) -> list[str]:
    return [target["expr"] for panel in panels(dashboard) for target in panel["targets"]]


def panels(dashboard: dict[str, Any]) -> list[dict[str, Any]]:
    return [panel for panel in dashboard["panels"] if panel["type"] != "row"]


def test_dashboards_and_alerts_query_existing_metrics() -> None:
    known = known_metrics()
    asked = [expr for dashboard in DASHBOARDS.values() for expr in queries(dashboard)]
    for expr in [*asked, *(alert.expr for alert in ALERTS)]:
        names = set(_METRIC.findall(expr))
        for name in names:
            family = next((name.removesuffix(end) for end in _SUFFIXES if name.endswith(end)), name)
            assert family in known or name in known, expr


def test_every_metric_is_on_a_dashboard_or_in_an_alert() -> None:
    text = "\n".join(expr for page in DASHBOARDS.values() for expr in queries(page))
    text += "\n" + "\n".join(alert.expr for alert in ALERTS)
    ours = {name for name in known_metrics() if name.startswith("raftkv_")}
    unseen = {name for name in ours if not re.search(rf"\b{name}(_bucket|_count|_sum)?\b", text)}
    assert unseen == {
        # Intended for ad hoc queries.
        "raftkv_build_info",
        "raftkv_handler_wait_seconds_total",
        "raftkv_operator_build_info",
        "raftkv_state",
        "raftkv_is_leader",
        "raftkv_peer_connections_refused_total",
        "raftkv_tls_handshakes_failed_total",
        "raftkv_reloads_total",
        "raftkv_certificate_expiry_timestamp_seconds",
        "raftkv_audit_lines_lost_total",
        "raftkv_log_lines_lost_total",
    }


@pytest.mark.parametrize("name", sorted(DASHBOARDS))
def test_dashboard_can_be_imported_anywhere(name: str) -> None:
    """No data source is hard-coded, and panels do not overlap."""
    dashboard = DASHBOARDS[name]
    variables = [item["name"] for item in dashboard["templating"]["list"]]
    assert variables == ["datasource", "job", "namespace", "name", "link"]
    assert dashboard["uid"].startswith("raftkv-")
    taken: set[tuple[int, int]] = set()
    for panel in panels(dashboard):
        assert panel["datasource"] == {"type": "prometheus", "uid": "${datasource}"}
        assert panel["description"]
        place = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(place["x"], place["x"] + place["w"])
            for y in range(place["y"], place["y"] + place["h"])
        }
        assert not cells & taken, panel["title"]
        assert max(x for x, _ in cells) < 24
        taken |= cells
    assert all("$job" in query for query in queries(dashboard))


@pytest.mark.parametrize("name", sorted(DASHBOARDS))
def test_variables_have_no_id(name: str) -> None:
    """Grafana may store variables by `id`, and then keeps one of those that share it."""
    assert [item["name"] for item in DASHBOARDS[name]["templating"]["list"] if "id" in item] == []


@pytest.mark.parametrize("name", sorted(DASHBOARDS))
def test_each_panel_and_heading_has_its_own_id(name: str) -> None:
    """Grafana derives the keys of its grid from them."""
    ids = [panel["id"] for panel in DASHBOARDS[name]["panels"]]
    assert sorted(ids) == list(range(1, len(ids) + 1))


@pytest.mark.parametrize("name", sorted(DASHBOARDS))
def test_no_unsuitable_default_of_the_sdk_is_written(name: str) -> None:
    dashboard = DASHBOARDS[name]
    assert "style" not in dashboard
    assert dashboard["annotations"] == {"list": []}
    for variable in dashboard["templating"]["list"]:
        assert not variable.keys() & {"auto", "auto_count", "auto_min"}
    tooltips = [panel["options"].get("tooltip") for panel in panels(dashboard)]
    assert {tooltip["sort"] for tooltip in tooltips if tooltip} == {"none"}


@pytest.mark.parametrize("name", sorted(DASHBOARDS))
def test_first_row_says_whether_clients_are_served_and_why_not(name: str) -> None:
    first, second = panels(DASHBOARDS[name])[:2]
    assert (first["title"], second["gridPos"]["y"]) == ("Clients", 0)
    assert second["title"].endswith("and cause")


def test_request_panels_count_neither_probes_nor_polls() -> None:
    asked = queries(DASHBOARDS["cluster.json"]) + queries(DASHBOARDS["latency.json"])
    selectors = re.findall(r"raftkv_http_request\w+\{([^}]*)\}", "\n".join(asked))
    unfiltered = [each for each in selectors if not re.search(r'route[=!]~|code="507"', each)]
    assert unfiltered == []
    (excluded,) = set(re.findall(r'route!~"([^"]*)"', "\n".join(selectors)))
    routes = ("/livez", "/readyz", "/health", "/metrics", "/v1/status", "/v1/cluster", "/v1/txn")
    assert [route for route in routes if not re.fullmatch(excluded, route)] == ["/v1/txn"]


def test_every_alert_has_a_runbook() -> None:
    sections = {
        found.group(1): found.group(2)
        for found in re.finditer(
            r"^### (RaftKV\w+)\n(.*?)(?=^#|\Z)", PAGE, re.MULTILINE | re.DOTALL
        )
    }
    assert list(sections) == [alert.name for alert in ALERTS]
    for alert in ALERTS:
        text = sections[alert.name]
        assert alert.severity in text
        assert f"`{alert.hold}`" in text
        parts = re.findall(r"^\*\*(\w+)\.\*\*", text, re.MULTILINE)
        assert parts == ["Meaning", "Impact", "Diagnosis", "Remedy"], alert.name
        assert re.search(r"```sh\n.*kubectl ", text), alert.name


@pytest.mark.skipif(not manifests.has_helm(), reason="helm is not installed")
def test_chart_renders_rules_and_dashboards() -> None:
    values = "prometheusRule.enabled=true,dashboards.enabled=true"
    text = manifests.render_chart("--set", f"{values},prometheusRule.for.RaftKVNodeDown=7m")
    objects = [item for item in yaml.safe_load_all(text) if item]
    (rule,) = [item for item in objects if item["kind"] == "PrometheusRule"]
    found = {rule["alert"]: rule for group in rule["spec"]["groups"] for rule in group["rules"]}
    assert found == {
        alert.name: alert.rule("7m" if alert.name == "RaftKVNodeDown" else None) for alert in ALERTS
    }
    maps = [item for item in objects if item["kind"] == "ConfigMap"]
    assert all(item["metadata"]["labels"]["grafana_dashboard"] == "1" for item in maps)
    shown = {key: json.loads(text) for item in maps for key, text in item["data"].items()}
    assert shown == {f"raftkv-{name}": dashboard for name, dashboard in DASHBOARDS.items()}


@pytest.mark.skipif(not manifests.has_helm(), reason="helm is not installed")
@pytest.mark.parametrize("value", ["for.NoSuch=7m", "disabled.NoSuch=true"])
def test_chart_rejects_a_value_for_an_unknown_alert(value: str) -> None:
    options = ("--set", f"prometheusRule.enabled=true,prometheusRule.{value}")
    with pytest.raises(subprocess.CalledProcessError) as failed:
        manifests.render_chart(*options)
    assert "there is no alert NoSuch" in failed.value.stderr


def chart_objects(kind: str, **values: object) -> list[dict[str, Any]]:
    options = [f"--set-json={name}={json.dumps(value)}" for name, value in values.items()]
    items = yaml.load_all(manifests.render_chart(*options), yaml.CSafeLoader)
    return [item for item in items if item and item["kind"] == kind]


@pytest.mark.skipif(not manifests.has_helm(), reason="helm is not installed")
def test_chart_omits_disabled_alerts_and_a_group_without_any() -> None:
    first, *kept = (alert.name for alert in CLUSTER_ALERTS)
    disabled = {first: True, kept[0]: False} | {alert.name: True for alert in OPERATOR_ALERTS}
    (item,) = chart_objects(
        "PrometheusRule", prometheusRule={"enabled": True, "disabled": disabled}
    )
    (group,) = item["spec"]["groups"]
    assert [rule["alert"] for rule in group["rules"]] == kept


@pytest.mark.skipif(not manifests.has_helm(), reason="helm is not installed")
def test_runbook_url_leads_to_the_section_of_each_alert() -> None:
    url = "https://manual.example/docs/alerts.html"
    (item,) = chart_objects("PrometheusRule", prometheusRule={"enabled": True, "runbookUrl": url})
    rules = [rule for group in item["spec"]["groups"] for rule in group["rules"]]
    links = [rule["annotations"]["runbook_url"] for rule in rules]
    assert links == [f"{url}#{alert.name.lower()}" for alert in ALERTS]


@pytest.mark.skipif(not manifests.has_helm(), reason="helm is not installed")
@pytest.mark.parametrize(("given", "used"), [("", manifests.NAMESPACE), ("grafana", "grafana")])
def test_dashboards_go_to_the_chosen_namespace(given: str, used: str) -> None:
    maps = chart_objects("ConfigMap", dashboards={"enabled": True, "namespace": given})
    assert {item["metadata"]["namespace"] for item in maps} == {used}
