"""A gRPC server on HTTP/2 that dispatches requests to handlers without creating tasks.

`server` accepts connections, and `connection` reads from one and enforces its timeouts.
`multiplexer` handles the frames that arrive, without I/O, and `stream` turns the frames of a stream
into the messages of a `call`. Flow control has one module for each direction: `sender` writes
frames as the client's windows allow, and `receive_windows` limits what the client may send.
`frames` and `headers` are the wire formats. The methods that are served are in
`raftkv.server.etcd`.
"""
