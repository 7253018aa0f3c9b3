"""The state machine: how committed entries become keys, their history, leases and locks.

Every replica applies the same entries in the same order, and must reach the same bytes. This
package therefore reads no clock and does no I/O, except through an `engine.Engine`: a few sorted
maps from bytes to bytes, which `raftkv.lmdb_store` implements. Read this overview first, then
`commands` (the input), `store` (the API) and `keys` (the simplest commands), followed by `slice`
and `history`. docs/internals/state-machine.md has the byte layouts.

THE TABLES

A command that changes something takes the next *revision*. Each of its changes has a *position*:
that revision, and a sub-revision that counts the changes within it. Four tables hold the keys:

    REV       position -> key, metadata and value, or a tombstone     every change, in order
    CUR       key -> metadata, and the position of its value          the keys that exist now
    REPLACED  key, position of a write -> the former record of CUR    overwritten versions
    DELETED   key, position of a delete -> the former record of CUR   deleted versions

A value is stored only once, in REV. A watch is a scan of REV (`changes`), and a range is a scan of
CUR (`ranges`). The other tables hold leases, locks and idempotency records. META summarizes the
state, and is written together with every change, so its applied index matches the data unless an
entry is paused.

etcd's locks ask for the oldest key of a range, which no table orders by. The last few such ranges
are therefore also kept in memory, and follow REV as a watch does (`queues`).

ONE KEY

Sub-revisions are omitted here. Other keys take the revisions in between.

    revision  command      REV                  CUR        REPLACED       DELETED
    5         Put(a, 1)    + 5: a=1             a -> 5
    7         Put(a, 2)    + 7: a=2             a -> 7     + (a, 7) -> 5
    9         Delete(a)    + 9: a, tombstone    no entry                  + (a, 9) -> 7

No write reads or moves an old value, so an overwrite costs the same whatever it replaces.

A read of the current value looks up CUR, and then REV. A read at an earlier revision also starts
with CUR, and is already done if that record is old enough, as it is for most keys. Otherwise it
looks for the first later entry of the key in REPLACED, and then in DELETED:

    read a at 6    CUR has nothing. REPLACED has (a, 7) -> 5, and REV has 5: a=1.
    read a at 8    REPLACED has no later entry. DELETED has (a, 9) -> 7, and REV has 7: a=2.
    read a at 4    Both entries lead to versions that are newer than 4, so a did not exist.

`Compact(7)` only sets a number, below which new reads fail. The leader then proposes `Sweep`
commands, which walk REV up to that revision and remove what each change has superseded: here
(a, 7) and 5: a=1. After `Compact(9)`, the rest goes too, including the tombstone (`compaction`).

SLICES

The store runs on the event loop, so `store.Store.apply` takes only a few milliseconds of entries
at a time. Their changes collect in a `slice.Slice`, where later commands see them, and reach the
engine in one call per table. The slice also feeds the *chain hash*, a hash of every entry and its
effects, which replicas compare to detect that they have diverged.

A PAUSED COMMAND

Deleting a million keys takes seconds, and must still be atomic. Such a command is a generator that
yields after each chunk of keys. When the turn's time is used up (`budget`), the store keeps the
generator, writes what it has so far, and lets the node send heartbeats and serve reads:

                  tables                         META                      readers see
    before        k1 ... k1000 exist             index 40, revision 20     1000 keys
    first turn    k1 ... k512 deleted at 21      index 40, revision 20,    1000 keys
                                                 paused
    second turn   the rest deleted at 21         index 41, revision 21     no key

In between, a read is served at revision 20, like any read of the past, and so finds the deleted
keys in DELETED. Leases and locks have no history, so their reads wait, as do later entries and
snapshots. Where a command pauses affects neither the tables nor the hash.

If the process dies after the first turn, the tables hold half a revision, and the generator is
lost. The next `Store` finds the mark in META and refuses to open. The node then rebuilds the store
from its snapshot and its log, which still has entry 41. The log is the source of truth; the tables
are only derived from it.

TIME AND LIMITS

Whatever could differ between replicas is decided by the leader and written into the log. Time
advances by `Stamp` commands, and a lease ends by an `Expire` that is checked again when it is
applied (`leases`). The quota is enforced before a write is proposed (`raftkv.node.space.quota`).
For the same reason, a released command never changes its behavior: during an upgrade, two releases
apply the same log. New behavior needs a new command, or a new command level
(`commands.RaiseLevel`).
"""
