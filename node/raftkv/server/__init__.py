"""The process around a node: sockets, timers, disk I/O, both client APIs and metrics.

`raftkv.node` turns events into effects, and does no I/O. This package produces those events from
sockets, clocks and disks, and carries the effects out. Three files answer most questions:

    How does a connection reach its handler?   this one, and then `listener`
    Why does this request wait?                `admission`, and then `raftkv.node.waits`
    Why is this node not ready?                `api.serving`, and then `raftkv.node.cluster.health`

FROM A SOCKET TO THE NODE

A node has a client port, and may have an admin port and a metrics port. `process.lifecycle` gives
each one a `listener.ApiServer`. They offer different routes, and the metrics port has only aiohttp.

1. `net.listening` accepts a connection if the limit allows it, and completes the TLS handshake.
2. `listener` chooses the protocol from the first bytes, and each protocol has a table of handlers:

       the connection carries       it is parsed by  the table          for example
       GET, PUT or DELETE of a key  `http.fast`      (none)             `http.fast.exchange`
       any other request to /v1     aiohttp          `http.routes`      `http.leases`
       a request to /v3             aiohttp          `etcd.methods`     `etcd.leases`
       the preface of HTTP/2        `grpc`           `etcd.methods`     `etcd.keys`

   A connection starts in `http.fast`, which hands it over permanently at the first request or
   header that it does not recognize. The probes are routes too (`http.probes`). On the way to a
   handler, `auth` identifies the caller, and a large write waits for a permit (`admission`).
3. The handler only translates. It calls `api.service.Service`, of which a node has one for all its
   ports and protocols. Watches and error codes are decided there, permissions in
   `api.authorization`, and the permits for lists in `api.paging`.
4. `Service` passes a request to `driver.driver.Driver`. Once per iteration of the event loop, the
   driver hands all new events to the node, and executes its effects: messages go to `peers`, disk
   writes to threads, and each reply back to the handler that waits for it.

Peers do not take this path. `peers.transport` has its own port, and gives frames to the driver.

TWO DECISIONS, EACH IN ONE PLACE

- *Can this node serve?* `api.serving` is a pure function of the node's status. The probes, the
  status, the metrics, the watches and gRPC all read its result, and its table says how they differ.
- *May this request start?* `admission` lets large reads and large writes take turns within one
  budget of memory. Small requests and renewals never wait there. Whether a write fits on the
  volumes is the node's decision.

THE LAYERS

Each imports only those below it, which `make lint` checks.

    process/                startup, joining a cluster, reloading credentials, draining and exit
    listener                the server of one port
    etcd/, http/            the handlers of the two APIs
    console/, grpc/, web/   the console's files; HTTP/2 and HTTP/1.1, without any handler
    api/                    what both APIs share: operations, watches and readiness
    admission/              when a large request may start, and how much memory it may hold
    config/                 the table of settings, and the limits that follow from the machine
    auth/, driver/          callers, permissions and the audit log; the host of the node
    peers/                  connections between nodes
    metrics/, net/          Prometheus; addresses and listening sockets
    loop/, problems, tls/   sharing the event loop; the errors that clients see; certificates

WHAT THE SERVER DELIBERATELY DOES NOT DO

- It does not use a second core for requests. Threads only wait for the disk or do bulk work.
- It does not predict how long a request will take. One that is still queued just before its
  deadline is refused, so that its client knows the outcome.
- It does not give clients quotas or priorities. They take turns by host and by connection.
"""
