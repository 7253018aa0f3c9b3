"""A complete node without asyncio or I/O: it consumes events and produces effects.

`raftkv.raft` decides what to send and persist, `raftkv.storage` has the files, and `raftkv.kv`
applies commands. This package joins the three, and tracks each request until it has a response.
Its host is the asyncio driver (`raftkv.server.driver`) or the simulation. Read this overview first,
then `events` (the input and output), `node` (the API), `writes` and `reads`.

A TURN

Once per iteration of its event loop, the host calls `node.Node.handle` with everything that has
happened since the last call. That is a *turn*. The node processes all events first, and only then
asks the consensus core what to do. So a hundred writes that arrive together become one entry, one
message per follower and one disk write, although no timer ever waits for a batch to fill.

The node never blocks. It asks for a disk write with the effect `SubmitDisk`, and learns of the
result from the event `DiskDone` in a later turn (`disk_tasks`). Time is an argument of `handle`,
and timeouts are checked on each `Tick`.

ONE WRITE

A leads term 2, and a client sends `Put(a, 1)` to the follower B. Each row is one turn. Messages
arrive in the event `FrameReceived`, and leave in the effect `Send`. The third node, C, gets the
same Appends as B, but is slower.

       node  events               effects                       state of the write
    1  B     WriteRequest         ForwardWrites to A            held, then forwarded
    2  A     ForwardWrites        Append(entry 3) to B and C,   started, as entry 3 of term 2
                                  SubmitDisk
    3  B     Append(entry 3)      SubmitDisk
    4  B     DiskDone             AppendResp to A
    5  A     DiskDone,            Append(commit 3) to B and C,  committed, and applied on A
             AppendResp           Advanced(revision 1),
                                  ForwardReplies to B
    6  B     Append(commit 3),    AppendResp to A,              the client has its response
             ForwardReplies       Reply(Written(revision 1))
    7  B     Tick                 Advanced(revision 1)          applied on B

In turn 2, A sends the entry before it writes its own copy, so that all disks work in parallel. In
turn 3, B sends nothing, because its acknowledgment is a promise that the entry is on disk. In turn
5, two of three nodes have it there. A applies it, and `Advanced` wakes the watches on A. Under
load, the new commit index is not sent separately, but with the next entry (`outbox`).

B responds in turn 6 with the outcome that A computed, before its own store has the key. A follower
applies entries in bulk, because that is cheaper, unless a client is waiting for them (`applying`).
The client still reads its own write on B: a linearizable read asks A for the commit index, and
waits until B has applied entry 3 (`reads`). A serializable read of etcd's API waits without asking.

THE SAME WRITE, WITH A FAILURE

What the client may be promised depends on how far the write has come (`pending`):

- B knows no leader. The write stays *held*, and is forwarded once there is one. If its deadline
  comes first, it has never left B, so the response says that it was not committed.
- A is no longer the leader in turn 2. It returns the write, and B holds it again.
- The connection to A breaks after turn 1. B cannot know whether A has proposed the write, and
  repeating it could apply it twice. The response says that the outcome is unknown.
- A is deposed after turn 2, and later applies an entry 3 of term 3. Only one entry is ever
  committed at an index, so its own was not. It returns the write, and B holds it again.
- A's disk fails in turn 5. The node emits `Stop`, and the process exits. The next one recovers from
  the snapshot and the log (`opening`). For B, this is a broken connection.

WORK THAT NO CLIENT REQUESTS

The leader proposes the commands that advance time, expire leases and compact the history
(`upkeep`), and each node verifies its records (`scrubber`). Five times a second, a *slow tick*
follows upgrades (`versions`), and renews the verdicts on space and health (`supervisor`), which the
members exchange in their `reports`. Long work, such as a snapshot, is done in a disk task or in
short steps. The effect `Continue` asks the host for the next turn, even if no event arrives.

THE LAYERS

Each imports only those below it, which `make lint` checks.

    status      what the node reports about itself
    node        the steps of a turn
    inbox       passes each message from a peer to its part
    parts       what the node consists of, and how that is connected
    supervisor  acts on the verdicts on space and health
    timings     the times that the status and the metrics show
    applying    when committed entries are applied
    requests/   reads, writes and admin requests, until they have a response
    space/      the quota and the volume
    snapshots/  taking them, and catching a follower up
    turn        the time and the effects of the current turn
    cluster/    joining, reports, health and upgrades
    replica/    the log and the store: opening, disk tasks, verifying
    part        the one interface through which the node schedules its parts
    core, events, messages, settings and other plain values

WHAT THE NODE DELIBERATELY DOES NOT DO

- It does not slow the majority down for a minority. The cost: a slow or full member fails, and the
  cluster has no spare voter until someone repairs it.
- It does not look for the best leader, and replaces only one that fails. A slow one stays.
- It does not repeat a write whose outcome is unknown. That takes the client's idempotency key.
- It does not know its clients. Renewals and small writes overtake, and large requests take turns
  before they get here (`raftkv.server.admission`).
- It does not repair a damaged log from its peers. That member must be replaced.
"""
