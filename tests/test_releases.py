"""A missing release must not turn the upgrade tests into silent skips in CI."""

import pytest

from tests.releases import Release, extract


@pytest.mark.parametrize(("ci", "outcome"), [("true", pytest.fail), ("", pytest.skip)])
def test_a_missing_release_fails_only_in_ci(tmp_path, monkeypatch, ci, outcome):
    monkeypatch.setenv("CI", ci)
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception)) as raised:
        extract(Release("0" * 40, "0.0.0", 0), tmp_path)
    assert raised.type is outcome.Exception
