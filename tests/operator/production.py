"""The spec that the manual recommends, for tests that must also hold with it."""

from pathlib import Path

import pytest
import yaml

MANIFEST = Path(__file__).parents[2] / "manifests" / "production-cluster.yaml"

_TEXT = MANIFEST.read_text().replace("BUCKET", "backups")
(PRODUCTION,) = (item["spec"] for item in yaml.safe_load_all(_TEXT) if "spec" in item)
(ZONE_CONSTRAINT,) = PRODUCTION["podTemplate"]["topologySpreadConstraints"]

each_spec = pytest.mark.parametrize("spec", [{}, PRODUCTION], ids=["minimal", "production"])


def edited(spec, change):
    """Return the spec after a change, which is merged as by `kubectl patch --type merge`."""
    if not (isinstance(spec, dict) and isinstance(change, dict)):
        return change
    return spec | {name: edited(spec.get(name), value) for name, value in change.items()}


def spread(**fields):
    """Return a `podTemplate` with a variant of the manifest's zone constraint."""
    return {"topologySpreadConstraints": [ZONE_CONSTRAINT | fields]}
