"""A chaos workload that keeps copies of the data, and compares each of them with the cluster.

Writers put, delete, commit transactions and let keys expire. A cache, a watch that resumes from its
checkpoints, and an archiver follow them; the archiver is paused, stopped and killed in turn, and
every second one encrypts with a new key. A plain backup, an encrypted one and an export are taken
while the writers still run.
"""

import asyncio
import json
import shutil
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from io import BytesIO
from itertools import count, cycle
from pathlib import Path
from random import Random

from raftkv.backup.archiver import read_timeline
from raftkv.backup.data_directory import opened_store
from raftkv.backup.encryption import Keys
from raftkv.backup.recorder import LAG_MS
from raftkv.backup.repository import Repository
from raftkv.backup.restore import restore_file
from raftkv.backup.source import open_source
from raftkv.client import Client, ClientError, Event, op
from raftkv.kv.archive import read_segments
from raftkv.kv.engine import Table
from raftkv.node.settings import NodeSettings
from raftkv.times import format_time, now_ms
from tests.support.cluster import COMMAND
from tests.support.keys import add_key
from tests.support.waiting import until

#: Each key's value, create revision, mod revision and version.
State = dict[bytes, tuple[bytes, int, int, int]]

_PREFIX = b"copied/"
_END = _PREFIX + b"end"
_WAIT_SECONDS = 180.0
_RESTORES = 10
# The end of a segment is where changes can get lost, so this archiver cuts after every probe.
_ARCHIVER = (
    sys.executable,
    "-c",
    "from raftkv.__main__ import main; from raftkv.backup import stream;"
    "stream._FLUSH_SECONDS = stream.PROBE_INTERVAL_SECONDS = 0.02; main()",
)


class ArchiverService:
    """`raftkv backup follow`, which is started again whenever it has exited."""

    def __init__(self, folder: Path, urls: Callable[[], Sequence[str]]) -> None:
        self.folder, self.log = folder, folder.with_suffix(".log")
        self.key_file = folder.with_suffix(".keys")
        self._is_encrypting = cycle((False, True))
        self._urls = urls
        self._process: subprocess.Popen[bytes] | None = None
        self._log_offset = 0  # where the output of the current process starts

    async def wait_following(self) -> None:
        async def poll() -> bool | None:
            if self._process is None or self._process.poll() is not None:
                self._start()
            return b"following from" in self.log.read_bytes()[self._log_offset :] or None

        await until(poll, _WAIT_SECONDS, what="the archiver follows the cluster")

    def _start(self) -> None:
        command = [*_ARCHIVER, "backup", "follow", "--to", str(self.folder)]
        if next(self._is_encrypting):
            command += ["--encryption-keys", add_key(self.key_file)]
        with self.log.open("ab") as log:
            self._log_offset = log.tell()
            self._process = subprocess.Popen(
                [*command, "--endpoints", ",".join(self._urls())], stdout=log, stderr=log
            )

    async def pause(self) -> None:
        self._process.send_signal(signal.SIGSTOP)
        await asyncio.sleep(2 * LAG_MS / 1000)  # the pause itself
        self._process.send_signal(signal.SIGCONT)

    async def stop(self) -> None:
        self._process.terminate()
        await asyncio.to_thread(self._process.wait, _WAIT_SECONDS)

    async def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()


class Copying:
    """A `Session`. It runs until it is stopped and the archiver has suffered each fault."""

    def __init__(
        self,
        directory: Path,
        urls: Callable[[], Sequence[str]],
        seed: int,
        *,
        pause_seconds: float = 0.02,
    ) -> None:
        self._directory, self._urls, self._random = directory, urls, Random(seed)
        self._pause_seconds = pause_seconds
        self._archiver = ArchiverService(directory / "archive", urls)
        self._faults: Counter[str] = Counter()
        self._puts: list[tuple[int, int, int]] = []  # the revision, when sent, when acknowledged
        self._cached: list[tuple[int, State]] = []  # samples, each with the cache's revision
        self._watched: list[Event] = []
        self._end_revision = 0

    async def run(self, client: Client, stopping: asyncio.Event) -> None:
        is_written = asyncio.Event()
        try:
            await self._archiver.wait_following()
            async with asyncio.TaskGroup() as followers:
                followers.create_task(self._keep_cache(client))
                followers.create_task(self._keep_watch(client))
                async with asyncio.TaskGroup() as writers:
                    for number in range(2):
                        writers.create_task(self._write(client, b"%d/" % number, is_written))
                    await self._harm_archiver(stopping)
                    await self._raftkv("backup", self._directory / "copy.backup")
                    keys = ("--encryption-keys", self._archiver.key_file)
                    await self._raftkv("backup", self._directory / "encrypted.backup", *keys)
                    await self._raftkv("export", _PREFIX.decode(), "--to", self._export)
                    is_written.set()
                self._end_revision = (await client.put(_END, b"")).revision
            await self._wait_archived(client)
            await self._archiver.stop()
        finally:
            await self._archiver.kill()

    @property
    def _export(self) -> Path:
        return self._directory / "export.jsonl"

    @property
    def _keys(self) -> Keys:
        return Keys(str(self._archiver.key_file))

    async def _write(self, client: Client, name: bytes, is_written: asyncio.Event) -> None:
        """Most keys are written once, so that a later write does not repair a lost one."""
        random, folder = self._random, _PREFIX + name
        for number in count(1):
            if is_written.is_set():
                return
            key, older = folder + b"%d" % number, folder + b"%d" % random.randrange(number)
            value, sent_ms = b"%d" % number, now_ms()
            with suppress(ClientError):
                match random.randrange(5):
                    case 0:
                        await client.delete_range(start=older, end=older + b"1")
                    case 1:
                        ops = op.put(key, value), op.increment(folder + b"n"), op.delete(older)
                        await client.txn().then(*ops).commit()
                    case 2:
                        await client.put(key, value, ttl_seconds=1)
                    case _:
                        written = await client.put(key, value)
                        self._puts.append((written.revision, sent_ms, now_ms()))
            await asyncio.sleep(self._pause_seconds)

    async def _harm_archiver(self, stopping: asyncio.Event) -> None:
        faults = (self._archiver.pause, self._archiver.stop, self._archiver.kill)
        for fault in cycle(faults):
            await self._archiver.wait_following()
            await asyncio.sleep(self._random.uniform(1.0, 2.0))
            if stopping.is_set() and len(self._faults) == len(faults):
                return
            await fault()
            self._faults[fault.__name__] += 1

    async def _keep_cache(self, client: Client) -> None:
        """It does not use `wait_for`, whose reload would hide a lost change."""
        while not self._cached or _END not in self._cached[-1][1]:
            with suppress(ClientError):
                async with client.cache(_PREFIX) as cache:
                    while not self._cached or _END not in self._cached[-1][1]:
                        await asyncio.sleep(0.5)
                        self._cached.append((cache.revision, _state(cache.items())))

    async def _keep_watch(self, client: Client) -> None:
        """Like a program that works between short waits, and often restarts from its checkpoint."""
        checkpoint = 0
        while not 0 < self._end_revision <= checkpoint:
            watch = client.watch(prefix=_PREFIX, from_revision=checkpoint)
            with suppress(ClientError, TimeoutError):
                async with watch:
                    try:
                        while True:
                            self._watched.append(await watch.get(self._random.uniform(0, 0.05)))
                    finally:
                        await asyncio.sleep(0.1)
            checkpoint = watch.revision

    async def _raftkv(self, *arguments: object) -> None:
        options = ("--endpoints", ",".join(self._urls()), "--timeout", "60s")
        command = [*COMMAND, *map(str, arguments), *options]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr

    async def _wait_archived(self, client: Client) -> None:
        cluster_id = str((await client.status())["cluster_id"])

        async def poll() -> bool | None:
            await self._archiver.wait_following()
            repository = Repository(str(self._archiver.folder))
            self._timeline = await asyncio.to_thread(read_timeline, repository, cluster_id)
            return self._timeline.revision >= self._end_revision or None

        await until(poll, _WAIT_SECONDS, what="the archive is complete")

    # ---- the comparisons --------------------------------------------------------------------

    async def check(self, client: Client) -> str:
        log = self._archiver.log.read_text()
        assert "Traceback" not in log, log
        assert "This is a bug" not in log, log
        segments = await self._check_segments(client)
        restores = await self._check_restores(client)
        await self._check_restore(client, self._directory / "copy.backup")
        await self._check_restore(client, self._directory / "encrypted.backup")
        await self._check_export(client)
        for revision, state in (*self._random.choices(self._cached, k=10), self._cached[-1]):
            _assert_same("the cache", state, await state_at(client, revision, _PREFIX))
        history = await _history(client, _PREFIX, self._end_revision)
        watched = [each for each in self._watched if each.revision <= self._end_revision]
        missed = sorted({each.revision for each in set(history) - set(watched)})
        assert watched == history, f"the watch differs, and missed the revisions {missed}"
        faults = ", ".join(f"{number} {name}" for name, number in self._faults.items())
        return (
            f"{len(history)} changes in a cache and a watch; an export, 2 backups, {segments} "
            f"segments and {restores} restores equal the cluster; the archiver's faults: {faults}"
        )

    async def _check_segments(self, client: Client) -> int:
        """A restore could repair a misplaced change, so compare the segments themselves too."""
        history: dict[int, list[tuple[bytes, bytes | None, int]]] = {}
        for event in await _history(client, b"", self._end_revision):
            item = event.item
            change = (event.key, item and item.value, int(item.lease, 16) if item else 0)
            history.setdefault(event.revision, []).append(change)
        repository = Repository(str(self._archiver.folder))
        listed = [each for each in repository.scan().segments if each.last <= self._end_revision]
        assert {each.is_encrypted for each in listed} == {False, True}
        keys = self._keys
        for info in listed:
            (segment,) = read_segments(BytesIO(keys.decrypt(repository.read(info.path), info.path)))
            held = {
                each.number: [
                    (*change, each.leases[index] if each.leases else 0)
                    for index, change in enumerate(each.changes)
                ]
                for each in segment.revisions
            }
            due = {n: history[n] for n in range(info.after + 1, info.last + 1) if n in history}
            _assert_same(info.path, held, due)
        return len(listed)

    async def _check_restores(self, client: Client) -> int:
        """Restore the newest state, and random listed times. Half of them end or start a gap."""
        spans = [span for each in self._timeline.spans_by_backup().values() for span in each]
        assert spans, "no time is restorable"
        chosen = self._random.choices(spans, k=_RESTORES // 2)
        times = {t for s in chosen for t in (self._random.choice(s), self._random.randint(*s))}
        assert await self._check_restore(client, self._archiver.folder) >= self._end_revision
        for at_ms in times:
            reached = await self._check_restore(client, self._archiver.folder, at_ms)
            for revision, sent_ms, acknowledged_ms in self._puts:
                what = f"revision {revision} in the restore to {format_time(at_ms)}"
                if revision <= reached:
                    assert sent_ms <= at_ms, f"{what} is too new"
                else:
                    assert acknowledged_ms + LAG_MS >= at_ms, f"{what} is missing"
        return len(times) + 1

    async def _check_restore(self, client: Client, path: Path, at_ms: int | None = None) -> int:
        """Return the revision that the restore has reached."""
        data, source = self._directory / "restored", open_source(str(path), at_ms, self._keys)
        settings = NodeSettings(name="r1", peer_url="", client_url="", version="")
        with source.content as file:
            await asyncio.to_thread(
                restore_file, file, data, settings, "restored", segments=source.segments
            )
        what = f"the restore of {path.name} to revision {source.revision}"
        _assert_same(what, restored_state(data), await state_at(client, source.revision))
        shutil.rmtree(data)
        return source.revision

    async def _check_export(self, client: Client) -> None:
        header, *lines, _ = map(json.loads, self._export.read_text().splitlines())
        exported = {line["key"].encode(): line["value"].encode() for line in lines}
        state = await state_at(client, header["revision"], _PREFIX)
        _assert_same("the export", exported, {key: item[0] for key, item in state.items()})


async def state_at(client: Client, revision: int | None = None, prefix: bytes = b"") -> State:
    """Read the keys at a revision from the node's history; by default, the current ones."""
    if revision == 0:  # the API takes it for the current one
        return {}
    return _state([item async for item in client.range(prefix, revision=revision)])


def restored_state(data: Path) -> State:
    with opened_store(data) as store:
        with store.engine.read() as reader:
            keys = [key for key, _ in reader.scan(Table.CUR, b"", None)]
        return _state(map(store.get, keys))


def _state(items) -> State:
    return {i.key: (i.value, i.create_revision, i.mod_revision, i.version) for i in items}


async def _history(client: Client, prefix: bytes, end_revision: int) -> list[Event]:
    events = []
    async with client.watch(prefix=prefix, from_revision=0) as watch:
        while not events or events[-1].revision < end_revision:
            events.append(await watch.get(_WAIT_SECONDS))
    return events


def _assert_same(what: str, copy: dict, source: dict) -> None:
    wrong = sorted(key for key in copy.keys() | source.keys() if copy.get(key) != source.get(key))
    assert not wrong, f"{what} differs from the cluster in {len(wrong)} places: " + "; ".join(
        f"{key!r} is {copy.get(key)}, not {source.get(key)}" for key in wrong[:5]
    )
