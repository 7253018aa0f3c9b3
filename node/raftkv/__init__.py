"""RaftKV: a replicated key-value store with an HTTP API. ARCHITECTURE.md is the map."""

__version__ = "0.2.0"
