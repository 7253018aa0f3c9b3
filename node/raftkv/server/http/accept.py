"""Content negotiation with Accept and Accept-Encoding (RFC 9110, section 12.5)."""

from collections.abc import Sequence
from functools import lru_cache


def weight_of(name: str, lines: Sequence[str]) -> float:
    """Return the client's weight for the lowercase ``name``, from 0.0 to 1.0.

    The most specific match wins: the name itself, then `type/*`, then `*/*` or `*`.
    """
    weights = _weights(",".join(lines).lower())
    kind = name.partition("/")[0] + "/*"
    return next((weights[each] for each in (name, kind, "*/*", "*") if each in weights), 0.0)


def prefers(name: str, usual: str, lines: Sequence[str]) -> bool:
    """Return whether to serve ``name`` instead of the default, ``usual``.

    ``name`` wins with a higher weight, or with an equal one if listed explicitly (not as `*/*`).
    """
    if not lines or lines == ["*/*"]:
        return False
    weight, weight_of_usual = weight_of(name, lines), weight_of(usual, lines)
    is_named = name in _weights(",".join(lines).lower())
    return weight > weight_of_usual or (is_named and 0.0 < weight == weight_of_usual)


@lru_cache(maxsize=256)
def _weights(text: str) -> dict[str, float]:
    """Return the weight of each listed name. Other parameters are ignored."""
    weights: dict[str, float] = {}
    for entry in text.split(","):
        name, *parameters = (part.strip() for part in entry.split(";"))
        if name:
            weights[name] = max(_weight(parameters), weights.get(name, 0.0))
    return weights


def _weight(parameters: Sequence[str]) -> float:
    for parameter in parameters:
        name, _, value = parameter.partition("=")
        if name.strip() == "q":
            try:
                weight = float(value)
            except ValueError:
                return 0.0
            return min(weight, 1.0) if weight > 0.0 else 0.0  # NaN becomes 0 too
    return 1.0
