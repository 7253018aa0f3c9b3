"""A gRPC server on HTTP/2 that dispatches requests to handlers without creating tasks.

`server` accepts connections, `connection` handles the frames that arrive, and `stream` turns the
frames of a stream into the messages of a `call`. `sender` writes a connection's frames as the
client's windows allow. `frames` and `headers` are the wire formats. The methods that are served
are in `raftkv.server.etcd`.
"""
