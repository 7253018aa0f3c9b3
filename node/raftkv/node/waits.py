"""Why a request waits inside the node, and the metric that shows it.

    a write waits                        in module             `raftkv_...`
    at the gate before the log           `requests.writes`     write_wait_seconds_total, "propose"
    for the leader's disk                `replica.disk_tasks`  wal_queue_seconds, wal_fsync_seconds
    for a majority to store it           `raftkv.raft`         commit_seconds, peer_rtt_seconds
    at the gate before the store         `applying`            write_wait_seconds_total, "apply"

Each gate returns a `Wait`, or None. The node adds up the time, with that as the label `reason`.

A linearizable read waits for one round trip to a majority, and then until the store has all that
was committed (`requests.reads`). So whatever stops the second gate delays reads too. A request for
a lock also waits for its holder (`requests.lock_waits`).

Before a large request reaches the node, it may wait for a permit: `raftkv.server.admission`.
A few handlers also wait for a state of the node, all through `Service.until`. Each names a
`HandlerWait`, which is the label `reason` of `raftkv_handler_wait_seconds_total`.
"""

from enum import StrEnum


class Wait(StrEnum):
    # Before the log:
    LEADER = "leader"  # none is known or reachable, or leadership is being transferred
    REPLICATION = "replication"  # backpressure: earlier writes fill the links and the disks
    USERS = "users"  # a change of the users must be applied first
    UPGRADE = "upgrade"  # the store has not reached the lowest command level that serves
    # At either gate:
    SPACE = "space"  # a compaction, a snapshot or a rewrite is freeing space
    WATCHERS = "watchers"  # they are behind, or must read history before it is removed
    # Before the store:
    COLD_STORE = "cold_store"  # the pages that the entry needs are being read from the disk
    LARGE_COMMAND = "large_command"  # a command on many keys is being applied in steps


class HandlerWait(StrEnum):
    STARTUP = "startup"  # etcd's gateway holds its clients until the node serves them
    USERS = "users"  # a starting node does not know the cluster's users yet
    ETCD_API = "etcd_api"  # the cluster enables that API for its first etcd client
    MEMBERSHIP = "membership"  # this node's removal or new address is not committed yet
    SWEEP = "sweep"  # a physical compaction is removing history
    UPGRADE = "upgrade"  # the members are recording a hold, or finalizing an upgrade
