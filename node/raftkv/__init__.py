"""RaftKV: a replicated key-value store with an HTTP API. See ARCHITECTURE.md for an overview."""

__version__ = "2.0.0"
