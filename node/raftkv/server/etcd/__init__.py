"""etcd's v3 API, over gRPC and JSON, on the same data as the HTTP API.

`methods` declares every method and names its handler. `service` has the handlers' shared code,
including `wait_until_enabled`, which explains when a cluster enables this API. The commands that
they propose are executed by `raftkv.kv.etcd`.
"""
