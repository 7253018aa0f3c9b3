"""The docs explain every field, condition, reason, column and metric that users can see."""

import re
from collections.abc import Iterator
from typing import Any

from raftkv_operator.controller.metrics import Metrics
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.status import ConditionType
from tests.operator.pages import ROOT
from tools.crd import PRINTER_COLUMNS, build_crd

PAGE = (ROOT / "docs" / "kubernetes-reference.md").read_text()
MONITORING = (ROOT / "docs" / "monitoring.md").read_text()
SPEC = build_crd()["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]


def fields(schema: dict[str, Any], path: str) -> Iterator[str]:
    """The paths of all fields that have no fields of their own."""
    properties = schema.get("properties")
    if not properties or re.fullmatch(r"spec\.\w+\.(podTemplate|resources)", path):
        yield path
        return
    for name, inner in properties.items():
        yield from fields(inner, f"{path}.{name}")


def test_every_field_of_the_spec_is_documented() -> None:
    paths = list(fields(SPEC, "spec"))
    assert len(paths) > 25
    assert [path for path in paths if f"`{path}`" not in PAGE] == []


def test_no_field_is_documented_that_does_not_exist() -> None:
    documented = set(re.findall(r"^\| (`spec\.[^|]+) \|", PAGE, re.MULTILINE))
    names = {name for cell in documented for name in re.findall(r"`(spec\.[\w.]+)`", cell)}
    assert names == set(fields(SPEC, "spec"))


def test_every_condition_and_reason_is_documented() -> None:
    assert [kind.value for kind in ConditionType if f"| {kind.value} |" not in PAGE] == []
    assert [reason for reason in Reason if f"`{reason}`" not in PAGE] == []


def test_every_column_is_documented() -> None:
    assert [name for name, *_ in PRINTER_COLUMNS if f"| {name} |" not in PAGE] == []


def test_every_metric_is_documented() -> None:
    families = Metrics().registry.collect()
    names = [
        f"{family.name}_total" if family.type == "counter" else family.name
        for family in families
        if not family.name.startswith("process_")
    ]
    assert len(names) > 8
    assert [name for name in names if not re.search(rf"`{name}[`{{]", MONITORING)] == []
