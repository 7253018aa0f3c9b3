"""Panel builders: a thin layer over Grafana's SDK that gives all dashboards one style."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from grafana_foundation_sdk.builders import common, prometheus, stat, statetimeline, timeseries
from grafana_foundation_sdk.builders.dashboard import (
    Dashboard,
    DashboardLink,
    DatasourceVariable,
    FieldColor,
    QueryVariable,
    Row,
    ThresholdsConfig,
)
from grafana_foundation_sdk.cog.builder import Builder
from grafana_foundation_sdk.models import dashboard as model
from grafana_foundation_sdk.models.common import (
    BigValueColorMode,
    BigValueGraphMode,
    BigValueTextMode,
    GraphTresholdsStyleMode,
    LegendDisplayMode,
    LegendPlacement,
    SortOrder,
    StackingMode,
    TooltipDisplayMode,
    VisibilityMode,
)

from observability.health import NAME, labeled

DATASOURCE: Final = model.DataSourceRef(type_val="prometheus", uid="${datasource}")
#: Grafana's range for rates: at least four times the scrape interval that the data source states.
RATE: Final = "$__rate_interval"
#: Selects the displayed cluster. A variable is empty if the nodes' series lack its label.
SELECTED: Final = f'job="$job", namespace=~"$namespace", {NAME}=~"$name"'
JOB: Final = f"{{{SELECTED}}}"
#: Selects the requests of clients, without probes, scrapes and the polls of the operator.
CLIENTS: Final = (
    f'{{{SELECTED}, route!~"/(livez|readyz|health|version|metrics|v1/status|v1/cluster).*"}}'
)
#: The state of a timeline at times for which its query has no result.
NO_DATA: Final = -1
HEIGHT: Final = 8
_COLUMNS: Final = 24

Panel = Builder[model.Panel]


@dataclass(frozen=True)
class Query:
    """A PromQL expression and the legend of its series."""

    expr: str
    legend: str = ""


def _targets(queries: Sequence[Query], *, is_instant: bool) -> list[prometheus.Dataquery]:
    targets = []
    for letter, query in zip("ABCDEFGH", queries, strict=False):
        target = (
            prometheus.Dataquery()
            .ref_id(letter)
            .datasource(DATASOURCE)
            .expr(query.expr)
            .legend_format(query.legend or "__auto")
        )
        targets.append(target.instant() if is_instant else target.range())
    return targets


def _steps(thresholds: Mapping[float | None, str]) -> ThresholdsConfig:
    steps = [model.Threshold(value=value, color=color) for value, color in thresholds.items()]
    return ThresholdsConfig().mode(model.ThresholdsMode.ABSOLUTE).steps(steps)


def _tooltip(mode: TooltipDisplayMode) -> common.VizTooltipOptions:
    """List the series in the legend's order. The SDK would put the smallest value first."""
    return common.VizTooltipOptions().mode(mode).sort(SortOrder.NONE)


def graph(
    title: str,
    description: str,
    unit: str,
    *queries: Query,
    is_stacked: bool = False,
    limit: float | None = None,
    minimum: float | None = 0.0,
) -> timeseries.Panel:
    """Build a time series panel. ``limit`` is the threshold of the corresponding alert."""
    panel = (
        timeseries.Panel()
        .title(title)
        .description(description)
        .datasource(DATASOURCE)
        .unit(unit)
        .line_width(1)
        .fill_opacity(30 if is_stacked else 8)
        .show_points(VisibilityMode.NEVER)
        .legend(
            common.VizLegendOptions()
            .display_mode(LegendDisplayMode.LIST)
            .placement(LegendPlacement.BOTTOM)
            .show_legend(True)
        )
        .tooltip(_tooltip(TooltipDisplayMode.MULTI))
    )
    if minimum is not None:
        panel = panel.min(minimum)
    if is_stacked:
        panel = panel.stacking(common.StackingConfig().mode(StackingMode.NORMAL))
    if limit is not None:
        panel = panel.thresholds(_steps({None: "green", limit: "red"})).thresholds_style(
            common.GraphThresholdsStyleConfig().mode(GraphTresholdsStyleMode.DASHED)
        )
    for target in _targets(queries, is_instant=False):
        panel = panel.with_target(target)
    return panel


def number(
    title: str,
    description: str,
    unit: str,
    query: Query,
    *,
    thresholds: Mapping[float | None, str] | None = None,
    names: Mapping[str, tuple[str, str]] | None = None,
) -> stat.Panel:
    """Build a panel with one current value. ``names`` maps values to a label and a color."""
    panel = (
        stat.Panel()
        .title(title)
        .description(description)
        .datasource(DATASOURCE)
        .unit(unit)
        .thresholds(_steps(thresholds or {None: "blue"}))
        .color_mode(BigValueColorMode.BACKGROUND if thresholds else BigValueColorMode.VALUE)
        .reduce_options(common.ReduceDataOptions().calcs(["lastNotNull"]))
    )
    if unit == "none":
        panel = panel.decimals(0)
    if names:
        panel = panel.mappings([_mapping(names)])
    for target in _targets([query], is_instant=True):
        panel = panel.with_target(target)
    return panel


def findings(title: str, description: str, expr: str, otherwise: str) -> stat.Panel:
    """Build a panel that lists the label `text` of each series in red, or else ``otherwise``."""
    listed = f"0 * count by (text) ({expr}) + 1 or on () {labeled('vector(0)', 'text', otherwise)}"
    thresholds = {None: "green", 1.0: "red"}
    return (
        number(title, description, "none", Query(listed, "{{text}}"), thresholds=thresholds)
        .text_mode(BigValueTextMode.NAME)
        .graph_mode(BigValueGraphMode.NONE)
    )


def timeline(
    title: str, description: str, expr: str, label: str, names: Mapping[str, tuple[str, str]]
) -> statetimeline.Panel:
    """Build a state timeline with a row per ``label``. ``names`` maps values to text and color."""
    # Without a series, Grafana shows an error and ignores `noValue`.
    fallback = labeled(f"vector({NO_DATA})", label, "all")
    query = Query(f"{expr} or on () {fallback}", f"{{{{{label}}}}}")
    panel = (
        statetimeline.Panel()
        .title(title)
        .description(description)
        .datasource(DATASOURCE)
        .mappings([_mapping({**names, str(NO_DATA): ("no data", "#4d4d4d")})])
        # The default mode is continuous, for which Grafana draws no legend.
        .color_scheme(FieldColor().mode(model.FieldColorModeId.FIXED))
        .show_value(VisibilityMode.NEVER)
        .row_height(0.8)
        .tooltip(_tooltip(TooltipDisplayMode.SINGLE))
        .legend(
            common.VizLegendOptions()
            .display_mode(LegendDisplayMode.LIST)
            .placement(LegendPlacement.BOTTOM)
            .show_legend(True)
        )
    )
    for target in _targets([query], is_instant=False):
        panel = panel.with_target(target)
    return panel


def _mapping(names: Mapping[str, tuple[str, str]]) -> model.ValueMap:
    options = {
        value: model.ValueMappingResult(text=text, color=color, index=index)
        for index, (value, (text, color)) in enumerate(names.items())
    }
    return model.ValueMap(options=options)


def quantile(q: float, metric: str, by: str, where: str) -> str:
    """Return the PromQL for a histogram quantile, grouped by the labels ``by``."""
    labels = f"{by}, le" if by else "le"
    return f"histogram_quantile({q}, sum by ({labels}) (rate({metric}_bucket{where}[{RATE}])))"


class Layout:
    """Arranges panels on a dashboard, row by row."""

    def __init__(self, uid: str, title: str, description: str) -> None:
        self.uid = uid
        self.title = title
        self._dashboard = (
            Dashboard(title)
            .uid(uid)
            .description(description)
            .tags(["raftkv"])
            .refresh("10s")
            .time("now-1h", "now")
            .timezone("browser")
            .editable()
            .tooltip(model.DashboardCursorSync.CROSSHAIR)
            .with_variable(DatasourceVariable("datasource").label("Data source").type("prometheus"))
        )
        self._y = 0
        self._id = 0

    def select_cluster(self) -> None:
        """Add the variables of `SELECTED`."""
        self.select("job", "Job", "raftkv_term", "job")
        self.select("namespace", "Namespace", 'raftkv_term{job="$job"}', "namespace")
        self.select("name", "Cluster", 'raftkv_term{job="$job", namespace=~"$namespace"}', NAME)

    def select(
        self, name: str, title: str, series: str, label: str, *, allows_all: bool = False
    ) -> None:
        """Add a variable that offers the values of a label."""
        variable = (
            QueryVariable(name)
            .label(title)
            .datasource(DATASOURCE)
            .query(f"label_values({series}, {label})")
            .refresh(model.VariableRefresh.ON_TIME_RANGE_CHANGED)
            .sort(model.VariableSort.ALPHABETICAL_ASC)
        )
        if allows_all:
            everything = model.VariableOption(text="All", value="$__all")
            variable = variable.multi(True).include_all(True).all_value(".*").current(everything)
        self._dashboard = self._dashboard.with_variable(variable)

    def select_counterpart(self, series: str, name_label: str) -> None:
        """Add the hidden variable `link`, which selects the cluster of ``series`` in a URL.

        The operator and the nodes have different jobs, and only a shared job labels the nodes with
        their cluster's name. Links between their dashboards therefore cannot copy the variables.
        """
        joined = f'label_join({series}, "link", ";", "job", "namespace", "{name_label}")'
        query = "var-job=$1&var-namespace=$2&var-name=$3"
        links = f'label_replace({joined}, "link", "{query}", "link", "(.*);(.*);(.*)")'
        self._dashboard = self._dashboard.with_variable(
            QueryVariable("link")
            .hide(model.VariableHide.HIDE_VARIABLE)
            .datasource(DATASOURCE)
            .query(f"query_result(count by (link) ({links}))")
            .regex('/link="([^"]*)"/')
            .refresh(model.VariableRefresh.ON_TIME_RANGE_CHANGED)
            .sort(model.VariableSort.ALPHABETICAL_ASC)
        )

    def link(self, other: Layout, *, has_same_variables: bool) -> None:
        """Add a link that keeps the data source, the cluster and the time range."""
        query = "" if has_same_variables else "?${datasource:queryparam}&${link:raw}"
        self._dashboard = self._dashboard.link(
            DashboardLink(other.title.removeprefix("RaftKV / "))
            .type(model.DashboardLinkType.LINK)
            .icon("dashboard")
            .url(f"/d/{other.uid}{query}")
            .include_vars(has_same_variables)
            .keep_time(True)
        )

    def heading(self, title: str) -> None:
        """Add a section heading."""
        self._dashboard = self._dashboard.with_row(
            Row(title).grid_pos(model.GridPos(x=0, y=self._y, w=_COLUMNS, h=1))
        )
        self._y += 1

    def row(
        self,
        *panels: timeseries.Panel | stat.Panel | statetimeline.Panel,
        height: int = HEIGHT,
        widths: Sequence[int] = (),
    ) -> None:
        """Add a row of panels. ``widths`` are relative, and by default equal."""
        widths = widths or [1] * len(panels)
        for number_in_row, panel in enumerate(panels):
            self._id += 1
            # Whole columns, which together fill the row.
            left = sum(widths[:number_in_row]) * _COLUMNS // sum(widths)
            right = sum(widths[: number_in_row + 1]) * _COLUMNS // sum(widths)
            placed = panel.id(self._id).grid_pos(
                model.GridPos(x=left, y=self._y, w=right - left, h=height)
            )
            self._dashboard = self._dashboard.with_panel(placed)
        self._y += height

    def build(self) -> model.Dashboard:
        """Return the dashboard, ready for the SDK's encoder."""
        dashboard = self._dashboard.build()
        # The SDK gives every heading the ID 0, and Grafana derives the keys of its grid from IDs.
        headings = [item for item in dashboard.panels or () if isinstance(item, model.RowPanel)]
        for number_of_heading, heading in enumerate(headings, start=self._id + 1):
            heading.id_val = number_of_heading
        return dashboard
