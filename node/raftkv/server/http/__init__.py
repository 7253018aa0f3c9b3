"""The HTTP API. `raftkv.server.listener` creates its servers.

Each resource has one module, with its body types, handlers and routes:

- `keys`, `ranges`, `watch`, `transactions`, `leases`, `locks`
- `members`, `maintenance`, `backup`
- `console`, `probes`

Handlers only translate. The operations, authorization and errors are independent of the protocol,
in `raftkv.server.api` and `raftkv.server.auth`. The other modules are:

- `calls`: `Request`, `Response` and `Route`.
- `parameters`, `bodies`, `accept`, `conditions`, `guards`, `events`: parsing and encoding.
- `routes`: the route table, and the checks that apply to every request.
- `app`, `connection`: the aiohttp adapter, with connection limits and timeouts.
- `fast`: the fast path for requests to a single key, which bypasses aiohttp.
- `openapi`, `reference`: the API description, generated from the routes.
"""
