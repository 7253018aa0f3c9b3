"""The rules by which other pods keep a pod off a machine: anti-affinity and spread constraints.

Only rules that the scheduler must obey count, not preferences.
"""

from collections import Counter

from raftkv_operator.model.machines import REQUIRED, is_selected, meets, untolerated
from raftkv_operator.model.objects import JsonObject, is_deleting, labels_of


def is_kept_apart(pod: JsonObject, others: list[JsonObject]) -> bool:
    """Return whether any of the ``others`` can keep the pod off a machine."""
    return any(
        separating_labels(pod, other) or any(each.selects(other) for each in spreads_of(pod))
        for other in others
    )


def separating_labels(pod: JsonObject, other: JsonObject) -> set[str]:
    """Return the labels in which a required anti-affinity needs two pods' machines to differ."""
    return {
        term["topologyKey"]
        for owner, target in ((pod, other), (other, pod))
        for term in owner["spec"].get("affinity", {}).get("podAntiAffinity", {}).get(REQUIRED, ())
        if _is_in_namespaces(term, target) and _selects(term, target)
    }


class Spread:
    """A pod's `DoNotSchedule` constraint. Add the namespace's pods, and then all machines.

    A domain is one value of the constraint's `topologyKey`, such as a zone. With the pod, it may
    have `maxSkew` more pods than the emptiest one. A drained zone still counts, so with a skew
    of 1 and the counts ``{"a": 1, "b": 1, "c": 0}``, only the zone c takes a pod.
    """

    def __init__(self, pod: JsonObject, constraint: JsonObject) -> None:
        self._pod = pod
        self._constraint = constraint
        self._by_machine: Counter[str] = Counter()
        self._by_domain: Counter[str] = Counter()

    @property
    def labels(self) -> dict[str, str]:
        """Labels that all selected pods have."""
        own, keys = labels_of(self._pod), self._constraint.get("matchLabelKeys", ())
        given = self._constraint.get("labelSelector", {}).get("matchLabels", {})
        return {**given, **{key: own[key] for key in keys if key in own}}

    def selects(self, pod: JsonObject) -> bool:
        return _selects(self._constraint, pod) and labels_of(pod).items() >= self.labels.items()

    def add_pod(self, pod: JsonObject) -> None:
        has_ended = is_deleting(pod) or pod["status"].get("phase") in ("Succeeded", "Failed")
        if "nodeName" in pod["spec"] and not has_ended and self.selects(pod):
            self._by_machine[pod["spec"]["nodeName"]] += 1

    def add_machine(self, machine: JsonObject) -> None:
        rule, spec, labels = self._constraint, self._pod["spec"], labels_of(machine)
        if (
            all(each["topologyKey"] in labels for each in _hard_constraints(self._pod))
            and (rule.get("nodeAffinityPolicy") == "Ignore" or is_selected(machine, spec))
            and not (rule.get("nodeTaintsPolicy") == "Honor" and untolerated(machine, spec))
        ):
            count = self._by_machine[machine["metadata"]["name"]]
            self._by_domain[labels[rule["topologyKey"]]] += count

    def allows(self, machine: JsonObject) -> bool:
        rule, counts = self._constraint, self._by_domain
        domain = labels_of(machine).get(rule["topologyKey"])
        if domain is None or domain not in counts:
            return False
        least = min(counts.values()) if len(counts) >= rule.get("minDomains", 1) else 0
        return bool(counts[domain] + self.selects(self._pod) - least <= rule["maxSkew"])


def spreads_of(pod: JsonObject) -> list[Spread]:
    return [Spread(pod, constraint) for constraint in _hard_constraints(pod)]


def _hard_constraints(pod: JsonObject) -> list[JsonObject]:
    constraints = pod["spec"].get("topologySpreadConstraints", ())
    return [each for each in constraints if each["whenUnsatisfiable"] == "DoNotSchedule"]


def _is_in_namespaces(term: JsonObject, pod: JsonObject) -> bool:
    """Return whether an affinity term may mean the pod's namespace, whose labels cannot be read."""
    namespace = pod["metadata"]["namespace"]
    return "namespaceSelector" in term or namespace in (term.get("namespaces") or [namespace])


def _selects(rule: JsonObject, pod: JsonObject) -> bool:
    selector, labels = rule.get("labelSelector"), labels_of(pod)
    return (
        selector is not None
        and labels.items() >= selector.get("matchLabels", {}).items()
        and all(meets(item, labels) for item in selector.get("matchExpressions", ()))
    )
