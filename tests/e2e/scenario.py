"""The definition of an end-to-end scenario."""

from collections.abc import Callable
from typing import NamedTuple

from tests.e2e.suite import Suite


class Scenario(NamedTuple):
    """A scenario. ``run`` raises `E2EError` if the behavior differs from the description."""

    name: str
    behaviour: str
    run: Callable[[Suite], None]
