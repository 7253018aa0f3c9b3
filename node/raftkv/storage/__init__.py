"""Durable state: the write-ahead log, snapshots and the node's identity."""
