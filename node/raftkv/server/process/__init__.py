"""The life of a node process: startup, joining a cluster, credentials, draining and exit."""
