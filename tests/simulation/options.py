"""The features of a run. The seed draws each one, unless the caller chooses it.

A test that needs a feature names it, as in ``run(seed, cold_store=True)``. No test depends on what
one particular seed does, because any change to the node's timing changes that.
"""

from dataclasses import dataclass
from random import Random

from raftkv.kv.slice import CHUNK_KEYS


@dataclass(frozen=True)
class Options:
    size: int  # the number of initial members
    lmdb: bool  # the real LMDB adapter instead of the memory engine
    changes_members: bool  # an administrator changes the membership, with two more machines
    repairs_only: bool  # the administrator only replaces lost members
    users: bool  # users come and go while they read and write
    etcd: bool  # some clients use etcd's API
    mixes_versions: bool  # a machine that restarts gets the next release
    copies: bool  # duplicated disks start at other addresses
    rewrites: bool  # stores are rewritten all the time
    fills_volumes: bool  # volumes differ in size, and other programs fill them for a while
    watches: bool  # the real hub serves watchers, and may slow writers or delay sweeps
    slots: bool  # programs write through the Python client's core, and are cloned
    cold_store: bool  # stores lose their pages at random
    chunk_keys: int  # if tiny, any command on several keys is paused
    snapshot_bytes_min: int  # if tiny, a snapshot follows every few writes
    log_bytes_max: int  # if tiny, any lagging follower needs a snapshot
    ancient: float  # the probability that an old frame is delivered again along with a new one
    # With these kinds of `Faults`, the run has few others: frames are not lost, and elections and
    # recoveries are not interrupted. With None, the seed draws all of that.
    faults: tuple[str, ...] | None


def draw_options(seed: int, **chosen: object) -> Options:
    random = Random(f"options {seed}")
    # The clients of etcd's API change the users too, so a seed draws only one of the two.
    api = random.choices(("http", "users", "etcd", "mixed versions"), (4, 1, 1, 1))[0]
    drawn = {
        "size": random.choices((1, 2, 3, 5), (5, 5, 70, 20))[0],
        "lmdb": random.random() < 0.1,
        "changes_members": random.random() < 0.5,
        "repairs_only": random.random() < 0.2,
        "users": api == "users" and not chosen.get("etcd"),
        "etcd": api in ("etcd", "mixed versions") and not chosen.get("users"),
        "mixes_versions": api == "mixed versions" and not chosen.get("users"),
        "copies": random.random() < 0.2,
        "rewrites": random.random() < 0.5,
        "cold_store": random.random() < 0.2,
        "chunk_keys": random.choice((1, 2, CHUNK_KEYS)),
        "snapshot_bytes_min": random.choice((1 << 12, 1 << 14, 1 << 40)),
        "log_bytes_max": random.choice((1 << 8, 1 << 12, 1 << 40)),
        "ancient": random.choice((0.0, 0.0, 0.01, 0.1)),
        "fills_volumes": random.random() < 0.25,
        # With few faults, an administrator gets through long sequences of changes.
        "faults": ("kill", "clog", "slow_disk") if random.random() < 0.15 else None,
        "watches": random.random() < 0.25,
        "slots": random.random() < 0.3,
    }
    return Options(**drawn | chosen)
