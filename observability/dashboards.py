"""The list of dashboards."""

import json
from itertools import permutations
from typing import Final

from grafana_foundation_sdk.cog.encoder import JSONEncoder

from observability.cluster import cluster
from observability.node import latency, storage, watches
from observability.operator import operator
from observability.panels import Layout

# The SDK writes these into every variable. Its `id` is the same for all of them, and Grafana may
# then keep only the last variable. The others apply only to variables of the type `interval`.
_VARIABLE_DEFAULTS: Final = ("id", "auto", "auto_count", "auto_min")


def dashboards() -> dict[str, str]:
    """Return the JSON of each dashboard, by file name."""
    pages = {
        "cluster": cluster(),
        "latency": latency(),
        "storage": storage(),
        "watches": watches(),
        "operator": operator(),
    }
    for page, other in permutations(pages.values(), 2):
        page.link(other, has_same_variables=pages["operator"] not in (page, other))
    return {f"{name}.json": _encode(page) for name, page in pages.items()}


def _encode(page: Layout) -> str:
    """Return the JSON without the unsuitable defaults that the SDK's builders cannot unset."""
    dashboard = json.loads(JSONEncoder().encode(page.build()))
    del dashboard["style"]  # the theme is the user's choice
    dashboard["annotations"] = {"list": []}  # the SDK omits the list
    for variable in dashboard["templating"]["list"]:
        for name in _VARIABLE_DEFAULTS:
            del variable[name]
        # A hidden variable follows from the others, and must not be passed to another dashboard.
        variable["skipUrlSync"] = bool(variable["hide"])
    return json.dumps(dashboard, sort_keys=True, indent=2) + "\n"
