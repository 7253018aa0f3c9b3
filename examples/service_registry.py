"""A service registry: each instance registers the address it is given, and prints all of them.

A dead instance stays listed for up to ten seconds, and a live one is dropped while it is cut off
from the cluster for longer. Callers should therefore fail over to another instance.
"""

import sys

from raftkv.client import Item, SyncClient


def show(_old: dict[bytes, Item], new: dict[bytes, Item]) -> None:
    print(*sorted(item.text for item in new.values()), flush=True)


client, address = SyncClient(), sys.argv[1]
with client.cache("web/", on_change=show), client.register(f"web/{address}", address):
    sys.stdin.read()  # serve until the input ends
