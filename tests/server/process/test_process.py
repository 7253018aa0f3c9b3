"""The interpreter settings of a real node process."""

import json
import subprocess
import sys
from typing import Any

import pytest

from tests.support.ports import free_port

# A node without a cluster, which prints its settings once it is serving, and exits.
_PROBE = """
import gc, json, os, sys
from raftkv.server.process import lifecycle as process

class Probed(process.NodeProcess):
    async def _start(self):
        said = {"frozen_before": gc.get_freeze_count(), "thresholds_before": gc.get_threshold()}
        await super()._start()
        watched = {id(each) for each in gc.get_objects()}
        fresh = [[]]
        runs = self._gc_runs()
        gc.collect()
        said |= {
            "switch_seconds": sys.getswitchinterval(),
            "enabled": gc.isenabled(),
            "frozen": gc.get_freeze_count(),
            "thresholds": gc.get_threshold(),
            "recovered_is_watched": id(self._driver._node.core) in watched,
            "fresh_is_watched": id(fresh) in {id(each) for each in gc.get_objects()},
            "pauses_observed": self._gc_runs() - runs,
        }
        print(json.dumps(said), file=sys.stderr)
        self._on_signal(0.0)

    def _gc_runs(self):
        (family,) = self._metrics.gc_pause_seconds.collect()
        return max(each.value for each in family.samples if each.name.endswith("_count"))

process.NodeProcess = Probed
from raftkv.__main__ import main
main()
"""


@pytest.fixture(scope="module")
def said(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """Return what the process printed."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(2)]
    arguments = ("--data", str(tmp_path_factory.mktemp("n1")), "--id", "n1")
    ended = subprocess.run(
        [
            *(sys.executable, "-c", _PROBE, "node", *arguments),
            *("--addr", addresses[0], "--peer-addr", addresses[1]),
        ],
        capture_output=True,
        check=False,
        text=True,
        timeout=60,
    )
    assert ended.returncode == 0, ended.stderr
    line = next(line for line in ended.stderr.splitlines() if line.startswith("{"))
    told: dict[str, Any] = json.loads(line)
    return told


@pytest.mark.long
def test_a_thread_waits_half_a_millisecond_for_the_interpreter(
    said: dict[str, Any],
) -> None:
    assert said["switch_seconds"] == pytest.approx(0.0005)


def test_startup_objects_are_frozen(
    said: dict[str, Any],
) -> None:
    assert said["frozen"] > said["frozen_before"] > 10_000  # first the modules, then the node
    assert not said["recovered_is_watched"]
    # Later objects are still collected, but rarely.
    assert said["fresh_is_watched"]
    assert said["enabled"]
    assert said["thresholds"][0] >= 20 * said["thresholds_before"][0]


def test_pauses_of_the_collector_are_exported(said: dict[str, Any]) -> None:
    assert said["pauses_observed"] == 1
