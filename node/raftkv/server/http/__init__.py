"""The HTTP API. `raftkv.server.listener` creates its servers.

Each resource has one module, with its body types, handlers and routes:

- `keys`, `ranges`, `watch`, `transactions`, `leases`, `locks`, `semaphores`
- `members`, `maintenance`, `backup`, `upgrade`
- `console`, `probes`

Handlers only translate. The operations, authorization and errors are independent of the protocol,
in `raftkv.server.api` and `raftkv.server.auth`. The other modules are:

- `parameters`, `bodies`, `accept`, `conditions`, `guards`, `events`: parsing and encoding.
- `responses`: the responses that several resources share.
- `routes`: the route table, and the checks that apply to every request.
- `app`: the aiohttp adapter. Requests, connections and their limits are in `raftkv.server.web`.
- `fast`: the fast path for requests to a single key, which bypasses aiohttp.
- `openapi`, `schemas`: the API description, generated from the routes.
"""
