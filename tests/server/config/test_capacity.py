"""Connection limits under low file descriptor and memory limits."""

import resource
from pathlib import Path

import pytest

from raftkv.server.config.capacity import (
    client_connections_max,
    memory_bytes,
    other_connections_max,
    raise_open_files,
)

GIBIBYTE = 1 << 30
MACHINE = memory_bytes(Path("/nowhere"))


@pytest.mark.parametrize(
    ("open_files", "clients", "others"),
    [(128, 64, 8), (512, 256, 16), (1024, 768, 32), (1 << 20, 16384, 16384)],
)
def test_clients_leave_files_for_the_node(open_files: int, clients: int, others: int) -> None:
    found = client_connections_max(open_files, 64 * GIBIBYTE, is_encrypted=True)
    assert found == clients
    assert other_connections_max(open_files) == others


@pytest.mark.parametrize(
    ("memory", "plain", "encrypted"),
    [(GIBIBYTE // 8, 4096, 1024), (GIBIBYTE, 16384, 8192), (4 * GIBIBYTE, 16384, 16384)],
)
def test_clients_leave_memory_for_the_node(memory: int, plain: int, encrypted: int) -> None:
    assert client_connections_max(1 << 20, memory, is_encrypted=False) == plain
    assert client_connections_max(1 << 20, memory, is_encrypted=True) == encrypted


def test_open_file_limit_is_raised_to_the_hard_limit() -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (before[0] - 1, before[1]))
    try:
        assert raise_open_files() == resource.getrlimit(resource.RLIMIT_NOFILE)[0] == before[1]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.parametrize(
    ("own", "files", "expected"),
    [
        # A container with its own cgroup namespace, as under containerd.
        ("0::/\n", {"memory.max": "1000"}, 1000),
        ("0::/\n", {"memory.max": "max"}, MACHINE),
        # A systemd service, and the limit of its slice.
        ("0::/a/b\n", {"a/b/memory.max": "1000", "a/memory.max": "max"}, 1000),
        ("0::/a/b\n", {"a/b/memory.max": "max", "a/memory.max": "900"}, 900),
        # Above `MemoryHigh=`, the kernel throttles the process.
        ("0::/a\n", {"a/memory.max": "max", "a/memory.high": "800"}, 800),
        ("0::/a/b\n", {"a/b/memory.max": "1000", "a/memory.high": "800"}, 800),
        ("0::/a\n", {"a/memory.max": "700", "a/memory.high": "800"}, 700),
        # cgroup v1, where the path is the one outside the container.
        (
            "8:cpu:/docker/1\n5:hugetlb,memory:/docker/1\n0::/\n",
            {"memory/memory.limit_in_bytes": "1000", "cpu/memory.limit_in_bytes": "1"},
            1000,
        ),
        ("5:memory:/\n", {"memory/memory.limit_in_bytes": "9223372036854771712"}, MACHINE),
        ("", {}, MACHINE),
    ],
)
def test_memory_limit_comes_from_the_cgroup(
    tmp_path: Path, own: str, files: dict[str, str], expected: int
) -> None:
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text(own)
    for name, content in files.items():
        file = tmp_path / "sys/fs/cgroup" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(content + "\n")
    assert memory_bytes(tmp_path) == expected
