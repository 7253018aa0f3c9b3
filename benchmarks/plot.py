"""Draws a member's memory and restart time against the size of its store, as SVG."""

import re
from collections.abc import Iterator, Sequence
from math import ceil, floor, log10
from typing import Final, NamedTuple

from benchmarks import growth
from benchmarks.samples import ETCD, OURS, Row

DESCRIPTION: Final = (
    "Charts of memory and restart time against the number of keys. The table below has the figures."
)
# Each has a contrast of about 4 to 1 with both white and black, so there is no background.
_TEXT_COLOR: Final = "#777777"
_COLORS: Final = {OURS: "#2878dc", ETCD: "#c85f0a"}
_DASHES: Final = ("none", "6 4")
_PANEL_WIDTH: Final = 380
_HEIGHT: Final = 300
_LEFT, _RIGHT, _TOP, _BOTTOM = 48, 340, 36, 206
_GRID_LINES_MAX: Final = 5


class _Panel(NamedTuple):
    title: str
    lines: dict[str, str]  # the label of each row in the legend


_PANELS: Final = (
    _Panel(
        "Own memory without the page cache, MiB",
        {growth.MEMORY_AFTER_WRITES: "after writes", growth.MEMORY_AFTER_RESTART: "restarted"},
    ),
    _Panel(
        "Restart to the first read, seconds",
        {growth.WARM_RESTART: "warm cache", growth.COLD_RESTART: "cold cache"},
    ),
)


def svg(rows: Sequence[Row]) -> str | None:
    """Return the plot, or None if ``rows`` lack one of its lines."""
    if not all(_by_size(rows, what) for panel in _PANELS for what in panel.lines):
        return None
    width = _PANEL_WIDTH * len(_PANELS)
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{_HEIGHT}" '
        f'viewBox="0 0 {width} {_HEIGHT}" font-family="sans-serif" font-size="13" role="img">',
        f"<title>{DESCRIPTION}</title>",
    ]
    for number, panel in enumerate(_PANELS):
        elements.append(f'<g transform="translate({number * _PANEL_WIDTH})">')
        elements += *_draw(panel, rows), "</g>"
    return "\n".join((*elements, "</svg>\n"))


def _by_size(rows: Sequence[Row], what: str) -> dict[int, Row]:
    matches = ((re.fullmatch(rf"{what}, ([\d,]+) keys", row.metric.what), row) for row in rows)
    return {int(match[1].replace(",", "")): row for match, row in matches if match}


def _draw(panel: _Panel, rows: Sequence[Row]) -> Iterator[str]:
    lines = {label: _by_size(rows, what) for what, label in panel.lines.items()}
    sizes = sorted({size for line in lines.values() for size in line})
    shown = [row for line in lines.values() for row in line.values()]
    ticks = _ticks(max(each.median for row in shown for each in row.systems.values()))

    def x(size: int) -> int:
        return round(_LEFT + (_RIGHT - _LEFT) * size / sizes[-1])

    def y(value: float) -> int:
        return round(_BOTTOM - (_BOTTOM - _TOP) * value / ticks[-1])

    yield _text(_LEFT, 18, panel.title, 'font-weight="bold"')
    for tick in ticks:
        yield f'<path d="M{_LEFT} {y(tick)}H{_RIGHT}" stroke="{_TEXT_COLOR}" opacity="0.35"/>'
        yield _text(_LEFT - 6, y(tick) + 4, f"{tick:,g}", 'text-anchor="end"')
    for size in sizes:
        yield _text(x(size), _BOTTOM + 18, f"{size:,}", 'text-anchor="middle"')
    yield _text((_LEFT + _RIGHT) // 2, _BOTTOM + 36, "keys", 'text-anchor="middle"')
    for column, (system, color) in enumerate(_COLORS.items()):
        for number, (label, line) in enumerate(lines.items()):
            stroke = f'stroke="{color}" stroke-width="2" stroke-dasharray="{_DASHES[number]}"'
            points = [(x(size), y(row.systems[system].median)) for size, row in line.items()]
            path = " ".join(f"{left} {top}" for left, top in points)
            yield f'<path d="M{path}" fill="none" {stroke}/>'
            for left, top in points:
                yield f'<circle cx="{left}" cy="{top}" r="3" fill="{color}"/>'
            left, top = 24 + 180 * column, _BOTTOM + 58 + 20 * number
            yield f'<path d="M{left} {top}h26" {stroke}/>'
            yield _text(left + 32, top + 4, f"{system}, {label}")


def _ticks(highest: float) -> list[float]:
    """Return round values from 0 to at least ``highest``."""
    power = 10 ** floor(log10(highest / _GRID_LINES_MAX))
    step = next(n * power for n in (1, 2, 5, 10, 20) if n * power * _GRID_LINES_MAX >= highest)
    return [number * step for number in range(ceil(highest / step) + 1)]


def _text(x: int, y: int, text: str, attributes: str = "") -> str:
    return f'<text x="{x}" y="{y}" fill="{_TEXT_COLOR}" {attributes}>{text}</text>'
