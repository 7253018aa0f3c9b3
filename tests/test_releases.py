"""Which releases the gate tests. A missing one must not turn those tests into silent skips."""

import pytest

from tests.releases import RELEASES, Release, each_release, extract


@pytest.mark.parametrize(("ci", "outcome"), [("true", pytest.fail), ("", pytest.skip)])
def test_a_missing_release_fails_only_in_ci(tmp_path, monkeypatch, ci, outcome):
    monkeypatch.setenv("CI", ci)
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception)) as raised:
        extract(Release("0" * 40, "0.0.0", 0), tmp_path)
    assert raised.type is outcome.Exception


def test_only_the_first_and_the_latest_release_are_left_for_the_gate():
    cases = each_release.args[1]
    assert [case.values[0] for case in cases] == list(RELEASES)
    first, *between, latest = [{mark.name for mark in case.marks} for case in cases]
    assert first == latest == set()
    assert all(marks == {"long", "older_release"} for marks in between)
