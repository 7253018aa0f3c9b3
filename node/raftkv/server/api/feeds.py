"""Watches, and the feeds that match them with changes. `raftkv.server.api.hub` runs them.

A `Feed` is one pass over the history, and the watches that share it. Equal subscriptions form a
`Topic`, and topics are indexed by range. A change therefore costs one lookup, and one encoding for
each format that is needed. Each protocol supplies an `Encoder` and a subclass of `Watch`.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, Final, NamedTuple

from raftkv.kv.changes import LOOKED_UP_RANGES_MAX, ChangesAfter, KeyChange
from raftkv.kv.store import SliceSummary
from raftkv.server.api.range_index import RangeIndex
from raftkv.server.problems import Refused

# The size of one read: about 2 ms, including encoding.
PAGE_RECORDS_MAX: Final = 300
PAGE_BYTES_MAX: Final = 256 << 10
#: A batch keeps this much of its events in memory. The others are read again for each watch.
BATCH_BYTES_MAX: Final = 4 << 20
EVENT_OVERHEAD_BYTES: Final = 100
_REFERENCE_BYTES: Final = 8
# A topic is busy if it has this many events or bytes in a batch: a noticeable part of a page.
_BUSY_EVENTS: Final = 8
_BUSY_BYTES: Final = 32 << 10


class EncodedEvent(NamedTuple):
    """An encoded change without its terminator, which may depend on the next change."""

    revision: int
    body: bytes


class Encoder:
    """The event format of a protocol. Watches that share an instance share encoded bytes.

    This base class encodes nothing, for long polls.
    """

    def encode(self, change: KeyChange, *, with_previous: bool) -> EncodedEvent:
        return EncodedEvent(change.revision, b"")

    def join(self, events: Sequence[EncodedEvent]) -> bytes:
        """Join events, which are in ascending order and cover whole revisions."""
        return b"".join([event.body for event in events])


class Subscription(NamedTuple):
    """The changes that a watch wants, in [``start``, ``end``), and their format."""

    start: bytes
    end: bytes | None
    encoder: Encoder = Encoder()
    with_previous: bool = False
    wants_puts: bool = True
    wants_deletes: bool = True

    def wants(self, change: KeyChange) -> bool:
        """Return whether a change in the range passes the filters."""
        return self.wants_deletes if change.item is None else self.wants_puts


class Span(NamedTuple):
    """Events that are too large to keep in memory, as their positions in the history."""

    first: bytes
    last: bytes
    until: int  # the watch has no other events up to this revision


@dataclass(slots=True, eq=False)
class Watch(ABC):
    """A subscriber. Its methods translate for its protocol, and only the hub calls them."""

    #: Whether a live watch that is not ready may catch up later. If not, it gets `on_too_slow`.
    may_fall_behind: ClassVar[bool] = True

    subscription: Subscription
    after: int  # the events up to this revision are not needed, or were sent; see also `revision`
    progress_seconds: float | None = None
    progress_at: float = 0.0  # the hub's time from which `progress_seconds` is counted
    feed: Feed | None = None
    is_busy: bool = False  # set from when its events have held up a feed until it has caught up
    checked: int = -1  # the hub's count of permission changes at the last `check`

    @property
    def revision(self) -> int:
        """The revision up to which all events have been sent."""
        return self.after if self.feed is None else max(self.after, self.feed.revision)

    @property
    def is_ready(self) -> bool:
        """Whether the client has read enough to be sent more."""
        return True

    @abstractmethod
    def send(self, events: Sequence[EncodedEvent], joined: bytes, revision: int) -> None:
        """Send whole revisions without waiting. They complete the watch up to ``revision``.

        During a backlog, that is less than the store's revision, which etcd would report. Some
        clients resume after the reported revision, and would skip the rest of the backlog.
        """

    @abstractmethod
    def on_held(self, pending: Span | int) -> None:
        """Call `Hub.release` once the client has been sent a `Span`, or can take so many bytes."""

    def send_progress(self) -> None:  # noqa: B027 - optional
        """Report `revision`, because `progress_seconds` have passed."""

    def check(self) -> None:  # noqa: B027 - optional
        """Raise Refused if the client has lost permission."""

    def on_refused(self, refused: Refused) -> None:
        """End the watch, because `check` failed."""
        self.abort()

    def on_too_slow(self) -> None:
        self.abort()

    def on_unavailable(self) -> None:  # noqa: B027 - optional
        """Send the client to another node, because this one is stopping or out of date."""

    @abstractmethod
    def on_compacted(self, oldest_revision: int) -> None:
        """End the watch, because its next events were compacted."""

    @abstractmethod
    def abort(self) -> None:
        """Disconnect the client, which can then resume."""


class Topic:
    """The watches of a feed that have the same subscription."""

    __slots__ = ("format", "subscription", "watches")

    def __init__(self, subscription: Subscription) -> None:
        self.subscription = subscription
        self.format = subscription.encoder, subscription.with_previous
        self.watches: dict[Watch, None] = {}  # in order of arrival


@dataclass(slots=True)
class Matches:
    """The events of one topic in a batch, and the positions of the first and the last."""

    first: bytes
    last: bytes
    events: list[EncodedEvent] | None  # None if they do not fit in the batch

    @property
    def are_many(self) -> bool:
        if self.events is None:
            return self.first != self.last
        if len(self.events) >= _BUSY_EVENTS:
            return True
        return sum(len(event.body) for event in self.events) >= _BUSY_BYTES


class Behind(NamedTuple):
    """The time at which a feed fell behind the store, and where both were then."""

    since: float
    feed_revision: int
    store_revision: int


class Feed:
    """Watches that share one pass over the history.

    A feed collects a *batch* of whole revisions from one page or more, which is then delivered.
    """

    def __init__(self, revision: int, *, is_busy: bool = False) -> None:
        #: The events up to this revision have been delivered.
        self.revision = revision
        #: Whether this feed is for busy watches, which no quiet watch must wait for.
        self.is_busy = is_busy
        self.behind: Behind | None = None
        self.topics: dict[Subscription, Topic] = {}
        self.batch: dict[Topic, Matches] = {}
        #: The revision and position at which an incomplete batch continues. No watch may join it.
        self.cursor: tuple[int, bytes | None] | None = None
        self._batch_bytes = 0
        self._index: RangeIndex[Topic] = RangeIndex()
        self._with_previous: RangeIndex[Topic] = RangeIndex()

    def watches(self) -> list[Watch]:
        return [watch for topic in self.topics.values() for watch in topic.watches]

    def add(self, watch: Watch) -> None:
        """Add a watch that is not behind the feed."""
        subscription = watch.subscription
        topic = self.topics.get(subscription)
        if topic is None:
            topic = self.topics[subscription] = Topic(subscription)
            self._index.add(subscription.start, subscription.end, topic)
            if subscription.with_previous:
                self._with_previous.add(subscription.start, subscription.end, topic)
        topic.watches[watch] = None
        watch.feed = self

    def remove(self, watch: Watch) -> None:
        watch.after, watch.feed = watch.revision, None
        subscription = watch.subscription
        topic = self.topics[subscription]
        del topic.watches[watch]
        if not topic.watches:
            del self.topics[subscription]
            self._index.remove(subscription.start, subscription.end, topic)
            if subscription.with_previous:
                self._with_previous.remove(subscription.start, subscription.end, topic)

    def can_skip(self, changes: SliceSummary) -> bool:
        """Return whether these are the feed's next changes, and no watch has one in its range."""
        if changes.keys is None or changes.after_revision != self.revision:
            return False
        return not any(map(self._index.covers, changes.keys))

    @property
    def is_full(self) -> bool:
        return self._batch_bytes >= BATCH_BYTES_MAX

    def seconds_behind(self, now: float) -> float:
        return 0.0 if self.behind is None else now - self.behind.since

    def is_catching_up(self, store_revision: int) -> bool:
        """Return whether the feed has advanced twice as far as the store since it fell behind."""
        behind = self.behind
        return behind is None or (
            self.revision - behind.feed_revision >= 2 * (store_revision - behind.store_revision)
        )

    def next_page(self, scale: int = 1) -> ChangesAfter:
        """Return the query that starts or continues the batch, of ``scale`` times the size."""
        revision, resume = self.cursor or (self.revision, None)
        subscriptions = self.topics if len(self.topics) <= LOOKED_UP_RANGES_MAX else ()
        return ChangesAfter(
            revision,
            records_max=scale * PAGE_RECORDS_MAX,
            bytes_max=scale * PAGE_BYTES_MAX,
            with_previous=False if self.is_full else self._with_previous.covers,
            may_start_compacted=True,
            selects_key=self._index.covers,
            ranges=tuple({(each.start, each.end) for each in subscriptions}),
            may_split=True,
            resume=resume,
        )

    def collect(self, change: KeyChange, at: bytes, *, is_kept: bool) -> None:
        """Add the change at the position ``at`` to the batch: its events, or only its position."""
        encoded: dict[tuple[Encoder, bool], EncodedEvent] = {}
        for topic in self._index.find(change.key):
            if not topic.subscription.wants(change):
                continue
            matches = self.batch.get(topic)
            if matches is None:
                matches = self.batch[topic] = Matches(at, at, [])
            matches.last = at
            if not is_kept or matches.events is None:
                matches.events = None
                continue
            event = encoded.get(topic.format)
            if event is None:
                encoder, with_previous = topic.format
                event = encoded[topic.format] = encoder.encode(change, with_previous=with_previous)
                self._batch_bytes += len(event.body) + EVENT_OVERHEAD_BYTES
            matches.events.append(event)
            self._batch_bytes += _REFERENCE_BYTES

    def end_batch(self, revision: int) -> None:
        self.revision, self.batch, self.cursor, self._batch_bytes = revision, {}, None, 0
