"""The dashboards' JSON suits the way in which Grafana treats timelines, rates and links."""

import json
import re

import pytest

from observability.dashboards import dashboards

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
