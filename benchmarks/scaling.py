"""The time and memory of features that etcd lacks, at a usual size and at ten times that size."""

import asyncio
import json
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from time import monotonic
from typing import Any, Final, NamedTuple

import aiohttp

from benchmarks.client_program import PREFIX, VALUE_BYTES, peak_mib
from benchmarks.commands import Finished, RaftKVCommands, check, keys_in
from benchmarks.contenders import Contender
from benchmarks.programs import running
from benchmarks.samples import OURS, TENTH, Metric, Recorder
from benchmarks.slices import SLICE_SECONDS, until_idle
from benchmarks.systems import leader_first
from tests.support.cluster import NodeProcess

PART: Final = "Ten times the input"
FACTOR: Final = 10
_FOLDERS: Final = 100
_PAGE: Final = 100  # of the console
_PAGE_MAX: Final = 10_000
_NEEDLE: Final = "needle"
_CHANGES: Final = 5
_PATIENT: Final = "--timeout=60s"  # a slow machine should give a figure, not a fault
_ARCHIVE_SECONDS_MAX: Final = 300
_METHOD: Final = (
    "etcd has no counterpart of these. Each runs on a single member, at the size in its row "
    f"and at a tenth of it, so **a factor above {FACTOR} grows faster than the input**. The keys "
    f"are in {_FOLDERS} folders, with values of {VALUE_BYTES} bytes. Settings are integers in one "
    "dict. The console's rows repeat its HTTP requests without a browser, and their memory is the "
    "leader's. Otherwise it is that of the command or the Python program. Memory is the peak "
    "resident size, which includes the pages of mapped files. A command's time includes its start."
)


class _Cost(NamedTuple):
    what: str
    keys: int
    ms: float
    peak_mib: float


async def run(contender: Contender, directory: Path, usual_keys: int, recorder: Recorder) -> None:
    recorder.note(_METHOD, PART)
    usual, large = [
        [cost async for cost in _costs(contender, directory, keys)]
        for keys in (usual_keys, FACTOR * usual_keys)
    ]
    for tenth, whole in zip(usual, large, strict=True):
        for figures in zip(_figures(tenth), _figures(whole), strict=True):
            for metric, value in figures:
                recorder.add(metric, contender.name, value)
            if contender.name == OURS:
                (_, of_tenth), (metric, _) = figures
                recorder.add(metric, TENTH, of_tenth)


def _figures(cost: _Cost) -> list[tuple[Metric, float]]:
    what = f"{cost.what}, {cost.keys:,} keys"
    return [
        (Metric(PART, what, "ms", "lower"), cost.ms),
        (Metric(PART, f"{what}: peak memory", "MiB", "lower"), cost.peak_mib),
    ]


async def _costs(contender: Contender, directory: Path, keys: int) -> AsyncIterator[_Cost]:
    async with contender.cluster(directory, members=1) as cluster:
        nodes = await leader_first(cluster)
        raftkv = RaftKVCommands(contender.python, nodes[0], nodes[0].data.parent)
        archive, source = raftkv.directory / "archive", raftkv.directory / "keys.json"
        source.write_text(json.dumps(_tree(keys)))

        async def cost(what: str, command: Awaitable[Finished]) -> tuple[_Cost, str]:
            await until_idle(nodes)
            done = await command
            return _Cost(what, keys, 1e3 * done.seconds, done.peak_mib), done.output

        await raftkv.call("backup", "run", "--to", archive)  # so that the keys are replayed
        for what, changes in ("`apply` creates all", keys), ("`apply` changes nothing", 0):
            apply = raftkv.call("apply", source, "--prefix", PREFIX, "-o", "json", _PATIENT)
            found, output = await cost(what, apply)
            check(
                what,
                (len(json.loads(output)["changes"]), await cluster.count(PREFIX)),
                (changes, keys),
            )
            yield found

        await until_idle(nodes)
        async for found in _console(nodes[0], keys):
            yield found

        before = await _archive(raftkv, archive)
        restore = raftkv.restore(archive, keys, "--before", before)
        yield (await cost("point-in-time recovery", restore))[0]

        await raftkv.backup()
        convert = raftkv.call("to-etcd", raftkv.backup_file, raftkv.directory / "snapshot.db")
        found, output = await cost("`to-etcd`", convert)
        check("to-etcd", keys_in(output), keys)
        yield found

        await raftkv.call("del", "--prefix", PREFIX, _PATIENT)
        found, _ = await cost("`undelete` of a folder", raftkv.call("undelete", PREFIX, _PATIENT))
        check("undelete", await cluster.count(PREFIX), keys)
        yield found

        async for found in _settings(contender, nodes, keys // 10):
            yield found


def _tree(keys: int) -> dict[str, dict[str, str]]:
    """Return the content of a file, of which only the last value holds the needle."""
    tree = {
        f"folder-{folder:02d}": {
            f"key-{number:08d}": "x" * VALUE_BYTES for number in range(folder, keys, _FOLDERS)
        }
        for folder in range(_FOLDERS)
    }
    last = tree[max(tree)]
    last[max(last)] = _NEEDLE.rjust(VALUE_BYTES, "x")
    return tree


async def _console(leader: NodeProcess, keys: int) -> AsyncIterator[_Cost]:
    """Send the requests of `server/console/page/keys.js`."""
    listed = min(keys // 10, _PAGE_MAX)

    async def page(**query: Any) -> dict[str, Any]:
        query |= {"prefix": PREFIX, "keys_only": "true"}
        async with session.get(f"{leader.url}/v1/kv", params=query) as response:
            return await response.json()

    async def folders() -> int:
        return len((await page(limit=_PAGE, delimiter="/"))["prefixes"])

    async def flat() -> int:
        return len((await page(limit=listed))["items"])

    async def search() -> int:
        query = {"match": f"*{_NEEDLE}*", "ignore_case": "true", "match_values": "true"}
        matches, position = 0, {}
        while True:
            found = await page(limit=_PAGE - matches, **query, **position)
            matches, position = matches + len(found["items"]), {"cursor": found["next_cursor"]}
            if found["next_cursor"] is None:
                return matches

    steps: list[tuple[str, int, Callable[[], Awaitable[int]], int]] = [
        (f"the console lists {_FOLDERS} folders", keys, folders, _FOLDERS),
        ("the console lists one page", listed, flat, listed),
        ("the console searches all values", keys, search, 1),
    ]
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        for what, size, step, expected in steps:
            _reset_peak(leader.pid)
            started_at, calls = monotonic(), 0
            while monotonic() < started_at + SLICE_SECONDS:
                check(what, await step(), expected)
                calls += 1
            yield _Cost(what, size, 1e3 * (monotonic() - started_at) / calls, peak_mib(leader.pid))


def _reset_peak(pid: int) -> None:
    Path(f"/proc/{pid}/clear_refs").write_text("5")


async def _archive(raftkv: RaftKVCommands, archive: Path) -> str:
    """Archive the changes since the backup, and return the last time that can be restored."""
    async with asyncio.timeout(_ARCHIVE_SECONDS_MAX):
        while True:  # an archiver that is stopped far behind leaves the rest to the next one
            await _follow_briefly(raftkv, archive)
            # A second backup would leave nothing to replay.
            (backup,) = json.loads((await raftkv.call("backups", archive, "-o", "json")).output)
            if backup["moments"]:
                return backup["moments"][-1]["to"]


async def _follow_briefly(raftkv: RaftKVCommands, archive: Path) -> None:
    archiver = await asyncio.create_subprocess_exec(
        *(*raftkv.command, "backup", "follow", "--to", str(archive)),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        env={**os.environ, **raftkv.environment},
    )
    try:
        assert archiver.stdout is not None
        first_line = await archiver.stdout.readline()  # it handles signals from here on
        check("the archiver's first word", first_line.split()[:1], [b"following"])
        archiver.terminate()  # otherwise it would upload only after some seconds
        await archiver.communicate()
    finally:
        if archiver.returncode is None:
            archiver.kill()
            await archiver.wait()


async def _settings(
    contender: Contender, nodes: list[NodeProcess], keys: int
) -> AsyncIterator[_Cost]:
    command = contender.client_program(nodes[0])
    async with running(command) as program:  # its memory must not count
        await program.run(f"fill-settings:{keys}")
    await until_idle(nodes)
    async with running(command) as program:
        for what, workload in (
            ("settings are loaded", f"load-settings:{keys}"),
            ("settings follow one change", f"change-settings:{_CHANGES}"),
        ):
            ms = (await program.run(workload)).value
            yield _Cost(what, keys, ms, peak_mib(program.pid))
