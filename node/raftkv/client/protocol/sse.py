"""A parser for Server-Sent Events, without I/O.

RaftKV sends the events of a revision together and gives only the last one an ID, so a client that
resumes from an ID never sees half a revision.
Source: https://html.spec.whatwg.org/multipage/server-sent-events.html#event-stream-interpretation
"""

from collections.abc import Iterable

import msgspec


class SseEvent(msgspec.Struct, frozen=True, gc=False):
    kind: str
    data: bytes
    id: str | None  # None if more events of the same revision follow


class SseParser:
    def __init__(self) -> None:
        self._kind = ""
        self._data: list[bytes] = []
        self._id: str | None = None

    def feed(self, lines: Iterable[bytes]) -> list[SseEvent]:
        """Consume lines without their terminators, and return the events that they complete."""
        events: list[SseEvent] = []
        kind, data, event_id = self._kind, self._data, self._id
        for line in lines:
            if not line:
                if kind or data or event_id:
                    events.append(SseEvent(kind, b"\n".join(data), event_id))
                kind, data, event_id = "", [], None
                continue
            name, _, value = line.partition(b":")
            value = value.removeprefix(b" ")
            match name:
                case b"event":
                    kind = value.decode(errors="replace")
                case b"data":
                    data.append(value)
                case b"id" if b"\x00" not in value:
                    event_id = value.decode(errors="replace")
                case _:
                    pass  # keepalive comments, and fields that only browsers use
        self._kind, self._data, self._id = kind, data, event_id
        return events
