"""The server process that runs a node: sockets, timers, disk I/O, the APIs and metrics."""
