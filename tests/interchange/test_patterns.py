"""Testing a name against many prefixes."""

from hypothesis import given
from hypothesis import strategies as st

from raftkv.interchange.patterns import Prefixes

NAMES = st.text("ab/", max_size=4)


@given(st.lists(NAMES), NAMES)
def test_prefixes_match_like_startswith(prefixes, name):
    assert Prefixes(prefixes).matches(name) == name.startswith(tuple(prefixes))


def test_a_name_is_not_compared_with_every_prefix():
    class Counted(str):
        __slots__ = ()

        def __getitem__(self, part):
            parts.append(part)
            return super().__getitem__(part)

    parts = []
    assert Prefixes(f"{number}/" for number in range(1000)).matches(Counted("999/a"))
    assert 1 <= len(parts) <= 3
