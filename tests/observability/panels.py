"""Runs the dashboards' queries against Prometheus."""

import json
import math
from string import Template
from typing import Any

from observability.__main__ import DASHBOARDS
from observability.panels import NO_DATA
from tests.observability.prometheus import Prometheus

#: Replaces Grafana's variable. It must span more than four scrapes.
RATE_INTERVAL = "30s"


def panels(dashboard: str) -> list[dict[str, Any]]:
    """Return the panels of a dashboard, excluding rows."""
    found = json.loads((DASHBOARDS / f"{dashboard}.json").read_text())["panels"]
    return [panel for panel in found if panel["type"] != "row"]


def link_query(dashboard: str) -> str:
    """Return the PromQL of the variable that selects the cluster on a linked dashboard."""
    variables = json.loads((DASHBOARDS / f"{dashboard}.json").read_text())["templating"]["list"]
    (query,) = [str(each["query"]) for each in variables if each["name"] == "link"]
    return query.removeprefix("query_result")


def expressions(
    panel: dict[str, Any],
    job: str,
    namespace: str = ".*",
    name: str = ".*",
    rate_interval: str = RATE_INTERVAL,
) -> list[str]:
    """Return the panel's queries as Grafana would send them."""
    variables = {"job": job, "namespace": namespace, "name": name, "__rate_interval": rate_interval}
    return [Template(target["expr"]).safe_substitute(variables) for target in panel["targets"]]


async def values(
    prometheus: Prometheus, panel: dict[str, Any], expr: str, seconds: float
) -> list[float]:
    """Return the values of all series, excluding NaN and a timeline's "no data"."""
    series = await prometheus.query_range(expr, seconds)
    found = [float(text) for item in series for _, text in item["values"]]
    no_data = NO_DATA if panel["type"] == "state-timeline" else None
    return [value for value in found if not math.isnan(value) and value != no_data]


async def empty_panels(prometheus: Prometheus, dashboard: str, job: str) -> list[str]:
    """Return the panels with a query that had no data in the last minute."""
    return [
        f"{dashboard} / {panel['title']}: {expr}"
        for panel in panels(dashboard)
        for expr in expressions(panel, job)
        if not await values(prometheus, panel, expr, 60.0)
    ]


async def panel_values(
    prometheus: Prometheus, dashboard: str, title: str, job: str, seconds: float
) -> list[float]:
    """Return a panel's values for the last ``seconds``."""
    found = [panel for panel in panels(dashboard) if panel["title"] == title]
    assert found, f"{dashboard} has no panel {title!r}"
    return [
        value
        for panel in found
        for expr in expressions(panel, job)
        for value in await values(prometheus, panel, expr, seconds)
    ]
