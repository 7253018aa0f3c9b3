"""One of three real members only half works, and the cluster reports it and carries on.

The simulation crosses more impairments with more roles. This adds what it cannot show: TCP, the
server and the client.
"""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from time import monotonic

import pytest

from raftkv.client import ClientError, SyncClient
from tests.network.support import is_ready, leader_of, pytestmark
from tests.support.waiting import until_sync

__all__ = ["pytestmark"]


RESUME_SECONDS = 10
TTL_SECONDS = 10
# By impairment, the role that CI tests.
SAMPLE = {
    "lost_large_packets": "leader",
    "slow_link": "follower",
    "silent_machine": "leader",
    "frozen_process": "follower",
}
CASES = [
    pytest.param(impairment, role, id=f"{impairment}-{role}" + "-sample" * (role == sampled))
    for impairment, sampled in SAMPLE.items()
    for role in ("leader", "follower")
]


@contextmanager
def repeating(write):
    """Call ``write`` ten times a second, and yield the list of the times at which it succeeded."""
    times, stopping = [], threading.Event()

    def repeat():
        while not stopping.wait(0.1):
            with suppress(ClientError):
                write()
                times.append(monotonic())

    with ThreadPoolExecutor(1) as pool:
        job = pool.submit(repeat)
        try:
            yield times
        finally:
            stopping.set()
        job.result()


def serves(member):
    """Return whether a client of only this member can write, and read what it wrote."""
    with SyncClient([member.url], timeout_seconds=2, prefer_leader=False) as client:
        try:
            return client.put("probe", "").revision <= client.get("probe").mod_revision
        except ClientError:
            return False


def is_healthy_for_etcd(member):
    return member.get("/health")[0] == 200


def has_no_error(member):
    status = member.get_json("/v1/status")
    return bool(status) and all(each["severity"] != "error" for each in status["problems"])


def opinions(members):
    """Return who is well, according to clients and to each kind of report, and the tolerance."""
    judges = (serves, is_ready, is_healthy_for_etcd, has_no_error)
    with ThreadPoolExecutor(len(judges) * len(members)) as pool:
        verdicts = {judge.__name__: pool.map(judge, members) for judge in judges}
        leader = leader_of(members)
        cluster = leader.get_json("/v1/cluster") if leader else {}
    well = {
        judge: {member.name for member, is_well in zip(members, each, strict=True) if is_well}
        for judge, each in verdicts.items()
    }
    well["leader"] = {each["name"] for each in cluster.get("members", ()) if each["healthy"]}
    return well, cluster.get("fault_tolerance")


def wait_for_agreement(members, seconds, *allowed):
    """Wait until all opinions name the same members, which are one of the ``allowed`` groups."""

    def do_agree():
        well, tolerance = opinions(members)
        print(well, tolerance)  # noqa: T201 - shown after a failure
        served = well["serves"]
        return (
            served in [{member.name for member in group} for group in allowed]
            and all(each == served for each in well.values())
            and tolerance == len(served) - 2
        )

    until_sync(do_agree, seconds, interval_seconds=0.1)


@pytest.mark.parametrize(("impairment", "role"), CASES)
def test_majority_carries_on(members, impairment, role):
    until_sync(lambda: all(map(is_ready, members)), 60)
    leader = until_sync(lambda: leader_of(members), 60)
    victim = leader if role == "leader" else next(each for each in members if each is not leader)
    others = [each for each in members if each is not victim]
    members = [*others, victim]

    with ExitStack() as stack:

        def connect(*members):
            urls = [member.url for member in members]
            return stack.enter_context(SyncClient(urls, prefer_leader=False))

        # A client uses its first endpoint until that fails.
        writer = connect(*others)
        # The leader notices lost large packets only once it has a large entry to replicate.
        bulk_writer = connect(leader, *(each for each in members if each is not leader))
        lease = stack.enter_context(connect(victim, *others).lease(TTL_SECONDS))
        cache = stack.enter_context(connect(victim, *others).cache("small/"))
        writer.put("leased", "", lease=lease.id)
        stack.enter_context(repeating(lambda: bulk_writer.put("bulk", os.urandom(20_000))))
        written_at = stack.enter_context(repeating(lambda: writer.increment("small/count")))

        with getattr(victim, impairment)():
            started_at = monotonic()
            assert not lease.lost.wait(TTL_SECONDS + 1)
            times = [started_at, *(each for each in written_at if each > started_at), monotonic()]
            assert max(after - before for before, after in pairwise(times)) < RESUME_SECONDS
            assert writer.get("leased") is not None

            # A slow leader slows the writers to the pace of its link, and may then serve everyone.
            may_serve = (impairment, role) == ("slow_link", "leader")
            wait_for_agreement(members, 10, others, *[members] * may_serve)
            writer.put("small/latest", "")
            until_sync(lambda: cache.get("small/latest"), 4)

        wait_for_agreement(members, 60, members)
        acknowledged = len(written_at)
        assert int(connect(victim).get("small/count").text) >= acknowledged
        assert not lease.is_lost
