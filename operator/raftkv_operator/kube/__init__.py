"""Access to the Kubernetes API: the client, watch caches and leader election."""
