"""Dashboards and alerts as Python code. `make dashboards` writes them into the chart.

`alerts` has the rules. `cluster`, `node` and `operator` build the dashboards from `panels`, which
wraps Grafana's typed SDK. `draw` renders a dashboard without Grafana, for the docs. None of this is
in the image.
"""
