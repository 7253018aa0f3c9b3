"""Access to the RaftKV nodes: their admin API, and the CA and credentials for calling it."""
