"""The samples in docs/client.md run as written."""

import inspect
import re
from pathlib import Path
from typing import Any

import pytest

import raftkv.client
from raftkv.client import Client

GUIDE = (Path(__file__).parents[2] / "docs" / "client.md").read_text()
SAMPLES = re.findall(r"^```python\n(.*?)^```", GUIDE, re.DOTALL | re.MULTILINE)


@pytest.mark.long
@pytest.mark.process
def test_samples_run(raftkv_client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert len(SAMPLES) > 8
    names: dict[str, Any] = {}
    try:
        for number, sample in enumerate(SAMPLES):
            exec(compile(sample, f"<sample {number}>", "exec"), names)
    finally:
        names["client"].close()
    assert raftkv_client.count() > 1000
    assert raftkv_client.get("log").text == "one line\norder 7\n"
    assert raftkv_client.get("report").text == "done"
    assert (tmp_path / "store.backup").stat().st_size > 1000


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize("name", ["test_counter", "test_failover"])
def test_sample_tests_pass(name: str, raftkv_cluster, raftkv_client) -> None:
    names: dict[str, Any] = {}
    exec(next(sample for sample in SAMPLES if f"def {name}" in sample), names)
    fixtures = {"raftkv_cluster": raftkv_cluster, "raftkv_client": raftkv_client}
    names[name](*(fixtures[each] for each in inspect.signature(names[name]).parameters))


def test_public_api_has_docstrings() -> None:
    for name in raftkv.client.__all__:
        value = getattr(raftkv.client, name)
        if inspect.isclass(value) or inspect.isfunction(value):
            assert value.__doc__, name
    for name, method in inspect.getmembers(Client, inspect.isfunction):
        assert name.startswith("_") or method.__doc__, name


def test_guide_mentions_every_client_method() -> None:
    calls = [name for name in dir(Client) if not name.startswith("_")]
    others = {"acquire_lock", "keep_lock_alive", "release_lock", "get_lock", "list_locks"}
    others |= {"commit_txn", "delete_prefix", "count", "endpoints", "revision"}
    missing = [name for name in calls if name not in others and name not in GUIDE]
    assert missing == []
