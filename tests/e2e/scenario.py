"""The definition of an end-to-end scenario."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

from tests.e2e.kubectl import Kubectl
from tests.e2e.suite import Suite


class Scenario(NamedTuple):
    """A scenario. ``run`` raises `E2EError` if the behavior differs from the description."""

    name: str
    behaviour: str
    run: Callable[[Suite], None]
    # Heavy work that a light scenario does before any of them starts, such as building an image.
    prepare: Callable[[Kubectl], object] = lambda _: None


def crash_scenarios(run: Callable[..., None], actions: Iterable[str]) -> tuple[Scenario, ...]:
    return tuple(
        Scenario(
            f"crash-{action}",
            f"the operator is killed before and after {action}",
            partial(run, action=action),
        )
        for action in actions
    )
