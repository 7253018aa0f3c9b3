"""gRPC over HTTP/2, as far as the official clients need it, from socket to handler without a task.

- `head`: header blocks: what a call asks for, judged once for all calls that look alike. Pure.
- `frames`: the bytes of HTTP/2. Pure.
- `connection`: what they do, flow control, and how a stream's frames become messages.
- `call`: one call as its handler sees it: messages, and a status.

Which methods there are, and what they mean, is for `raftkv.server.etcd`.
"""
