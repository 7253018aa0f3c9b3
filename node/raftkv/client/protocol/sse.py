"""A parser for Server-Sent Events, without I/O.

RaftKV sends the events of a revision together and gives only the last one an ID, so a client that
resumes from an ID never sees half a revision.
Source: https://html.spec.whatwg.org/multipage/server-sent-events.html#event-stream-interpretation
"""

import msgspec


class SseEvent(msgspec.Struct, frozen=True):
    kind: str
    data: bytes
    id: str | None  # None if more events of the same revision follow


class SseParser:
    def __init__(self) -> None:
        self._kind = ""
        self._data: list[bytes] = []
        self._id: str | None = None

    def feed(self, line: bytes) -> SseEvent | None:
        """Consume a line without its terminator, and return the event if it is complete."""
        if not line:
            return self._complete()
        name, _, value = line.partition(b":")
        value = value.removeprefix(b" ")
        match name:
            case b"event":
                self._kind = value.decode(errors="replace")
            case b"data":
                self._data.append(value)
            case b"id" if b"\x00" not in value:
                self._id = value.decode(errors="replace")
            case _:
                pass  # keepalive comments, and fields that only browsers use
        return None

    def _complete(self) -> SseEvent | None:
        event = SseEvent(self._kind, b"\n".join(self._data), self._id)
        is_empty = not (self._kind or self._data or self._id)
        self._kind, self._data, self._id = "", [], None
        return None if is_empty else event
