"""Clients on a slow link and through an outage, with the nodes' and the client's real limits."""

import base64
import json
import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from raftkv.client import SyncClient
from tests.network.support import is_ready, leader_of, pytestmark
from tests.support.waiting import until_sync

__all__ = ["pytestmark"]

# Longer than the 30 s for which a client may leave a response unread.
OUTAGE_SECONDS = 40


def roles(members):
    until_sync(lambda: all(map(is_ready, members)), 60)
    leader = until_sync(lambda: leader_of(members), 60)
    return leader, *(each for each in members if each is not leader)


def opened_connections():
    lines = Path("/proc/thread-self/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    return int(values[names.index("ActiveOpens")])


def test_slow_link_is_not_taken_for_a_dead_one(members):
    leader, *_ = roles(members)
    with SyncClient(leader.url, timeout_seconds=60) as client, leader.slow_link_to_clients():
        before = opened_connections()
        with client.lock("jobs"), ThreadPoolExecutor(80) as pool:
            list(pool.map(lambda _: client.put("k", os.urandom(12_000)), range(160)))
        assert opened_connections() - before < 120
        assert client.get("k").version == 160


def test_short_lock_survives_a_silent_follower(members):
    leader, follower, other = roles(members)
    with (
        SyncClient([follower.url, other.url, leader.url], prefer_leader=False) as client,
        client.lock("jobs", 3) as lock,
        follower.silent_machine(),
    ):
        assert not lock.lost.wait(7)


def test_outage_ends_no_watch_and_no_backup_but_a_client_that_does_not_read(members):
    leader, follower, _ = roles(members)

    def watch(key):
        """Use etcd's gateway on a socket without keepalive, as APISIX does."""
        connection = stack.enter_context(closing(HTTPConnection(follower.host, 7400, timeout=90)))
        request = {"create_request": {"key": base64.b64encode(key).decode()}}
        connection.request("POST", "/v3/watch", json.dumps(request))
        response = connection.getresponse()
        assert b"created" in response.readline()
        return response

    with ExitStack() as stack:
        writer = stack.enter_context(SyncClient(leader.url, timeout_seconds=60))
        for number in range(32):
            writer.put(f"large/{number}", os.urandom(1 << 20))
        quiet, busy = watch(b"quiet"), watch(b"busy")
        backup = stack.enter_context(stack.enter_context(SyncClient(follower.url)).backup())
        stalled = stack.enter_context(socket.create_connection((leader.host, 7400), 60))
        stalled.sendall(f"GET /v1/backup HTTP/1.1\r\nHost: {leader.host}\r\n\r\n".encode())
        with ThreadPoolExecutor(1) as pool, ExitStack() as outage:
            outage.enter_context(follower.lost_packets_of_clients())
            download = pool.submit(lambda: sum(map(len, backup)))
            writer.put("busy", "during")
            threading.Event().wait(OUTAGE_SECONDS)
            outage.close()
        writer.put("quiet", "after")
        assert (b"events" in quiet.readline(), b"events" in busy.readline()) == (True, True)
        assert download.result() > 32 << 20
        with pytest.raises(ConnectionResetError), stalled.makefile("rb") as unread:
            unread.read()
