"""The samples in docs/client.md run as written."""

import asyncio
import inspect
import json
import os
import re
import shlex
import shutil
import signal
import stat
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

from raftkv.client import AccessError, Event, SyncClient, op
from tests.cli.support import RAFTKV
from tests.examples.support import DOCS

pytestmark = pytest.mark.process

GUIDE = (DOCS / "client.md").read_text()
SAMPLES = re.findall(r"^```python\n(.*?)^```", GUIDE, re.DOTALL | re.MULTILINE)
(LOGIN,) = (sample for sample in SAMPLES if "authenticate" in sample)


@pytest.mark.long
@pytest.mark.parametrize("is_in_loop", [False, True], ids=["script", "notebook"])
def test_samples_run(
    raftkv_client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_in_loop: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    assert len(SAMPLES) > 8
    names: dict[str, Any] = {}

    def run_samples() -> None:
        for number, sample in enumerate(SAMPLES):
            if sample != LOGIN:  # it needs users, so it has its own test
                exec(compile(sample, f"<sample {number}>", "exec"), names)

    async def run_as_cells() -> None:  # Jupyter's kernel runs them in a task
        run_samples()
        raftkv_client.put("greeting", "again")
        await names["main"]()

    umask = os.umask(0o022)
    try:
        if is_in_loop:
            asyncio.run(run_as_cells())
        else:
            run_samples()
    finally:
        os.umask(umask)
        names["client"].close()
    assert raftkv_client.count() > 1000
    assert raftkv_client.get("log").text == "one line\norder 7\n"
    assert raftkv_client.get("report").text == "done"
    assert raftkv_client.get("exports/7").text == "done"
    assert (tmp_path / "store.backup").stat().st_size > 1000
    assert stat.S_IMODE((tmp_path / "store.backup").stat().st_mode) == 0o600


def test_a_watch_that_crashes_inside_a_revision_resumes_without_a_loss(raftkv_client) -> None:
    names: dict[str, Any] = {"client": raftkv_client}
    exec(next(sample for sample in SAMPLES if "def follow" in sample), names)
    saved, handled = [raftkv_client.list("users/").revision], []
    raftkv_client.put("users/first", "")
    raftkv_client.txn().then(*(op.put(f"users/{letter}", "") for letter in "abcde")).commit()
    raftkv_client.put("users/last", "")

    def handle(crash_at: str, event: Event) -> None:
        name = event.key.decode().removeprefix("users/")
        if name in (crash_at, "last"):
            raise InterruptedError
        handled.append(name)

    for crash_at in ("b", "last"):
        with pytest.raises(InterruptedError):
            names["follow"](saved[-1], partial(handle, crash_at), saved.append)
    assert handled == ["first", "a", *"abcde"]


WITH_A_THREAD = """
async def serve_with_jobs(serve, job):
    async with Client() as leader:
        election = leader.election("leader/jobs")
        async with election.campaign(lambda term: asyncio.to_thread(job, term)):
            await serve()
"""
TERMINATED_DURING_A_JOB = """
import asyncio, time
from contextlib import suppress
from raftkv.client import Client, ConditionFailedError, SyncClient

client = SyncClient(timeout_seconds=60)
{sample}

def job(term):
    print("started", flush=True)
    while not term.is_over:
        time.sleep(0.01)
    print("terminated", flush=True)
    input()
    with suppress(ConditionFailedError):
        client.put("job", "done", fence=term.fence)

asyncio.run(serve_with_jobs(asyncio.Event().wait, job))
"""


@pytest.mark.long
@pytest.mark.parametrize("is_safe", [True, False])
def test_sigterm_during_a_job_hands_over_early_only_without_the_safe_form(
    raftkv_client, is_safe: bool
) -> None:
    sample = next(each for each in SAMPLES if "serve_with_jobs" in each)
    program = TERMINATED_DURING_A_JOB.format(sample=sample if is_safe else WITH_A_THREAD)
    successor = raftkv_client.lock("leader/jobs")
    with subprocess.Popen(
        [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as leader:
        try:
            assert leader.stdout.readline() == "started\n"
            leader.send_signal(signal.SIGTERM)
            assert leader.stdout.readline() == "terminated\n"
            assert successor.acquire(timeout=2 if is_safe else 60) != is_safe
            leader.communicate("\n", timeout=60)
        finally:
            leader.kill()
    assert (raftkv_client.get("job") is not None) == is_safe
    if is_safe:
        assert leader.returncode == 128 + signal.SIGTERM
        assert raftkv_client.get_lock("leader/jobs") is None


@pytest.mark.long
@pytest.mark.skipif(not all(map(shutil.which, ("curl", "jq"))), reason="needs curl and jq")
def test_an_etcd_user_logs_in_from_the_shell_and_from_python(raftkv_server) -> None:
    url = raftkv_server.url
    shop = {"permType": "READWRITE", "key": "c2hvcC8=", "range_end": "c2hvcDA="}
    for path, body in (
        ("user/add", {"name": "root", "password": "SECRET"}),
        ("user/grant", {"user": "root", "role": "root"}),
        ("role/add", {"name": "shop"}),
        ("role/grant", {"name": "shop", "perm": shop}),
        ("user/add", {"name": "ann", "password": "PASSWORD"}),
        ("user/grant", {"user": "ann", "role": "shop"}),
        ("enable", {}),
    ):
        urlopen(f"{url}/v3/auth/{path}", json.dumps(body).encode()).close()
    with pytest.raises(AccessError):
        raftkv_server.client().get("shop/a")

    page = (DOCS / "etcd-api.md").read_text().replace("http://127.0.0.1:7400", url)
    (block,) = re.findall(r"^    \$ LOGIN=.*\n(?:    \$ .*\n)+", page, re.MULTILINE)
    script = block.replace("$ raftkv", shlex.join(RAFTKV)).replace("    $ ", "")
    assert subprocess.check_output(["sh", "-ec", script], text=True).splitlines()[-1] == "1"

    names: dict[str, Any] = {"SyncClient": SyncClient}
    exec(LOGIN.replace("http://127.0.0.1:7400", url), names)
    with names["client"] as client:
        assert client.get("shop/a").text == "1"
        with pytest.raises(AccessError):
            client.get("other")


@pytest.mark.long
@pytest.mark.parametrize("name", ["test_counter", "test_failover"])
def test_sample_tests_pass(name: str, raftkv_cluster, raftkv_client) -> None:
    names: dict[str, Any] = {}
    exec(next(sample for sample in SAMPLES if f"def {name}" in sample), names)
    fixtures = {"raftkv_cluster": raftkv_cluster, "raftkv_client": raftkv_client}
    names[name](*(fixtures[each] for each in inspect.signature(names[name]).parameters))
