"""A gRPC server on HTTP/2 that gets from the socket to a handler without creating a task.

`server` accepts connections, `connection` handles their frames, and `stream` turns the frames of a
stream into the messages of a `call`. `frames` and `headers` are the wire formats. The methods that
are served are in `raftkv.server.etcd`.
"""
