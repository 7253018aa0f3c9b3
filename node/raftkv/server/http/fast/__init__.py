"""The fast path for GET, PUT, DELETE and POST of one key: socket to node without a task.

Every connection starts here, and is served here as long as its requests are in the canonical subset
of HTTP/1.1 that `headers` recognizes. The first other request goes to aiohttp with all following
bytes, and the connection stays there. No byte is parsed twice, so two parsers can never disagree
about request boundaries (request smuggling).

- `connection`: ordering, flow control, timeouts and the handover.
- `headers`: the strict header parser.
- `exchange`: the request to the node, and the bytes of the response. The semantics are those of
  `raftkv.server.http.keys`. Requests that fail before reaching the node also go to aiohttp.
"""
