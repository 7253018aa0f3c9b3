"""Every duration of the spec has the same syntax, and is passed on as its reader expects it."""

import pytest

from raftkv.quantities import parse_seconds
from raftkv_operator.model.durations import duration_seconds
from raftkv_operator.model.schedule import schedule_error
from raftkv_operator.resources import backup_job, node_settings
from raftkv_operator.resources.stateful_set import template_hash
from tests.operator.examples import cluster


def cron_job(**backup: str):
    desired = cluster(backup={"to": "s3://backups", **backup})
    return backup_job.build(desired, desired.spec.backup, assigns_users=False)["spec"]


@pytest.mark.parametrize(("text", "seconds"), [("1d", 86400), ("1h30m", 5400), ("1d2h3m4s", 93784)])
def test_every_field_accepts_days_and_several_units(text: str, seconds: int) -> None:
    desired = cluster(storage={"historyRetention": text}, nodeFailure={"replaceAfter": text})
    assert node_settings.choices(desired) == {"RAFTKV_HISTORY_KEEP": f"{seconds}s"}
    assert duration_seconds(desired.spec.node_failure.replace_after) == seconds
    (container,) = cron_job(keepFor=text)["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    assert parse_seconds(dict(arg.split("=") for arg in container["args"])["--keep-for"]) == seconds
    assert schedule_error(f"@every {text}") is None


def test_another_spelling_restarts_no_pod() -> None:
    days, hours = (cluster(storage={"historyRetention": text}) for text in ("1d", "24h"))
    assert template_hash(days) == template_hash(hours)


@pytest.mark.parametrize(
    ("schedule", "applied"),
    [
        ("@every 1d", "@every 24h"),
        ("@every 2d1h30m", "@every 49h30m"),
        ("@every 90m", "@every 90m"),
        ("0 3 * * wed", "0 3 * * wed"),
    ],
)
def test_cron_job_gets_hours_instead_of_days(schedule: str, applied: str) -> None:
    assert cron_job(schedule=schedule)["schedule"] == applied
