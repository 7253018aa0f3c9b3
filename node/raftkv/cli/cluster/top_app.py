"""The Textual application behind `raftkv top`."""

import asyncio
import time
from contextlib import suppress
from datetime import UTC, datetime
from typing import ClassVar, Final, override

from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import BindingType
from textual.coordinate import Coordinate
from textual.css.query import NoMatches
from textual.widgets import DataTable, Footer, RichLog, Static

from raftkv.cli.cluster.view import (
    HEADER,
    Event,
    History,
    PollFunction,
    Row,
    Sample,
    cells,
    summary_of,
)
from raftkv.cli.support.printing import one_line
from raftkv.client import ClientError

_STYLES: Final = {
    "leader": "bold cyan",
    "follower": "green",
    "learner": "magenta",
    "pre_candidate": "yellow",
    "candidate": "yellow",
    "silent": "bold red",
}
_NUMBERS: Final = range(2, 9)  # right-aligned columns


class Top(App[None]):
    TITLE: str | None = "raftkv top"
    ENABLE_COMMAND_PALETTE = False
    CSS = """
    Screen { layout: vertical; }
    #summary { height: auto; padding: 0 1; text-style: bold; }
    #summary.bad { background: $error; color: $text; }
    #node { height: auto; padding: 0 1; color: $text-muted; }
    #members { height: auto; max-height: 60%; margin: 1 0; }
    #events { height: 1fr; border-top: solid $primary; padding: 0 1; border-title-color: $text; }
    #events:focus { border-top: solid $accent; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        ("q", "quit", "Quit"),
        ("s", "sort", "Sort"),
        ("r", "reverse", "Reverse"),
        ("p", "pause", "Pause"),
        ("d", "theme", "Dark/light"),
        ("tab", "app.focus_next", "Members/events"),
    ]

    def __init__(self, poll: PollFunction, *, interval_seconds: float = 1.0) -> None:
        super().__init__()
        self._poll = poll
        self._interval_seconds = interval_seconds
        self._history = History()
        self._sorted_by = 0
        self._is_reversed = False
        self._is_paused = False
        self._failing_since: float | None = None
        self._logged: list[Event] = []

    @override
    def compose(self) -> ComposeResult:
        yield Static("connecting", id="summary", markup=False)
        yield Static("", id="node", markup=False)
        yield DataTable[Text](id="members", cursor_type="row", zebra_stripes=True)
        yield RichLog(id="events", wrap=True, markup=False, max_lines=500)
        yield Footer()

    def on_mount(self) -> None:
        table = self._table
        for number, title in enumerate(HEADER):
            table.add_column(self._title(number, title), key=str(number))
        table.focus()
        self.query_one("#events", RichLog).border_title = "events"
        self.run_worker(self._poll_until_exit(), exclusive=True)

    @property
    def _table(self) -> DataTable[Text]:
        return self.query_one("#members", DataTable)

    async def _poll_until_exit(self) -> None:
        with suppress(NoMatches):  # the widgets are gone during shutdown
            await self._poll_forever()

    async def _poll_forever(self) -> None:
        while True:
            started = time.monotonic()
            if not self._is_paused:
                try:
                    self.show(await self._poll())
                except ClientError as error:
                    self._failed(error)
            await asyncio.sleep(max(0.05, self._interval_seconds - (time.monotonic() - started)))

    def show(self, sample: Sample) -> None:
        self._failing_since = None
        self._history.record(sample)
        summary = summary_of(sample.cluster, self._history.rows)
        self._set_summary(summary.text, is_healthy=summary.is_healthy)
        status = sample.status
        self.query_one("#node", Static).update(
            f"from {one_line(status['name'])} at {sample.endpoint.origin()}"
            f" · revision {status['revision']:,} · {status['keys']:,} keys"
            f" · {status['db_bytes'] / 2**20:,.1f} MiB on disk"
            f" · {status['pending_requests']:,} pending requests"
        )
        self._show_rows()
        self._show_events()

    def _failed(self, error: ClientError) -> None:
        self._failing_since = self._failing_since or time.time()
        self._set_summary(
            f"NO RESPONSE since {_clock(self._failing_since)}: {error}", is_healthy=False
        )

    def _set_summary(self, text: str, *, is_healthy: bool) -> None:
        line = self.query_one("#summary", Static)
        line.update(f"{one_line(text)}{'  [paused]' if self._is_paused else ''}")
        line.set_class(not is_healthy, "bad")

    def _show_rows(self) -> None:
        table = self._table
        rows = sorted(self._history.rows, key=self._key, reverse=self._is_reversed)
        at = table.cursor_row
        names = [row.name for row in rows]
        if names == [str(key.value) for key in table.rows]:
            for number, row in enumerate(rows):
                for column, cell in enumerate(_texts(row)):
                    coordinate = Coordinate(number, column)
                    if table.get_cell_at(coordinate) != cell:
                        table.update_cell_at(coordinate, cell, update_width=True)
            return
        table.clear()
        for row in rows:
            table.add_row(*_texts(row), key=row.name)
        table.move_cursor(row=min(at, len(rows) - 1))

    def _key(self, row: Row) -> tuple[bool, object, str]:
        value = row[self._sorted_by]
        return (value is None, 0 if value is None else value, row.name)

    def _show_events(self) -> None:
        log = self.query_one("#events", RichLog)
        events = self._history.events
        new = [event for event in events if event not in self._logged]
        if new and self._logged and new[0].at < self._logged[-1].at:
            log.clear()  # an event arrived out of order
            new = events
        for event in new:
            log.write(Text.assemble((_clock(event.at), "dim"), "  ", one_line(event.text)))
        self._logged = list(events)

    def _title(self, number: int, title: str) -> Text:
        mark = (" ▼" if self._is_reversed else " ▲") if number == self._sorted_by else ""
        return Text(title + mark, justify="right" if number in _NUMBERS else "left")

    def _sort(self) -> None:
        for number, column in enumerate(self._table.columns.values()):
            column.label = self._title(number, HEADER[number])
        self._table.clear()
        self._show_rows()

    def action_sort(self) -> None:
        self._sorted_by = (self._sorted_by + 1) % (len(HEADER) - 1)
        self._sort()

    def action_reverse(self) -> None:
        self._is_reversed = not self._is_reversed
        self._sort()

    def action_pause(self) -> None:
        self._is_paused = not self._is_paused
        line = self.query_one("#summary", Static)
        line.set_class(False, "bad")
        if self._is_paused:
            line.update("PAUSED: press p to resume")

    def action_theme(self) -> None:
        self.theme = "textual-light" if self.theme != "textual-light" else "textual-dark"


def _texts(row: Row) -> list[Text]:
    texts = []
    for number, cell in enumerate(cells(row)):
        if cell is None:
            text = "-"
        elif isinstance(cell, int) and number != 2:
            text = f"{cell:,}"
        else:
            text = one_line(cell)
        style = _STYLES.get(row.role, "") if number == 1 else "bold" if number == 0 else ""
        texts.append(Text(text, style, justify="right" if number in _NUMBERS else "left"))
    return texts


def _clock(at: float) -> str:
    return f"{datetime.fromtimestamp(at, UTC).astimezone():%H:%M:%S.%f}"[:-5]
