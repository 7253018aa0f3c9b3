"""The index of ranges, compared with a list."""

from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.server.api.range_index import RangeIndex
from tests.kv.support import DETERMINISTIC

KEYS = (b"", b"a", b"a\0", b"a/", b"a0", b"b", b"c", b"\xff", b"\xff\xff")
ranges = st.tuples(st.sampled_from(KEYS), st.sampled_from((*KEYS, None)))


@settings(DETERMINISTIC, max_examples=100)
@given(st.lists(ranges | st.integers(0, 20), max_size=30))
def test_finds_exactly_the_ranges_that_contain_a_key(steps):
    index, model = RangeIndex(), {}
    for number, step in enumerate(steps):
        if isinstance(step, tuple):
            index.add(*step, number)
            model[number] = step
        elif model:
            gone = list(model)[step % len(model)]
            index.remove(*model.pop(gone), gone)
        for key in KEYS:
            found = [n for n, (a, b) in model.items() if a <= key and (b is None or key < b)]
            assert sorted(index.find(key)) == found
            assert index.covers(key) == bool(found)


def test_only_nesting_adds_layers():
    index = RangeIndex()
    for number in range(500):
        index.add(b"%03d/" % number, b"%03d0" % number, ("prefix", number))
        index.add(b"%03d/key" % number, b"%03d/key\0" % number, ("key", number))
        index.add(b"%03d" % number, b"%03d" % (number + 50), ("window", number))
    assert len(index._layers) == 3
