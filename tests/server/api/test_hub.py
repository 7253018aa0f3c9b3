"""The hub reads the history only for changes that a watch may want."""

from typing import override

import pytest

from raftkv.kv.changes import read_changes
from raftkv.kv.commands import Compact, Delete, Put
from raftkv.kv.slice import CHUNK_KEYS
from raftkv.server.api.feeds import Subscription, Watch
from raftkv.server.api.hub import Host, Hub
from tests.kv.support import run, store_at_floor


class Watched(Watch):
    """A store, and a hub with one watch of the keys that start with "w"."""

    def __init__(self):
        super().__init__(Subscription(b"w", b"x"), after=0)
        self.store = store_at_floor()
        self.revisions, self.posted, self.read_count, self._due = [], [], 0, []
        host = Host(float, self._call_later, self._read, self.posted.append, bool, id, 1.0)
        self.hub = Hub(host, 0)
        self.hub.add(self)
        self.apply()

    def _call_later(self, seconds, callback):
        if not seconds:
            self._due.append(callback)

    def _read(self, query):
        self.read_count += 1
        page = read_changes(self.store.engine, self.store.revision, query)
        self._due.append(lambda: self.hub.resume(page))

    def apply(self, *commands):
        if commands:
            run(self.store, *commands)
            if self.store.compacted_revision:
                self.hub.on_compaction(self.store.compacted_revision)
            self.hub.on_revision(self.store.revision, self.store.last_slice)
        while self._due:
            self._due.pop(0)()

    @override
    def send(self, events, joined, revision):
        self.revisions += [event.revision for event in events]

    def abort(self, *_):
        raise AssertionError("the watch has ended")

    on_held = on_compacted = abort


def test_changes_of_other_keys_are_not_read():
    watch = Watched()
    watch.apply(Put(b"a", b""), Put(b"x", b""))
    assert (watch.revision, watch.read_count) == (2, 0)
    watch.apply(Put(b"w", b""), Delete(b"a"))
    watch.apply(Put(b"a", b""))
    watch.apply(Delete(b"w"))
    assert (watch.revisions, watch.read_count) == ([3, 6], 2)


@pytest.mark.parametrize(
    ("last", "after", "revisions", "read_count"),
    [(b"a", 1, [], 0), (b"w", 1, [2], 1), (b"a", 0, [1], 1)],
)
def test_new_watch_is_read_for_only_if_it_may_have_missed_a_change(
    last, after, revisions, read_count
):
    watch = Watched()
    watch.hub.remove(watch)
    watch.apply()
    watch.apply(Put(b"w", b""))
    watch.apply(Put(last, b""))
    watch.after = after
    watch.hub.add(watch)
    watch.apply()
    assert (watch.revision, watch.revisions, watch.read_count) == (2, revisions, read_count)


def test_change_before_the_last_slice_is_read():
    watch = Watched()
    run(watch.store, Put(b"w", b""))  # as if it had come with a snapshot
    watch.apply(Put(b"a", b""))
    assert watch.revisions == [1]


def test_slice_with_too_many_keys_to_list_is_read():
    watch = Watched()
    watch.apply(*(Put(b"a%d" % number, b"") for number in range(2 * CHUNK_KEYS)), Put(b"w", b""))
    assert watch.store.last_slice.keys is None
    assert watch.revisions == [2 * CHUNK_KEYS + 1]


def test_node_does_not_keep_waiting_for_a_watch_that_wants_no_compacted_change():
    watch = Watched()
    watch.apply(Put(b"a", b""), Compact(1))
    assert [each.seconds for each in watch.posted] == [5.0, 0.0]
