"""manifests/install.yaml is current."""

import pytest

from tools import manifests


def test_install_manifest_was_rendered_from_this_chart() -> None:
    """Works without Helm. Run `make manifests` if this fails."""
    assert manifests.stored_digest() == manifests.chart_digest()


@pytest.mark.skipif(not manifests.has_helm(), reason="helm is not installed")
def test_install_manifest_equals_the_rendered_chart() -> None:
    assert manifests.INSTALL.read_text() == manifests.install_yaml()
