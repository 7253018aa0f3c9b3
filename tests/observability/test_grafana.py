"""The dashboards' JSON suits the way in which Grafana treats timelines, rates and links."""

import json
import re
import textwrap
from pathlib import Path

import pytest
import yaml

from observability.dashboards import dashboards

MANUAL = (Path(__file__).parents[2] / "docs" / "monitoring.md").read_text()
DASHBOARDS = {name: json.loads(text) for name, text in dashboards().items()}
PANELS = [
    panel for page in DASHBOARDS.values() for panel in page["panels"] if panel["type"] != "row"
]
each_timeline = pytest.mark.parametrize(
    "panel",
    [panel for panel in PANELS if panel["type"] == "state-timeline"],
    ids=lambda panel: panel["title"],
)


@each_timeline
def test_timeline_has_a_legend_of_its_states(panel):
    """The default color mode has no legend, and that of thresholds lists numbers."""
    assert panel["fieldConfig"]["defaults"].get("color") == {"mode": "fixed"}
    assert panel["options"]["legend"]["showLegend"]


@each_timeline
def test_timeline_always_has_a_series(panel):
    """Without one, Grafana shows an error, and not `noValue`."""
    defaults, (target,) = panel["fieldConfig"]["defaults"], panel["targets"]
    assert "noValue" not in defaults
    fallback = re.search(
        r'or on \(\) label_replace\(vector\((\S+)\), "(\w+)"[^()]*\)$', target["expr"]
    )
    assert fallback
    value, label = fallback.groups()
    assert defaults["mappings"][0]["options"][value]["text"] == "no data"
    assert target["legendFormat"] == f"{{{{{label}}}}}"


def test_static_example_scrapes_as_often_as_the_data_source_assumes():
    """By default, `$__rate_interval` can be a minute, and Prometheus scrapes once a minute."""
    (example,) = re.findall(r"^    scrape_configs:\n(?:    .*\n)+", MANUAL, re.MULTILINE)
    (job,) = yaml.safe_load(textwrap.dedent(example))["scrape_configs"]
    assert job.get("scrape_interval") == "15s"
    assert "`jsonData.timeInterval`" in MANUAL


def test_rates_follow_the_scrape_interval_of_the_data_source():
    """An interval of the panel or of its query would replace the data source's."""
    targets = [target for panel in PANELS for target in panel["targets"]]
    ranges = re.findall(r"\brate\(.*?\[(.*?)\]", "\n".join(each["expr"] for each in targets))
    assert set(ranges) == {"$__rate_interval"}
    assert [each for each in (*PANELS, *targets) if "interval" in each] == []


def test_no_panel_explains_an_empty_rate():
    """A rate is also empty if its range holds only one scrape."""
    explaining = [
        panel["title"]
        for panel in PANELS
        if "noValue" in panel["fieldConfig"]["defaults"]
        and any("$__rate_interval" in target["expr"] for target in panel["targets"])
    ]
    assert explaining == []


@pytest.mark.parametrize("name", sorted(DASHBOARDS))
def test_dashboard_links_to_the_others_with_its_cluster_and_time_range(name):
    page = DASHBOARDS[name]
    links = {link["url"].partition("?")[0]: link for link in page.get("links", [])}
    others = {f"/d/{other['uid']}" for other in DASHBOARDS.values() if other is not page}
    assert links.keys() == others
    for path, link in links.items():
        assert (link["type"], link["keepTime"]) == ("link", True)
        # `job` is the operator's on one side, and Grafana keeps any value that a URL gives it.
        is_crossing = "/d/raftkv-operator" in (path, f"/d/{page['uid']}")
        assert link["includeVars"] is not is_crossing
        query = "${datasource:queryparam}&${link:raw}" if is_crossing else ""
        assert link["url"].partition("?")[2] == query


@pytest.mark.parametrize("name", sorted(DASHBOARDS))
def test_variable_for_links_is_hidden_and_never_taken_from_a_url(name):
    variable = DASHBOARDS[name]["templating"]["list"][-1]
    assert (variable["name"], variable["hide"], variable["skipUrlSync"]) == ("link", 2, True)
    line = '{link="var-job=a/b&var-name="} 1 1700000000000'  # as `query_result` returns a series
    assert re.findall(variable["regex"].strip("/"), line) == ["var-job=a/b&var-name="]


def test_no_fallback_series_lacks_a_name():
    """A bare `vector` has none of the labels that the legend refers to."""
    nameless = [
        panel["title"]
        for panel in PANELS
        for target in panel["targets"]
        if "{{" in target["legendFormat"] and re.search(r"vector\([^()]*\)$", target["expr"])
    ]
    assert nameless == []
