"""The Kubernetes operator for RaftKV. Start reading at `controller/reconcile.py`."""

__version__ = "2.0.0"
