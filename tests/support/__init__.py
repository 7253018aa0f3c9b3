"""The test rig: what the tests of several packages share.

    a test needs                               it uses
    a node to talk to                          `embedded.embedded_node`
    lost or scripted responses to a client     that node's `relay`; see `http_relay`
    processes to kill, pause or restart        `cluster.Cluster`
    cut or slow links between those            `proxied_cluster.ProxiedCluster`, and its `links`
    a cut or slow link to any other server     `proxy.Proxy`, and its `links`
    to wait for something                      `waiting.until`, `waiting.until_sync`
    a deadline, or a bound on real time        `timing`
    virtual time; a server in a thread         `event_loops`
    a port; an address where nobody responds   `ports`; `dead_addresses`
    certificates; a bucket; etcd's users       `certificates`; `s3`; `users`
    a bucket with a region, TLS or faults      `scripted_s3`

Use the first row that is enough: an embedded node starts in a fraction of a process's time. The
fixtures that we ship, such as `raftkv_cluster`, work here too, and suit blocking tests.

An `async def` test needs no marker. Mark a test `process` if it starts processes, and also `long`
if it takes more than a second or two. Read and write with `raftkv.client.Client` or `SyncClient`;
with `prefer_leader=False`, a client talks only to the nodes that it was given.

Helpers for one package's tests are next to those tests, in files whose names do not start with
"test_". `make lint` refuses an import of a test file.
"""
