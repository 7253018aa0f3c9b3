"""Real, disposable RaftKV clusters for your tests.

    with LocalCluster() as cluster, cluster.client() as client:
        client.put("greeting", "hello")

With pytest, use the fixtures in `raftkv.pytest_plugin` instead. See docs/client.md.
"""

from raftkv.testing.cluster import LocalCluster, LocalNode, NodeStartError

__all__ = ["LocalCluster", "LocalNode", "NodeStartError"]
