"""A description of the benchmark machine, without host names, paths or addresses."""

import os
import platform
import re
from pathlib import Path
from statistics import fmean, median, quantiles
from time import perf_counter

import msgspec
import psutil

_SYNCS = 400
_WRITE_BYTES = 4096
_SAMPLE_SECONDS = 2.0
#: From here on, figures say more of the others on the machine than of the systems.
_BUSY_SHARE_MAX = 0.1


class Machine(msgspec.Struct, frozen=True):
    """Cores, memory, kernel, file system and fsync latency."""

    cores: int
    cpu: str
    memory_gib: int
    kernel: str
    file_system: str
    fdatasync_ms_median: float
    fdatasync_ms_p99: float
    python: str
    busy_share: float  # across all cores, before the benchmark
    steal_share: float = 0.0  # what the hypervisor gave to other guests during the benchmark

    @property
    def is_quiet(self) -> bool:
        """Whether the machine was idle when the benchmark started, and then kept its cores."""
        return max(self.busy_share, self.steal_share) < _BUSY_SHARE_MAX

    @property
    def hardware(self) -> str:
        """The properties that do not vary from run to run."""
        return (
            f"{self.cores} cores ({self.cpu}) shared by all nodes and the client, "
            f"{self.memory_gib} GiB of memory, Linux {self.kernel}, {self.file_system}"
        )

    def describe(self) -> str:
        return (
            f"{self.hardware}, fdatasync of {_WRITE_BYTES // 1024} "
            f"KiB {self.fdatasync_ms_median:.2f} ms (median), {self.fdatasync_ms_p99:.2f} ms "
            f"(p99); Python {self.python}; {self.busy_share:.0%} busy before the start"
        )


def inspect_machine(directory: Path) -> Machine:
    """Describe this machine and measure the disk that holds ``directory``."""
    sync_ms = sorted(_measure_syncs(directory))
    return Machine(
        busy_share=psutil.cpu_percent(_SAMPLE_SECONDS) / 100,
        cpu=cpu_model(Path("/proc/cpuinfo").read_text()),
        cores=len(os.sched_getaffinity(0)),
        memory_gib=round(psutil.virtual_memory().total / 2**30),
        kernel=".".join(re.findall(r"\d+", platform.release())[:2]),
        file_system=file_system_of(directory),
        fdatasync_ms_median=median(sync_ms),
        fdatasync_ms_p99=quantiles(sync_ms, n=100)[98],
        python=platform.python_version(),
    )


def steal_seconds() -> float:
    """Return how long the average core has waited for the hypervisor since the machine started."""
    return fmean(getattr(core, "steal", 0.0) for core in psutil.cpu_times(percpu=True))


def cpu_model(cpuinfo: str) -> str:
    found = re.search(r"^model name\s*:\s*(.+)$", cpuinfo, re.MULTILINE)
    return "of an unknown kind" if found is None else " ".join(found[1].split())


def file_system_of(directory: Path) -> str:
    """Return the type of the file system that holds ``directory``."""
    device = directory.stat().st_dev
    scheduled = f"{os.major(device)}:{os.minor(device)}"
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        fields, _, rest = line.partition(" - ")
        if fields.split()[2] == scheduled:
            return rest.split()[0]
    return "unknown file system"


def _measure_syncs(directory: Path) -> list[float]:
    """Time fdatasync, in milliseconds, after overwriting one block of an existing file."""
    path = directory / "fdatasync.probe"
    handle = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        os.pwrite(handle, bytes(_WRITE_BYTES), 0)
        os.fsync(handle)
        taken_ms = []
        for number in range(_SYNCS):
            os.pwrite(handle, bytes([number % 256]) * _WRITE_BYTES, 0)
            started = perf_counter()
            os.fdatasync(handle)
            taken_ms.append((perf_counter() - started) * 1e3)
        return taken_ms
    finally:
        os.close(handle)
        path.unlink()
