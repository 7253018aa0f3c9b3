"""Runs `raftkv`, `etcdctl` and `etcdutl` as a user does, and checks what they print."""

import json
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from tempfile import mkdtemp
from time import monotonic
from typing import Final, NamedTuple, override

from benchmarks.client_program import LARGE_KEY, PREFIX, VALUE_BYTES, key_of
from benchmarks.programs import Reported
from benchmarks.systems import Etcd
from benchmarks.tool import output_of
from tests.support.cluster import NodeProcess

_TIMED: Final = sys.executable, "-I", "-S", str(Path(__file__).with_name("timed.py"))
_SECONDS_MAX: Final = 300


class Finished(NamedTuple):
    seconds: float
    peak_mib: float
    output: str


def check(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise RuntimeError(f"{what}: expected {expected!r:.80}, but found {found!r:.80}")


class Commands:
    """The commands of one system. As a `Load`, it runs workloads such as `ls:1000`."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], place: Path) -> None:
        self.command = command
        self.environment = environment
        self.directory = Path(mkdtemp(dir=place))
        self.backup_file = self.directory / "backup"
        self._restored = self.directory / "restored"

    async def call(self, *arguments: object, command: Sequence[str] = ()) -> Finished:
        """Run the system's main command, or else ``command``."""
        output = self.directory / "output"
        words = [*_TIMED, str(output), *(command or self.command), *map(str, arguments)]
        try:
            figures = await output_of(words, _SECONDS_MAX, None, self.environment)
        except RuntimeError as error:
            raise RuntimeError(f"`{arguments[0]}`: {str(error).partition(': ')[2]}") from error
        seconds, peak_kib = figures.split()
        return Finished(float(seconds), int(peak_kib) / 1024, output.read_text())

    async def run(self, workload: str, seconds: float = 0.0) -> Reported:
        name, _, argument = workload.partition(":")
        size, ends_at, taken = int(argument), monotonic() + seconds, []
        while not taken or monotonic() < ends_at:
            taken.append((await self._once(name, size)).seconds)
        what = f"`get` of {size:,} bytes" if name == "get-large" else f"`{name}`, {size:,} keys"
        return Reported(f"command: {what}", "ms", 1e3 * fmean(taken), len(taken))

    async def _once(self, name: str, size: int) -> Finished:
        match name:
            case "get":
                done = await self.get(key_of(size - 1))
                check(name, done.output.strip(), "x" * VALUE_BYTES)
            case "get-large":
                done = await self.get(LARGE_KEY)
                check(name, done.output.strip(), "x" * size)
            case "lock":
                done = await self.call("lock", "job", "--", "echo", "held")
                check(name, done.output, "held\n")
            case "status":
                done = await self.status()
            case "ls":
                done = await self.ls()
                check(name, done.output.split(), [*map(key_of, range(size))])
            case "backup":  # `restore` checks the file
                done = await self.backup()
            case _:
                done = await self.restore(self.backup_file, size)
        return done

    async def get(self, key: str) -> Finished:
        raise NotImplementedError

    async def status(self) -> Finished:
        raise NotImplementedError

    async def ls(self) -> Finished:
        raise NotImplementedError

    async def backup(self) -> Finished:
        raise NotImplementedError

    async def restore(self, source: Path, keys: int, *options: str) -> Finished:
        """Restore ``source``, which must hold that many ``keys``, and discard the result."""
        raise NotImplementedError


class RaftKVCommands(Commands):
    def __init__(self, python: Sequence[str], leader: NodeProcess, place: Path) -> None:
        super().__init__((*python, "-P", "-m", "raftkv"), {"RAFTKV_ENDPOINTS": leader.url}, place)
        self._leader = leader

    @override
    async def get(self, key: str) -> Finished:
        return await self.call("get", key)

    @override
    async def status(self) -> Finished:
        done = await self.call("status")
        check("status names the leader", "leader" in done.output.split(), expected=True)
        return done

    @override
    async def ls(self) -> Finished:
        return await self.call("ls", PREFIX, "--keys-only")

    @override
    async def backup(self) -> Finished:
        self.backup_file.unlink(missing_ok=True)
        done = await self.call("backup", self.backup_file, "-o", "json")
        check("backup", self.backup_file.stat().st_size, json.loads(done.output)["size_bytes"])
        return done

    @override
    async def restore(self, source: Path, keys: int, *options: str) -> Finished:
        peer = f"127.0.0.1:{self._leader.peer_port}"
        member = "--id", "copy", "--peer-url", peer, "--client-url", self._leader.url
        done = await self.call("restore", source, "--data", self._restored, *member, *options)
        check("restore", keys_in(done.output), keys)
        shutil.rmtree(self._restored)
        return done


class EtcdCommands(Commands):
    def __init__(self, leader: NodeProcess, place: Path) -> None:
        options = {"ETCDCTL_ENDPOINTS": leader.url, "ETCDCTL_COMMAND_TIMEOUT": f"{_SECONDS_MAX}s"}
        super().__init__([str(Etcd.tool("etcdctl"))], options, place)
        self._etcdutl = [str(Etcd.tool("etcdutl")), "snapshot"]

    @override
    async def get(self, key: str) -> Finished:
        return await self.call("get", key, "--print-value-only")

    @override
    async def status(self) -> Finished:
        done = await self.call("endpoint", "status")
        check("status names the leader", "true" in done.output.split(", "), expected=True)
        return done

    @override
    async def ls(self) -> Finished:
        return await self.call("get", PREFIX, "--prefix", "--keys-only")

    @override
    async def backup(self) -> Finished:
        self.backup_file.unlink(missing_ok=True)
        return await self.call("snapshot", "save", self.backup_file)

    @override
    async def restore(self, source: Path, keys: int, *options: str) -> Finished:
        arguments = "restore", source, "--data-dir", self._restored, *options
        done = await self.call(*arguments, command=self._etcdutl)
        store = self._restored / "member" / "snap" / "db"
        status = await self.call("status", store, "-w", "json", command=self._etcdutl)
        check("restore", json.loads(status.output)["totalKey"], keys)
        shutil.rmtree(self._restored)
        return done


def keys_in(output: str) -> int:
    """Return the number of keys that `raftkv restore` or `raftkv to-etcd` has reported."""
    return int(output.partition(" keys at ")[0].split()[-1].replace(",", ""))
