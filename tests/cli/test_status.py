"""`raftkv status`: output formats and unreachable nodes."""

import json
import os

import pytest
from click.testing import CliRunner, Result

from raftkv.cli.main import main
from raftkv.cli.support import options
from raftkv.client.cluster import ClusterCalls
from raftkv.server.api.settings import ApiSettings
from tests.server.http.fake_driver import LEADER_ID, FakeDriver
from tests.server.http.harness import serving
from tests.support.dead_addresses import REFUSED
from tests.support.event_loops import in_a_thread


def status(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["status", *arguments], catch_exceptions=False)


def test_piped_output_has_one_line_per_node(driver: FakeDriver) -> None:
    driver.change(role="follower", leader=LEADER_ID, leader_name=None)
    endpoint = os.environ["RAFTKV_ENDPOINTS"]
    result = status("--endpoint", endpoint, "--endpoint", REFUSED)
    assert result.exit_code == 0
    first, second = result.stdout.splitlines()
    assert first.split("\t") == [
        endpoint, "n1", "running", "follower", "7", "-", "12", "11", "13", "100",
    ]  # fmt: skip
    assert second.split("\t") == [REFUSED, *"-" * 9]


def test_warnings_go_to_standard_error() -> None:
    warning = "tls: certificate 'CN=a' expires at 2030-01-01T00:00:00Z"
    settings = ApiSettings("n1", warnings=(warning,))
    with in_a_thread(lambda: serving(settings=settings)) as served:
        result = status("--endpoint", f"http://127.0.0.1:{served.port}")
    first, upgrade = result.stderr.splitlines()
    assert (first, upgrade.partition(": ")[0]) == (f"Warning: n1: {warning}", "Upgrade")
    assert len(result.stdout.splitlines()) == 1


def test_json(driver: FakeDriver) -> None:
    endpoint = os.environ["RAFTKV_ENDPOINTS"]
    result = status("-o", "json", "--endpoint", endpoint, "--endpoint", REFUSED)
    first, second = json.loads(result.stdout)
    assert (first["endpoint"], first["name"], first["term"]) == (endpoint, "n1", 7)
    assert second == {
        "endpoint": REFUSED,
        "error": f"cannot connect to {REFUSED}: connection refused",
    }


def test_table_fits_80_columns(driver: FakeDriver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(options, "is_terminal", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")
    header, row, failed = status(
        "--endpoint", os.environ["RAFTKV_ENDPOINTS"], "--endpoint", REFUSED
    ).stdout.splitlines()
    assert header.split()[:5] == ["endpoint", "node", "state", "role", "term"]
    assert row.split()[1:] == [
        "n1", "running", "leader", "7", "n1", "12", "11", "13", "100",
    ]  # fmt: skip
    assert "no reply" in failed


def test_exits_with_1_if_no_node_responds() -> None:
    result = status("--endpoint", REFUSED)
    assert result.exit_code == 1
    assert result.stderr == f"Error: cannot connect to {REFUSED}: connection refused\n"


def test_unhealthy_members_and_a_pending_upgrade_are_listed(driver, monkeypatch):
    upgrade = {"state": "pending", "rollback_to": "2.0", "finalizes_at": "2030-01-02T00:00:00Z"}
    members = [
        {"name": "n1", "healthy": True, "problem": ""},
        {"name": "n2", "healthy": False, "problem": "its volume is full"},
        {"name": "n3", "healthy": False, "problem": ""},
        {"name": "n4", "healthy": True, "problem": "its release is too old"},
    ]
    fetch_status = ClusterCalls.status

    async def upgraded(*arguments):
        return await fetch_status(*arguments) | {"upgrade": upgrade}

    async def cluster(*_):
        return {"members": members}

    monkeypatch.setattr(ClusterCalls, "status", upgraded)
    monkeypatch.setattr(ClusterCalls, "cluster", cluster)
    result = status()
    assert len(result.stdout.splitlines()) == 1
    assert result.stderr.splitlines() == [
        "Warning: n2 is unhealthy: its volume is full",
        "Warning: n3 is unhealthy: it is not responding",
        "Warning: n4 is not promoted: its release is too old",
        "Upgrade: pending: members can return to release 2.0 until 2030-01-02T00:00:00Z",
    ]
