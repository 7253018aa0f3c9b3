"""A gRPC server on HTTP/2 that dispatches requests to handlers without creating tasks.

`server` accepts connections, `connection` handles their frames, and `stream` turns the frames of a
stream into the messages of a `call`. `frames` and `headers` are the wire formats. The methods that
are served are in `raftkv.server.etcd`.
"""
