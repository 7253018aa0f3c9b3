"""Partitions that are spread evenly over the processes that run this, as they come and go.

Each worker registers itself, derives its share from the list of workers, and campaigns for those
partitions. A partition has one owner at a time, even while the lists differ, and only the owner can
save its checkpoint. It moves once `work` has returned, or after the TTL if its owner crashes.

A step can run twice, since an owner may stop before it saves. One that is paused or cut off may
even finish its step after the move, so make `process` idempotent. Work stops during an outage, and
resumes afterward. Most partitions move when a worker joins or leaves. All must agree on PARTITIONS.
"""

import json
import logging
import os
import socket
import time
from functools import partial

from raftkv.client import ClientError, SyncCampaign, SyncClient, SyncTerm

PARTITIONS = 8
TTL_SECONDS = 10
NAME = f"{socket.gethostname()}:{os.getpid()}"  # must be unique

client = SyncClient()


def process(partition: int, offset: int) -> int:
    """Do one short step of work from ``offset``, and return the next offset."""
    print(f"partition {partition} is at {offset}\n", end="", flush=True)
    return offset + 1


def work(partition: int, term: SyncTerm) -> None:
    key = f"partitions/checkpoints/{partition}"
    offset = item.json()["offset"] if (item := client.get(key)) else 0
    while not term.wait(1):
        offset = process(partition, offset)
        client.put(key, json.dumps({"offset": offset, "worker": NAME}), fence=term.fence)


def rebalance(campaigns: dict[int, SyncCampaign]) -> None:
    try:
        workers = [item.text for item in client.range("partitions/workers/")]  # sorted by key
    except ClientError as error:
        if not error.is_transient:
            raise
        logging.getLogger(__name__).warning("cannot rebalance yet: %s", error)
        return
    share = range(workers.index(NAME), PARTITIONS, len(workers)) if NAME in workers else ()
    for partition in campaigns.keys() - share:
        campaigns.pop(partition).close()  # waits for `work` to return
    for partition in share - campaigns.keys():
        election = client.election(f"partitions/owners/{partition}")
        campaign = election.campaign(partial(work, partition), value=NAME, ttl_seconds=TTL_SECONDS)
        campaigns[partition] = campaign.open()


def main() -> None:
    campaigns: dict[int, SyncCampaign] = {}
    with client.register(f"partitions/workers/{NAME}", NAME, ttl_seconds=TTL_SECONDS):
        try:
            while True:
                rebalance(campaigns)
                time.sleep(1)
        finally:
            for campaign in campaigns.values():
                campaign.close()


if __name__ == "__main__":
    main()
