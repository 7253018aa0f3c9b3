"""Why a large request waits before it reaches the node: it needs a permit, or memory.

A node that starts all requests together runs out of memory, and finishes none of them in time. So
large reads and large writes take turns, and draw on one memory budget. Everything else starts
immediately, including renewals.

    write:  upload, with a grant of memory if that is scarce --> permit --> result
    read:   permit, with a grant for one page --> send <--> permit for each further page

1. **A permit is CPU time.** A request that waits for its client, for memory or for a quorum returns
   its permit.
2. **Quick requests do not wait behind lengthy ones.** A list queues with those of a similar size:
   up to 16 pages, up to 32, and so on. Two of each size run at a time, and 6 MiB of writes. Short
   lists, longer lists, streams, writes and slow uploads each have their own pool of memory, and
   so does each size of single pages.
3. **Clients are served in rotation** (`fair_queue`): first their hosts, then each host's
   connections. A request that has waited for three quarters of its timeout goes behind the others;
   otherwise each would start too late to finish.
4. **After a list has failed midway, four turns go to the newest**, which have the most time left.
   One that takes several HTTP requests is *favored*: each later request runs first and alone, if
   it follows promptly. So a crowd that retries drains, even if the node is not told their
   deadlines. The failures of these four add no turns, so the rotation still advances.
5. **A grant is enough to finish** (`memory_budget`), except for a result that keeps growing, such
   as a sort. One of those at a time may exceed the budget, and the others wait for it. No result
   may reserve more than twice the budget, however many operations contribute to it.
6. **A request is refused only for its own reasons.** Its timeout is about to pass before it has
   started; or memory is used up, and its client has the most waiting requests; or its client has
   stalled while it holds memory that others wait for; or its result is too large.

A request's permits and memory are its *share*. Handlers use only `shares`:

    shares          connects the rules to the clock and the event loop
    rules           decides who waits, who continues and who is refused
    memory_budget   counts the memory, and says how much more a share may have
    state           the fields of a share, and the pools and permits that it waits for
    fair_queue      the order within one queue

The metrics `raftkv_admission_*` show each lane, and `raftkv.node.waits` explains the later waits.
"""
