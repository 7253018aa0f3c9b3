"""Leader election: only one of the processes that run this works at a time.

The next one takes over at once when the leader exits or gets SIGTERM, and after ten seconds if it
crashes. A paused leader may briefly continue after that, so pass the fence with every write.
"""

from raftkv.client import SyncClient, SyncTerm

client = SyncClient()


def lead(term: SyncTerm) -> None:
    while not term.wait(1):
        client.increment("ticks", fence=term.fence)


client.election("leader/ticks").run(lead)
