"""The CRD's rules against amounts of CPU, memory and storage that can never work.

A stored resource may already have such an amount. An ordinary rule would then refuse every write to
it, including its status and the removal of a finalizer, because Kubernetes 1.29 validates unchanged
fields too. So these rules apply only to a new resource, and to a value that changes.
"""

from collections.abc import Iterator
from itertools import accumulate

from raftkv_operator.model.spec import SIZE_ADVICE, Rule

_RESOURCES = ("spec.resources", "spec.backup.resources", "spec.restore.resources")
_VOLUME_SIZES = ("spec.storage.size", "spec.backup.scratchSize")
_NULLABLE = ("spec.backup", "spec.backup.scratchSize", "spec.restore")
# The API server refuses a loop over all resources as too expensive. The operator reports others.
_ADVICE = {"cpu": "must be a number of cores, such as 2 or 500m", "memory": SIZE_ADVICE}


def amount_rules() -> Iterator[Rule]:
    """Yield the rules, which belong to the root of the schema."""
    for size in _VOLUME_SIZES:
        is_zero = f"{_is_amount(size)} && {_compare(size, '0')} == 0"
        yield from _refuse(is_zero, f"{size} must be more than 0, such as 1Gi", size)
    for resources in _RESOURCES:
        for name, advice in _ADVICE.items():
            request, limit = f"{resources}.requests.{name}", f"{resources}.limits.{name}"
            for path in (request, limit):
                is_invalid = f"!{_is_amount(path)} || {_compare(path, '0')} < 0"
                yield from _refuse(is_invalid, f"{path} {advice}", path)
            is_above = (
                f"{_is_amount(request)} && {_is_amount(limit)} && "
                f"{_amount(request)}.isGreaterThan({_amount(limit)})"
            )
            message = f"{limit} must be at least {request}"
            yield from _refuse(is_above, message, request, limit)
        # A limit of 0 means none. A tiny request works, and so does a volume that is rounded up.
        limit = f"{resources}.limits.memory"
        is_tiny = (
            f"{_is_amount(limit)} && {_compare(limit, '0')} > 0 && {_compare(limit, '1Mi')} < 0"
        )
        message = f"{limit} is less than 1Mi: write 512Mi, not 512 or 512m"
        yield from _refuse(is_tiny, message, limit)


def _refuse(condition: str, message: str, *paths: str) -> Iterator[Rule]:
    """Yield the rules that refuse new values at ``paths`` if they meet ``condition``."""
    # The API server stores `cpu: 2.0` as 2, but a rule that reads it fails. A map with such a value
    # differs from itself, which is the only way to detect it. The operator checks that map instead.
    maps = [path.rpartition(".")[0] for path in paths if path not in _VOLUME_SIZES]
    is_valid = f"!({_has('self', paths)} && ({condition}))"
    is_valid += "".join(f" || self.{each} != self.{each}" for each in maps)
    is_same = " && ".join(f"{_value(path)} == {_value(path, 'oldSelf')}" for path in paths)
    # The API server drops the status of a new resource. A stored one has at least the default.
    yield Rule(f"has(self.status) || {is_valid}", message)
    # A rule that mentions `oldSelf` applies only to updates.
    yield Rule(f"{is_valid} || ({_has('oldSelf', paths)} && {is_same})", message)


def _has(root: str, paths: tuple[str, ...]) -> str:
    """Return the condition that all paths have a value. `has` is true for an explicit null."""
    prefixes = (each for path in paths for each in accumulate(path.split("."), "{}.{}".format))
    return " && ".join(
        f"has({root}.{each})" + (f" && dyn({root}.{each}) != null" if each in _NULLABLE else "")
        for each in dict.fromkeys(prefixes)
    )


def _value(path: str, root: str = "self") -> str:
    """Return a field. The API server can estimate the cost of a map's value only by index."""
    parent, _, name = path.rpartition(".")
    return f"{root}.{parent}['{name}']" if name in _ADVICE else f"{root}.{path}"


def _is_amount(path: str) -> str:
    return f"(type({_value(path)}) == int || isQuantity({_value(path)}.trim()))"


def _amount(path: str) -> str:
    value = _value(path)
    return f"(type({value}) == int ? quantity('0').add(int({value})) : quantity({value}.trim()))"


def _compare(path: str, bound: str) -> str:
    return f"{_amount(path)}.compareTo(quantity('{bound}'))"
