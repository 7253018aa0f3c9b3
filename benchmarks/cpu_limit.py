"""A CPU limit for each member, as Kubernetes sets one. It needs root."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.support.cluster import NodeProcess

_CGROUPS: Final = Path("/sys/fs/cgroup")


@contextmanager
def cpu_limit(nodes: Sequence[NodeProcess], millicores: int) -> Iterator[None]:
    """Give each node a quota per 100 ms, as Kubernetes does, and end it afterward. Needs root."""
    is_v2, quota = (_CGROUPS / "cgroup.controllers").exists(), millicores * 100
    groups: list[Path] = []
    try:
        for node in nodes:
            group = (_CGROUPS if is_v2 else _CGROUPS / "cpu") / f"raftkv-bench-{node.pid}"
            group.mkdir()
            groups.append(group)
            (group / ("cpu.max" if is_v2 else "cpu.cfs_quota_us")).write_text(str(quota))
            (group / "cgroup.procs").write_text(str(node.pid))
        yield
    finally:
        for node, group in zip(nodes, groups, strict=False):
            node.kill()
            group.rmdir()
