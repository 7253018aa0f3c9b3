"""The node's HTTP interface: `raftkv.server.http.app.create_server` makes one listener's server.

One module for each resource, with everything about its calls: the shapes of their bodies, the
coroutines that answer them, and their routes with what `/openapi.json` tells of them.

- `keys`, `ranges`, `watch`, `transactions`, `leases`, `locks`
- `members`, `maintenance`, `backup`
- `console`, `probes`

What a call does to the node is in no protocol's terms (`raftkv.server.api.service`), and neither is
who may do what (`raftkv.server.auth.access`) or how a call can fail (`raftkv.server.api.problems`).

- `calls`: what all of these modules are made of: `Request`, `Response`, `Route`.
- `parameters`, `bodies`, `accept`, `conditions`, `guards`, `events`: how things are spelled in
  HTTP.
- `routes`: all routes in one table, and what is asked of every request before its handler.
- `app`, `connection`: the only modules that know aiohttp; deadlines and limits of connections.
- `fast`: the short way of most requests for a key, beside aiohttp.
- `openapi`, `reference`: the same routes for programs and people.
"""
