"""The node's Prometheus metrics.

Counters and histograms are updated where the event happens. Gauges are read from the node's status
at scrape time. Label values come from fixed sets and never from keys, so the number of series is
bounded. Dashboards and alerts depend on the names.

To add a metric, declare it in `registry`. `etcd` exports the metrics under etcd's names too.
"""

from raftkv.server.metrics.registry import Metrics

__all__ = ["Metrics"]
