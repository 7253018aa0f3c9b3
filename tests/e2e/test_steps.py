"""The checks around a change: which depend on the machine's speed, and which always hold."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from tests.e2e.kubectl import E2EError
from tests.e2e.scenarios import steps


def raises(error):
    return pytest.raises(E2EError, match=error) if error else nullcontext()


def run_change(*, writes=100, failed=0, rate=200, gap_seconds=0.1, elections=0):
    suite, demo = Mock(), Mock()
    suite.operator.log_lines.return_value = []
    suite.client.acknowledged_count.side_effect = [500, 500 + writes]
    load = suite.stop_load.return_value = Mock(connections=8, failures={}, results=[])
    load.failed, load.rate, load.longest_gap_before_mark_seconds = failed, rate, gap_seconds
    demo.pods.return_value = [{"metadata": {"name": "demo-0"}}]
    demo.node_status.side_effect = [{"term": 1}, {"term": 1 + elections}]
    with steps.no_failed_request(suite, demo):
        pass


@pytest.mark.parametrize("is_timed", [False, True])
@pytest.mark.parametrize(
    ("load", "error", "is_about_speed"),
    [
        ({}, None, False),
        ({"failed": 1}, "requests failed", False),
        ({"writes": 99}, "only 99 of 100 writes", False),
        ({"rate": 199}, "199 requests a second", True),
        ({"gap_seconds": 1}, "no write was acknowledged", True),
        ({"elections": 1}, "0 were planned", True),
    ],
)
def test_only_a_timed_run_fails_for_speed(monkeypatch, is_timed, load, error, is_about_speed):
    monkeypatch.setattr(steps, "IS_TIMED", is_timed)
    with raises(error if is_timed or not is_about_speed else None):
        run_change(**load)


def pod(text):
    """The pod "a" is ready, "a?" is not, and "a-" is terminating."""
    metadata = {"uid": text[0]} | ({"deletionTimestamp": "now"} if "-" in text else {})
    ready = {"type": "Ready", "status": str("?" not in text)}
    return {"metadata": metadata, "status": {"conditions": [ready]}}


@pytest.mark.parametrize(
    ("states", "error"),
    [
        (["a- b c", "b c", "A? b c", "A b- c", "A B C?"], None),
        (["A b c", "A? b- c?"], None),  # failed probes are not restarts
        (["a- b- c"], "2 members were restarted at once"),
        (["A? b- c"], "2 members were restarted at once"),
        (["A b c", "A"], "2 members were restarted at once"),
    ],
)
def test_members_must_restart_one_at_a_time(monkeypatch, states, error):
    monkeypatch.setattr("time.sleep", lambda _seconds: None)
    demo, states = Mock(), ["a b c", *states, "A B C"]
    demo.pods.side_effect = [list(map(pod, state.split())) for state in states]
    with raises(error):
        steps.roll_to(demo, restartAt="now")
        assert demo.pods.call_count == len(states)
