"""Which releases the gate tests. A missing one must not turn those tests into silent skips."""

import pytest

from tests.releases import LATEST, RELEASES, Release, each_release, extract


@pytest.mark.parametrize(("ci", "outcome"), [("true", pytest.fail), ("", pytest.skip)])
def test_a_missing_release_fails_only_in_ci(tmp_path, monkeypatch, ci, outcome):
    monkeypatch.setenv("CI", ci)
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception)) as raised:
        extract(Release("0" * 40, "0.0.0", 0), tmp_path)
    assert raised.type is outcome.Exception


def test_only_the_latest_release_is_left_for_the_gate():
    *older, latest = each_release.args[1]
    assert latest is LATEST
    assert [case.values[0] for case in older] == list(RELEASES[:-1])
    for case in older:
        assert {mark.name for mark in case.marks} == {"long", "older_release"}
